"""ogee.aio with cancellations, closed loops, a fork and an exit. It needs a cluster."""

import asyncio
import gc
import multiprocessing
import threading
import weakref

import ogee.aio

PAGE = 4096


async def kind_of(call):
    try:
        await call
    except ogee.Error as error:
        return error.kind


async def started(call):
    """Its task after the first step. On a busy machine, that step may be the last."""
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    return task


async def cancelled(call):
    task = await started(call)
    task.cancel()
    await asyncio.wait([task])
    return task


async def many_at_once():
    pages = [bytes([n]) * PAGE for n in range(1, 201)]
    await asyncio.gather(*(disk.write(page, n * PAGE) for n, page in enumerate(pages)))
    assert await asyncio.gather(*(disk.read(PAGE, n * PAGE) for n in range(200))) == pages
    assert threading.active_count() == 1
    await asyncio.gather(*(disk.write(page, 0) for page in pages[:20]))
    await disk.readinto(buffer := bytearray(PAGE), 0)
    assert buffer == pages[19]
    assert sum([extent.length async for extent in disk.allocated()]) == 200 * PAGE
    assert await kind_of(disk.read(1, 0)) == "misaligned"
    assert await kind_of(client.with_key("k", "ab" * 32).volume("none")) == "not-found"


async def cancel_reads_and_writes():
    while not (task := await cancelled(disk.readinto(buffer := bytearray(PAGE), 0))).cancelled():
        task.result()
    await disk.read(PAGE, 0)
    assert buffer == bytes(PAGE)
    buffer.clear()  # Raises if anything still holds the buffer.

    data = bytearray(b"a" * (1 << 20))
    await cancelled(disk.write(data, 0))
    data.clear()
    await disk.write(b"b" * PAGE, 255 * PAGE)
    await disk.flush()
    assert await disk.read(1 << 20, 0) == b"a" * 255 * PAGE + b"b" * PAGE


async def cancel_a_listing_of_changes():
    base = await client.create_snapshot("aio", "base")
    await disk.discard(offset=PAGE, length=PAGE)
    while not (task := await cancelled(anext(rest := await disk.changes_since(base)))).cancelled():
        task.result()
    assert [extent[:2] async for extent in rest] == [(PAGE, PAGE)]


async def cancel_an_open():
    volume = await client.create_volume("opened", PAGE)
    await cancelled(client.open(volume, write=True))
    while (now := await client.volume(volume)).attached or now.attach_epoch == volume.attach_epoch:
        await asyncio.sleep(0.05)


async def close_a_client():
    async with await ogee.aio.connect() as other:
        writer = await other.open("opened", write=True)
        await writer.resize(2 * PAGE)
        await cancelled(writer.write(b"c" * PAGE, PAGE))
    assert await kind_of(writer.flush()) == await kind_of(other.pools()) == "closed"
    async with await client.open("opened") as reader:
        assert await reader.read(PAGE, PAGE) == b"c" * PAGE


async def in_a_child():
    assert await kind_of(disk.read(PAGE, 0)) == await kind_of(client.pools()) == "forked"
    assert (await (await ogee.aio.connect()).volume("aio")).attached


def run(call):
    """Each step has a loop of its own, and the handles outlive it."""
    return asyncio.run(asyncio.wait_for(call, 120))


def abandon(call):
    """Closes a loop while the call is in flight."""
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)
    task = loop.create_task(call)
    loop.stop()
    loop.run_forever()
    loop.close()
    return task


client = run(ogee.aio.connect())
disk = run(client.open(run(client.create_volume("aio", 1 << 20)), write=True))

child = multiprocessing.get_context("fork").Process(target=lambda: run(in_a_child()))
child.start()
child.join()
assert child.exitcode == 0

run(many_at_once())
run(cancel_reads_and_writes())
run(cancel_a_listing_of_changes())
run(cancel_an_open())
run(close_a_client())

abandoned = abandon(disk.write(b"d" * PAGE, 0))
run(disk.flush())
assert run(disk.read(PAGE, 0)) == b"d" * PAGE
closed_loop = weakref.ref(abandoned.get_loop())
del abandoned
gc.collect()
assert closed_loop() is None

# These complete while the interpreter exits.
left = [abandon(disk.readinto(bytearray(1 << 20), 0)) for _ in range(8)]
left += [abandon(disk.write(bytes(1 << 20), 0)), abandon(client.pools())]
