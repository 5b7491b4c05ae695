"""Gateways, and NVMe/TCP hosts without a kernel: cheap enough to run hundreds in one process.

A host acts as Linux does with the printed connect line. It uses the first "optimized" path, learns
of changes only by events, repeats IO after a path error, and reconnects every two seconds.
"""

import asyncio
import contextlib
import itertools
import os
import random
import time
from struct import pack, unpack_from

from harness import Failure
from harness.cli import command, ogee
from harness.commands import run
from harness.daemons import Daemon
from harness.namespaces import SUBNET, add_host, on_host
from harness.writer import PAGE, Model, SparseContent

PORT = 4420
HOST = "nqn.2026-01.org.example:trial"
TERMINATE, COMMAND, RESPONSE, H2C_DATA, C2H_DATA, R2T = 3, 4, 5, 6, 7, 9
WRITE, READ, FABRICS = 0x01, 0x02, 0x7F
IC_REQUEST = pack("<BBBBI120x", 0, 0, 128, 0, 128)
INLINE_BYTES = 64 << 10
KEEP_ALIVE_SECONDS, RECONNECT_SECONDS, IO_SECONDS, ADMIN_SECONDS = 5, 2, 30, 60
ANA_INACCESSIBLE, DO_NOT_RETRY = 0x302, 0x4000


async def ask(line):
    """Like `ogee`, but the hosts continue meanwhile."""
    return await asyncio.to_thread(ogee, line)


class Gateway:
    """A host daemon in a network namespace of its own."""

    def __init__(self, number):
        self.name, self.ip, self.in_network = f"node{number}", f"{SUBNET}.{number}", on_host(number)
        add_host(number)
        run(f"ip link set {self.name} master lan")
        self.start()
        self.process.wait_to_say("ready")

    def start(self, options=""):
        serve = command(f"""daemon host --control {self.name}.control
            --nvme-listen {self.ip}:{PORT} --nvme-name {self.name} {options}""")
        self.process = Daemon(f"{self.name}-gateway", [*self.in_network, *serve])


def capsule(tag, opcode, nsid, dwords=b"", size=0, inline=b""):
    """`dwords` begin at dword 10. A Fabrics command has its type in place of `nsid`."""
    return pack("<BBBBI BBHI24xI3xB24s", COMMAND, 0, 72, 72 if inline else 0, 72 + len(inline),
                opcode, 0x40, tag, nsid, size, 0x01 if inline else 0x5A, dwords) + inline


def sectors(offset, size):
    return pack("<QH", offset // 512, size // 512 - 1)


class Queue(asyncio.Protocol):
    """One connection. `closed` gets the status of the gateway's C2HTermReq, or None."""

    @classmethod
    async def open(cls, gateway):
        return (await asyncio.get_running_loop().create_connection(cls, gateway.ip, PORT))[1]

    def connection_made(self, transport):
        self.transport, self.input, self.fatal_status = transport, bytearray(), None
        self.tags, self.answers, self.data = itertools.count(), {}, {}
        self.closed = asyncio.Future()

    def eof_received(self):
        self.transport.abort()

    def connection_lost(self, _):
        self.closed.set_result(self.fatal_status)
        for tag in list(self.answers):
            self.answer(tag, None)

    def answer(self, tag, value):
        if (future := self.answers.pop(tag, None)) and not future.done():
            future.set_result(value)

    def data_received(self, data):
        self.input += data
        while len(self.input) >= 24:
            kind, total, first, offset, size, tag, status = unpack_from("<B3xIH2xIIHH", self.input)
            if len(self.input) < total:
                return
            if kind == RESPONSE:
                self.answer(tag, (status >> 1, first, self.data.pop(tag, b"")))
            elif kind == C2H_DATA and first in self.data:
                self.data[first] += self.input[24:total]
            elif kind == R2T and first in self.data:
                header = pack("<BBBBI", H2C_DATA, 4, 24, 24, 24 + size) + self.input[8:24]
                self.transport.write(header + self.data[first][offset:offset + size])
            elif kind == TERMINATE:
                self.fatal_status = first
            del self.input[:total]

    async def call(self, opcode, nsid, dwords=b"", size=0, data=b"", seconds=ADMIN_SECONDS):
        """Returns status, result and data. Raises OSError after a time-out or a hang-up."""
        if self.transport.is_closing():
            raise ConnectionError
        tag = next(n % 0x8000 for n in self.tags if n % 0x8000 not in self.answers)
        self.answers[tag], self.data[tag] = asyncio.Future(), data
        inline = data if len(data) <= INLINE_BYTES else b""
        self.transport.write(capsule(tag, opcode, nsid, dwords, size, inline))
        async with asyncio.timeout(seconds):
            if answer := await self.answers[tag]:
                return answer
        raise ConnectionError

    async def connect(self, nqn, number, controller, keep_alive):
        """Returns the controller's id."""
        self.transport.write(IC_REQUEST)
        names = pack("<16sH238x256s256s256x", b"trial", controller, nqn.encode(), HOST.encode())
        dwords = pack("<2xHH2xI", number, 127 if number else 31, keep_alive * 1000)
        status, controller, _ = await self.call(FABRICS, 1, dwords, 1024, names)
        assert not status & DO_NOT_RETRY, f"Linux would remove the path: {status:#x}"
        if status:
            raise ConnectionRefusedError
        return controller


@contextlib.asynccontextmanager
async def controller(gateway, nqn, keep_alive=0):
    """Yields an admin queue and an IO queue."""
    with contextlib.ExitStack() as stack:
        admin = await Queue.open(gateway)
        stack.callback(admin.transport.abort)
        number = await admin.connect(nqn, 0, 0xFFFF, keep_alive)
        await admin.call(FABRICS, 0, pack("<4xII", 0x14, 0x460001))  # Property Set: enable
        await admin.call(0x09, 0, pack("<I", 7))  # Set Features: one IO queue
        io = await Queue.open(gateway)
        stack.callback(io.transport.abort)
        await io.connect(nqn, 1, number, 0)
        yield admin, io


class Path:
    def __init__(self, disk, gateway):
        self.disk, self.gateway, self.io, self.is_optimized = disk, gateway, None, False

    async def keep_connected(self):
        while True:
            try:
                async with (controller(self.gateway, self.disk.nqn, KEEP_ALIVE_SECONDS) as queues,
                            asyncio.TaskGroup() as tasks):
                    self.admin, self.io = queues
                    tasks.create_task(self.keep_alive())
                    tasks.create_task(self.follow_events())
                    await self.admin.call(0x06, 1, size=4096)  # Identify Namespace
                    await asyncio.shield(self.io.closed)
                    raise ConnectionError
            except* OSError:
                self.disk.lost_paths += self.io is not None
            self.io, self.is_optimized = None, False
            await asyncio.sleep(RECONNECT_SECONDS)

    async def keep_alive(self):
        while True:
            await self.admin.call(0x18, 0, seconds=KEEP_ALIVE_SECONDS)
            await asyncio.sleep(KEEP_ALIVE_SECONDS / 2)

    async def follow_events(self):
        await self.admin.call(0x09, 0, pack("<II", 0x0B, 0x800))  # Set Features: ANA events
        while True:
            await self.read_ana_log()
            await self.admin.call(0x0C, 0, seconds=None)

    async def read_ana_log(self):
        *_, log = await self.admin.call(0x02, 0, pack("<BxH", 0x0C, 12), 52)
        self.is_optimized = log[32] == 1
        self.disk.news.set()


class Disk:
    """A host's view of an export. Its paths run in the TaskGroup `tasks`, until `disconnect`."""

    def __init__(self, tasks, nqn, gateways):
        self.nqn, self.news, self.model = nqn, asyncio.Event(), Model(nqn, SparseContent(64 << 40))
        self.longest_wait = self.lost_paths = self.repeats = self.completed = 0
        self.paths = [Path(self, gateway) for gateway in gateways]
        self.tasks = [tasks.create_task(path.keep_connected()) for path in self.paths]

    def disconnect(self):
        for task in self.tasks:
            task.cancel()

    async def transfer(self, offset, size, data=b""):
        """Writes `data`, or reads if there is none."""
        began = time.monotonic()
        while True:
            while not (path := next((it for it in self.paths if it.is_optimized), None)):
                self.news.clear()
                await self.news.wait()
            queue = path.io
            try:
                status, _, read = await queue.call(WRITE if data else READ, 1,
                                                   sectors(offset, size), size, data, IO_SECONDS)
                if status == 0:
                    self.longest_wait = max(self.longest_wait, time.monotonic() - began)
                    self.completed += 1
                    return read
                if status >> 8 != ANA_INACCESSIBLE >> 8:
                    raise Failure(f"an IO error on {self.nqn}: {status:#x}")
                if status == ANA_INACCESSIBLE:
                    path.is_optimized = False
                    await path.read_ana_log()
            except OSError:
                path.is_optimized = False
                queue.transport.abort()
            self.repeats += 1

    async def write(self, offset, size=PAGE):
        data = os.urandom(size)
        await self.transfer(offset, size, data)
        self.model.has_written(offset, data)

    async def verify(self, offset, size=PAGE):
        self.model.has_read(offset, await self.transfer(offset, size), size)

    async def keep_writing(self, pause):
        """Overwrites a few pages, and checks each one first."""
        while True:
            offset = random.randrange(4) * PAGE
            if self.model.knows(offset, PAGE):
                await self.verify(offset)
            await self.write(offset)
            await asyncio.sleep(random.uniform(0, 2 * pause))
