"""Gateways with a thousand exports are killed, frozen, stopped and upgraded.

It prints how long the hosts wait, and fails on a wrong byte, on an IO error, or if exports move
back and forth.
"""

import asyncio
import os
import random
import re
import resource
import signal
import time
from collections import Counter
from pathlib import Path
from statistics import median

import pytest

from harness import Failure
from harness.cli import attempt
from harness.daemons import begin_faults
from harness.lan import cluster
from harness.waiting import say
from nvme_fleet.hosts import HOST, PAGE, Disk, Gateway, ask

WRITERS = 30
# The writers leave this page alone.
FIRST_WRITE = 8 * PAGE


def usage(process):
    """Seconds of CPU, MiB of memory, and descriptors."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return ((int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK"),
            int(fields[21]) * resource.getpagesize() >> 20,
            len(os.listdir(f"/proc/{process.pid}/fd")))


class Fleet:
    def __init__(self, tasks, copysets):
        self.tasks, self.hosts = tasks, cluster(copysets=copysets)
        self.mds = self.hosts[0].mds
        self.gateways = [Gateway(11), Gateway(12)]
        self.disks, self.connected = [], []

    async def fill(self, exports, connected):
        """Each volume gets one segment, which spreads over up to 64 copysets."""
        turns, stays = asyncio.Semaphore(16), set(random.sample(range(exports), connected))

        async def add(number):
            async with turns:
                await ask(f"volume create v{number} --size 1G")
                export = await ask(f"nvme create v{number} --nqn {HOST}")
                disk = Disk(self.tasks, export["nqn"], self.gateways)
                await disk.write(FIRST_WRITE)
            self.disks.append(disk)
            if number in stays:
                self.connected.append(disk)
            else:
                disk.disconnect()

        await asyncio.gather(*map(add, range(exports)))
        say(f"{exports} exports have data, and {connected} have a host")

    async def show_usage(self, seconds=10):
        processes = [it.process for it in (*self.gateways, self.mds, self.hosts[0].disk)]
        before = [usage(process)[0] for process in processes]
        await asyncio.sleep(seconds)
        for process, earlier in zip(processes, before):
            cpu, mib, files = usage(process)
            say(f"{process.name}: {(cpu - earlier) / seconds:.1%} of a core, {mib} MiB, "
                f"{files} descriptors")

    def moves(self):
        return Counter(re.findall(r"NVMe owner.*reason=(\w+)", self.mds.process.log.read_text()))

    async def wait_for_paths(self):
        while not all(path.io for disk in self.connected for path in disk.paths):
            await asyncio.sleep(1)
        # A gateway must report for a while before it gets the exports of a silent one.
        await asyncio.sleep(5)

    async def strike(self, fault):
        """Hits the gateway that owns the most. The fault yields whether that must lose them all."""
        await self.wait_for_paths()
        owned = {it["name"]: it["owned"] for it in await ask("nvme gateway ls")}
        gateway = max(self.gateways, key=lambda it: owned[it.name])
        before, began = self.moves(), time.monotonic()
        for disk in self.connected:
            disk.longest_wait = 0
        async for is_gone in fault(gateway):
            await asyncio.gather(*(disk.verify(FIRST_WRITE) for disk in self.connected))
            while not all(it["serving"] and not (is_gone and it["owner"] == gateway.name)
                          for it in await ask("nvme ls")):
                assert time.monotonic() - began < 600, f"not all are served: {self.moves()}"
                await asyncio.sleep(2)
            waits = [disk.longest_wait for disk in self.connected]
            moves = self.moves() - before
            say(f"{fault.__name__}, with {owned[gateway.name]} owned: hosts waited "
                f"{median(waits):.1f} s in the median, and at most {max(waits):.1f} s; all are "
                f"served after {time.monotonic() - began:.0f} s; moves: {dict(moves)}")
            status = (await asyncio.to_thread(attempt, "status")).stdout
            assert len(status.splitlines()) < 50, status
            assert moves.total() - moves["Balance"] <= owned[gateway.name], "exports moved twice"

    async def kill(self, gateway):
        gateway.process.kill()
        yield True
        gateway.start()

    async def freeze(self, gateway):
        gateway.process.send_signal(signal.SIGSTOP)
        yield True
        gateway.process.send_signal(signal.SIGCONT)

    async def stop(self, gateway):
        await asyncio.to_thread(gateway.process.stop)
        yield True
        gateway.start()

    async def upgrade(self, gateway):
        old = gateway.process
        gateway.start("--upgrade")
        await asyncio.to_thread(gateway.process.wait_to_say, "ready")
        assert await asyncio.to_thread(old.wait) == 0, old.complaints()
        yield False

    async def restart_mds(self, _):
        self.mds.stop(signal.SIGKILL)
        await asyncio.sleep(5)
        self.mds.start()
        # Longer than its timeout with an owner that does not attach.
        await asyncio.sleep(20)
        yield False

    async def verify_all(self):
        for old in self.disks:
            disk = Disk(self.tasks, old.nqn, self.gateways)
            disk.model = old.model
            await disk.verify(FIRST_WRITE)
            disk.disconnect()


async def run_faults(size):
    async with asyncio.TaskGroup() as tasks:
        fleet = Fleet(tasks, size.copysets)
        await fleet.fill(size.exports, size.connected)
        await fleet.show_usage()
        for disk in random.sample(fleet.connected, min(WRITERS, size.connected)):
            disk.tasks.append(tasks.create_task(disk.keep_writing(pause=0.5)))
        begin_faults()
        for fault in fleet.kill, fleet.freeze, fleet.stop, fleet.upgrade, fleet.restart_mds:
            await fleet.strike(fault)
        await fleet.show_usage()
        for disk in fleet.connected:
            disk.disconnect()
        await fleet.verify_all()


def test_exports_move_once_and_lose_no_data(pytestconfig):
    asyncio.run(run_faults(pytestconfig.option))


def test_control_a_host_notices_changed_data():
    async def control():
        async with asyncio.TaskGroup() as tasks:
            fleet = Fleet(tasks, copysets=1)
            await fleet.fill(exports=1, connected=1)
            [disk] = fleet.connected
            await disk.verify(FIRST_WRITE)
            await disk.transfer(FIRST_WRITE, PAGE, bytes(PAGE))
            with pytest.raises(Failure, match="wrong sectors"):
                await disk.verify(FIRST_WRITE)
            disk.disconnect()

    asyncio.run(control())
