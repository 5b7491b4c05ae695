"""Writes 32 pages at once with asyncio, and counts the volume's data."""

import asyncio

import ogee.aio


async def main():
    async with await ogee.aio.connect() as client:
        volume = await client.create_volume("from-asyncio", 1 << 30, exist_ok=True)
        async with await client.open(volume, write=True) as disk:
            await asyncio.gather(*(disk.write(b"x" * 4096, n * 4096) for n in range(32)))
            print(sum([extent.length async for extent in disk.allocated()]), "bytes of data")


asyncio.run(main())
