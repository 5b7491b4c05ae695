"""A benchmark: the CPU per IO of an NVMe/TCP gateway, beside NBD over TCP. `make bench ONLY=nvme`.

Usage: nvme_cost.py [ROUNDS [SECONDS]]. The two servers take turns, and the result is the median of
the rounds. It counts the user and system time of the whole server process.

One loop drives both, because a server's cost depends on how requests arrive. It has one
connection, and sends a new request with a system call of its own as soon as one is answered.
"""

import os
import random
import re
import socket
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from struct import pack, unpack, unpack_from

from harness import TIMEOUT_SECONDS
from harness.cli import attempt, command, ogee
from harness.cluster import dev_up
from harness.daemons import Daemon
from harness.waiting import feed_watchdog, say

ROUNDS = int(sys.argv[1]) if len(sys.argv) > 1 else 7
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 2
RATIO_MAX = 1.2
# Many chunks, so that both volumes spread alike over the leaders.
VOLUME_BYTES = 512 << 20
# KiB of a request, and requests in flight. A write above 64 KiB needs an R2T.
LOADS = (4, 1), (4, 32), (64, 8), (128, 8), (1024, 4)
HOST = "nqn.2026-01.org.example:bench"


class Connection:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.send = self.socket.sendall
        self.read = self.socket.makefile("rb", 1 << 16).read


class Nbd(Connection):
    """A client with simple replies, as Linux has them."""

    def __init__(self, port):
        super().__init__(port)
        self.read(18)
        # Fixed newstyle without zeroes, and NBD_OPT_EXPORT_NAME for the only export.
        self.send(pack(">I8sII", 3, b"IHAVEOPT", 1, 0))
        self.read(10)

    def submit(self, tag, offset, size, data):
        self.reply_bytes = 0 if data else size
        self.send(pack(">IHHQQI", 0x25609513, 0, bool(data), tag, offset, size) + data)

    def complete(self):
        _, error, tag = unpack(">IIQ", self.read(16))
        assert not error, f"NBD error {error}"
        self.read(self.reply_bytes)
        return tag


class NvmeQueue(Connection):
    """A queue without digests or keep-alives. All commands in flight must have the same data."""

    COMMAND, RESPONSE, H2C_DATA, C2H_DATA, R2T = 4, 5, 6, 7, 9

    def __init__(self, port, nqn, number, controller):
        super().__init__(port)
        self.inline_bytes = 8192
        self.send(pack("<BBBBI120x", 0, 0, 128, 0, 128))  # ICReq
        self.read(128)
        names = pack("<16sH238x256s256s256x", b"bench", controller, nqn.encode(), HOST.encode())
        self.call(0x7F, 1, pack("<2xHH", number, 127 if number else 31), 1024, names)  # Connect

    def command(self, tag, opcode, nsid, dwords, size, data):
        """`dwords` begin at dword 10. A Fabrics command has its type in place of `nsid`."""
        self.data = data
        inline = data if len(data) <= self.inline_bytes else b""
        self.send(pack("<BBBBI BBHI24xI3xB24s", self.COMMAND, 0, 72, 72 if inline else 0,
                       72 + len(inline), opcode, 0x40, tag, nsid, size, 0x01 if inline else 0x5A,
                       dwords) + inline)

    def call(self, opcode, nsid, dwords, size=0, data=b""):
        self.received = b""
        self.command(0, opcode, nsid, dwords, size, data)
        self.complete()
        return self.received

    def submit(self, tag, offset, size, data):
        blocks = pack("<QH", offset // 512, size // 512 - 1)
        self.command(tag, 0x01 if data else 0x02, 1, blocks, size, data)

    def complete(self):
        while True:
            header = self.read(24)
            kind, total, offset, size, tag, status = unpack("<B3xI4xIIHH", header)
            if kind == self.C2H_DATA:
                self.received = self.read(total - 24)
            elif kind == self.R2T:
                last = pack("<BBBBI", self.H2C_DATA, 4, 24, 24, 24 + size)
                self.send(last + header[8:] + self.data[offset:offset + size])
            else:
                assert kind == self.RESPONSE and status >> 1 == 0, f"NVMe error {header.hex()}"
                return tag


def connect_nvme(port, nqn):
    admin = NvmeQueue(port, nqn, 0, 0xFFFF)
    admin.call(0x7F, 0, pack("<4xII", 0x14, 0x460001))  # Property Set: enable
    identity = admin.call(0x06, 0, pack("<I", 1), 4096)  # Identify Controller
    admin.call(0x02, 0, pack("<BxH", 0x0C, 12), 52)  # the ANA log
    admin.call(0x09, 0, pack("<I", 7))  # Set Features: one IO queue
    queue = NvmeQueue(port, nqn, 1, *unpack_from("<H", identity, 78))
    queue.inline_bytes = unpack_from("<I", identity, 1792)[0] * 16 - 64
    # The controller ends when its admin queue closes.
    queue.admin = admin
    return queue


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def drive(client, size, depth, data, seconds):
    """Writes `data`, or reads if there is none. Returns the number of IOs."""
    def submit(tag):
        client.submit(tag, random.randrange(0, VOLUME_BYTES, size), size, data)

    feed_watchdog()
    end, ios = time.monotonic() + seconds, depth
    for tag in range(depth):
        submit(tag)
    while time.monotonic() < end:
        submit(client.complete())
        ios += 1
    for _ in range(depth):
        client.complete()
    return ios


def cost_ratio(servers, verb, kib, depth):
    load = kib << 10, depth, os.urandom(kib << 10) if verb == "write" else b""
    costs = {name: [] for name in servers}
    rates = {name: [] for name in servers}
    for number in range(ROUNDS):
        for name in sorted(servers, reverse=number % 2 == 0):
            pid, connect = servers[name]
            client = connect()
            drive(client, *load, seconds=0.3)
            before = cpu_seconds(pid)
            ios = drive(client, *load, seconds=SECONDS)
            costs[name].append((cpu_seconds(pid) - before) * 1e6 / ios)
            rates[name].append(ios / SECONDS)
    ratios = [nvme / nbd for nvme, nbd in zip(costs["NVMe"], costs["NBD"])]
    each = (f"{name} {median(costs[name]):.1f} µs at {median(rates[name]):.0f} IOPS"
            for name in servers)
    say(f"{verb} {kib} KiB, depth {depth}: {', '.join(each)}, "
        f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    return median(ratios)


def measure(folder):
    for volume in "nbd", "nvme":
        ogee(f"volume create {volume} --size {VOLUME_BYTES >> 20}M")
        ogee(f"volume bench {volume} --rw randread --runtime 1 --prefill")
    export = ogee(f"nvme create nvme --nqn {HOST}")
    [gateway] = [it for it in ogee("dev status")["daemons"] if it["name"] == "nvme-1"]
    with Daemon(f"{folder}/nbd", command("daemon nbd nbd --listen 127.0.0.1:0")) as nbd:
        nbd.wait_to_say("ready")
        nbd_port = int(re.search(r"ready.*?127\.0\.0\.1:(\d+)", nbd.said(), re.DOTALL)[1])
        nvme_port = export["paths"][0]["port"]
        servers = {"NBD": (nbd.pid, lambda: Nbd(nbd_port)),
                   "NVMe": (gateway["pid"], lambda: connect_nvme(nvme_port, export["nqn"]))}
        return max(cost_ratio(servers, verb, *load) for verb in ("read", "write") for load in LOADS)


with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
    try:
        # One replica leaves more CPU to the servers, which talk only to the leader anyway.
        dev_up(folder, "--chunkservers", 1, "--mds-nodes", 1, "--nvme-gateways", 1)
        worst = measure(folder)
    finally:
        attempt(["dev", "down", "--dir", folder])
sys.exit(0 if worst <= RATIO_MAX else f"the gateway takes {worst:.2f} times the CPU of NBD")
