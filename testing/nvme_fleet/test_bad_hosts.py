"""Bad and greedy NVMe/TCP hosts beside a verifying neighbour, and a thin link.

The neighbour must keep its paths and its data, and no export may change its owner.
"""

import asyncio
import contextlib
import random
import re
import time
from collections import Counter
from pathlib import Path
from struct import pack

from harness import MIB
from harness.cluster import DISK_PORT
from harness.commands import run
from harness.daemons import begin_faults
from harness.lan import cluster
from harness.waiting import feed_watchdog, say
from nvme_fleet.hosts import (FABRICS, H2C_DATA, HOST, IC_REQUEST, PAGE, READ, WRITE, Disk, Gateway,
                              Queue, ask, capsule, controller, sectors)

INVALID_FIELD, SEQUENCE, OUT_OF_RANGE, LIMIT_EXCEEDED, UNSUPPORTED = 1, 2, 4, 5, 6
DISCARD = 0x09
FLOOD_SECONDS = 10


def changed(pdu, at, new):
    return pdu[:at] + new + pdu[at + len(new):]


def data_pdu(tag, offset, size):
    return pack(f"<BBBBIHHII4x{size}x", H2C_DATA, 4, 24, 24, 24 + size, tag, tag, offset, size)


async def bad_pdus(gateway, nqn):
    write = capsule(7, WRITE, 1, sectors(0, PAGE), PAGE, bytes(PAGE))
    asks = [capsule(tag, WRITE, 1, sectors(0, PAGE), PAGE) for tag in range(129)]
    for sent, status in ((b"GET / HTTP/1.1\r\n\r\n", INVALID_FIELD), (write, SEQUENCE),
                         (changed(IC_REQUEST, 8, b"\1"), UNSUPPORTED), (IC_REQUEST * 2, SEQUENCE)):
        queue = await Queue.open(gateway)
        queue.transport.write(sent)
        assert await queue.closed == status, sent[:24]
    async with controller(gateway, nqn) as (_, io):
        assert (await io.call(WRITE, 1, sectors(0, PAGE), PAGE, b"x" * PAGE))[0] == 0
    for sent, status in (
        (changed(write, 0, b"\5"), INVALID_FIELD),
        (changed(write, 1, b"\1"), INVALID_FIELD),
        (changed(write, 2, b"\x18"), INVALID_FIELD),
        (changed(write, 3, b"\x08"), INVALID_FIELD),
        (changed(write, 4, bytes(4)), INVALID_FIELD),
        (changed(write, 4, b"\xff" * 4) + bytes(MIB), LIMIT_EXCEEDED),
        (IC_REQUEST, SEQUENCE),
        (data_pdu(0, 0, PAGE), INVALID_FIELD),
        (asks[0] * 2, INVALID_FIELD),
        (b"".join(asks), SEQUENCE),
    ):
        async with controller(gateway, nqn) as (_, io):
            io.transport.write(sent + write)
            assert await io.closed == status, (sent[:24], io.closed)
    for sent in data_pdu(9, 512, PAGE), data_pdu(9, 0, 2 * PAGE):
        async with controller(gateway, nqn) as (_, io):
            io.transport.write(asks[9])
            await io.call(READ, 1, sectors(0, PAGE), PAGE)  # The R2T comes meanwhile.
            io.transport.write(sent)
            assert await io.closed == OUT_OF_RANGE
    async with controller(gateway, nqn) as (_, io):
        *_, data = await io.call(READ, 1, sectors(0, PAGE), PAGE)
        assert data == b"x" * PAGE, "a bad write has landed"


async def random_commands(gateway, nqn):
    def dword():
        return random.choice([0, 0, 1, 2, 7, 0x0C, 0x14, 0x70, 0xFFFF, 0xFFFF_FFFF, 0xFFFF_000C,
                              random.getrandbits(8), random.getrandbits(32)])

    statuses = Counter()
    for _ in range(200):
        with contextlib.suppress(OSError):
            async with controller(gateway, nqn) as queues:
                for _ in range(50):
                    opcode = random.choice([0, 1, 2, 6, 8, 9, 0x0A, FABRICS, random.getrandbits(8)])
                    size = random.choice([0, 4, 512, PAGE, MIB, dword()])
                    data = random.randbytes(size) if opcode & 1 and size <= MIB else b""
                    status, *_ = await random.choice(queues).call(
                        opcode, random.choice([1, dword()]),
                        b"".join(pack("<I", dword()) for _ in range(6)), size, data, seconds=1)
                    statuses[status] += 1
    say(f"{statuses.total()} random commands got {len(statuses)} different statuses")


async def silent_outsiders(gateway, nqn):
    queues = [await Queue.open(gateway) for _ in range(3000)]
    async with controller(gateway, nqn):
        for queue in queues:
            queue.transport.abort()


async def deaf_host(gateway, nqn):
    async with controller(gateway, nqn) as (admin, io):
        admin.transport.pause_reading()
        io.transport.pause_reading()
        admin.transport.write(capsule(1, 0x06, 0, pack("<I", 1), 4096) * 200_000)
        io.transport.writelines(capsule(tag, READ, 1, sectors(0, MIB), MIB) for tag in range(128))
        await asyncio.sleep(FLOOD_SECONDS)


async def huge_discards(gateway, nqn):
    """Each has the most ranges of the greatest length, far beyond what the gateway advises."""
    ranges = b"".join(pack("<4xIQ", 0xFFFF_FFFF, (1 + n % 31) << 32) for n in range(256))
    async with controller(gateway, nqn) as (_, io):
        io.transport.writelines(capsule(tag, DISCARD, 1, pack("<II", 255, 4), PAGE, ranges)
                                for tag in range(128))
        await asyncio.sleep(FLOOD_SECONDS)


async def many_discards(gateway, nqn):
    """Like mkfs on a large disk. The gateway asks the MDS about each range that has no data."""
    async def discard(tag):
        ranges = b"".join(pack("<4xIQ", 1 << 19, (1 + 16 * tag + n) << 24) for n in range(16))
        while time.monotonic() < end:
            status, *_ = await io.call(DISCARD, 1, pack("<II", 15, 4), len(ranges), ranges)
            statuses[status] += 1

    end, statuses = time.monotonic() + FLOOD_SECONDS, Counter()
    async with controller(gateway, nqn) as (_, io):
        await asyncio.gather(*map(discard, range(128)))
    say(f"discards by status: {dict(statuses)}")


@contextlib.contextmanager
def throttled(in_network, device, port_field):
    run([*in_network, "sh", "-ec", f"""tc qdisc add dev {device} root handle 1: htb
        tc class add dev {device} parent 1: classid 1:3 htb rate 1gbit quantum 1514
        tc qdisc add dev {device} parent 1:3 tbf rate 2mbit burst 32k latency 100ms
        tc filter add dev {device} parent 1: u32 match ip {port_field} {DISK_PORT} 0xffff \\
            flowid 1:3"""])
    yield
    run([*in_network, "tc", "qdisc", "del", "dev", device, "root"])


async def thin_link(gateway, nqn):
    """The queue holds what the link to the chunkservers carries in 100 s."""
    async with asyncio.TaskGroup() as tasks:
        disk = Disk(tasks, nqn, [gateway])
        for verb, transfer, link in (
            ("writing", lambda at: disk.write(at, MIB), (gateway.in_network, "eth0", "dport")),
            ("reading", lambda at: disk.verify(at, MIB), ([], gateway.name, "sport")),
        ):
            disk.longest_wait = disk.repeats = 0
            with throttled(*link):
                for done in asyncio.as_completed([transfer(n * 16 * MIB) for n in range(24)]):
                    await done
                    feed_watchdog()
            say(f"{verb} 24 MiB at 2 Mbit/s took {disk.longest_wait:.0f} s, "
                f"with {disk.repeats} repeats")
            assert disk.repeats and not disk.lost_paths
        disk.disconnect()


SCENARIOS = (bad_pdus, random_commands, silent_outsiders, deaf_host, huge_discards, many_discards,
          thin_link)


async def keep_growing(disk):
    """The first write to a segment needs the MDS."""
    for segment in range(1, 1024):
        await disk.write(segment << 30)
        await asyncio.sleep(2)


async def run_scenarios(scenarios):
    mds = cluster()[0].mds.process
    owner, passive = gateways = Gateway(11), Gateway(12)
    while len(await ask("nvme gateway ls")) < 2:
        await asyncio.sleep(0.1)

    async def export(name, size, first, second):
        await ask(f"volume create {name} --size {size}")
        made = await ask(f"nvme create {name} --nqn {HOST} --gateway {first.name}")
        await ask(f"nvme set {name} --gateway {first.name} --gateway {second.name}")
        return made["nqn"]

    good, bad = [await export(*it, owner, passive) for it in (("good", "1T"), ("bad", "64T"))]
    await export("balance", "1G", passive, owner)
    begin_faults()
    async with asyncio.TaskGroup() as tasks:
        neighbour = Disk(tasks, good, gateways)
        await neighbour.write(MIB)
        neighbour.tasks.append(tasks.create_task(neighbour.keep_writing(pause=0.05)))
        neighbour.tasks.append(tasks.create_task(keep_growing(neighbour)))
        for scenario in scenarios:
            neighbour.longest_wait, began = 0, time.monotonic()
            await scenario(owner, bad)
            await neighbour.verify(MIB)
            status = Path(f"/proc/{owner.process.pid}/status").read_text()
            peak = re.search(r"VmHWM:\s*(\d+)", status)
            say(f"{scenario.__name__}, {time.monotonic() - began:.0f} s: the neighbour waited at most "
                f"{neighbour.longest_wait:.1f} s; the gateway's peak is {int(peak[1]) >> 10} MiB")
            assert not neighbour.lost_paths, "the neighbour has lost a path"
            assert mds.said().count("NVMe owner") == 3, "an export has moved"
            assert "calls open" not in mds.said(), "one host has used up the gateway's MDS calls"
            assert "panicked" not in owner.process.said()
        neighbour.disconnect()


def test_bad_hosts_do_not_harm_their_neighbour(pytestconfig):
    """All scenarios meet one gateway, so that each also sees what the earlier ones have left."""
    names = pytestconfig.getoption("scenario")
    asyncio.run(run_scenarios([{it.__name__: it for it in SCENARIOS}[n] for n in names] or SCENARIOS))
