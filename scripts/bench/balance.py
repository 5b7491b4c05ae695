#!/usr/bin/python3
"""Adds a fifth disk to Ogee and to Ceph, and measures the bytes moved and the time to balance.

Every copyset or PG holds 16 MiB, so the replicas on a disk tell its load. The clock starts when the
new disk is up. OGEE_BIN names the program. Needs install-deps.sh, Debian's Python (for `rados`) and
11 GB in /var/tmp. The result replaces its part of BENCHMARKS.md.
"""

import collections
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import rados

HERE = Path(__file__).resolve().parent
OGEE = os.environ["OGEE_BIN"]
MIB, GROUPS, DATA_MIB = 1 << 20, 64, 1024
MINIMUM_MIB = DATA_MIB * 3 / 5
GIVE_UP_SECONDS, QUIET_SECONDS = 300, 8
CEPH_SETTINGS = [
    ("mgr", "mgr/balancer/upmap_max_deviation", 1),  # the default, 5 PGs, allows 13 %
    ("mgr", "mgr/balancer/sleep_interval", 2),  # default: 60 s
    ("mgr", "mgr_stats_period", 1),  # the default, 5 s, would show us the end late
    ("osd", "osd_max_backfills", 2),  # as many as Ogee moves at once
    # Ceph's defaults for SSDs, because virtio disks report being rotational.
    ("osd", "osd_recovery_max_active", 10),
    ("osd", "osd_recovery_sleep_hdd", 0),
    ("osd", "osd_recovery_sleep_hybrid", 0),
]


def run(*command, **options):
    return subprocess.check_output(command, **options).decode()


class Ogee:
    def __init__(self, home, cleanup):
        self.home, self.name = home, run(OGEE, "--version").strip()
        os.environ.pop("OGEE_MDS", None)
        cleanup.callback(self.ask, "dev destroy --yes")
        self.ask(f"dev up --chunkservers 4 --copysets {GROUPS}")

    def ask(self, line, **options):
        return json.loads(run(OGEE, "--dir", self.home, "--json", *line.split(), **options))

    def fill(self):
        data = os.urandom(MIB) * DATA_MIB
        self.ask(f"image import - data --format raw --size {len(data)}", input=data)

    def grow(self):
        self.ask("dev up --chunkservers 5")

    def state(self):
        """The replicas on each disk, and whether nothing moves."""
        view = self.ask("cluster rebalance")
        busy = any(view[key] for key in ("moves", "running", "waits"))
        return [disk["replicas"] for disk in view["disks"]], not busy

    def copied_bytes(self):
        """Writes to block files: they show a copy by Raft log as well as one by Raft snapshot."""
        total = 0
        for config in self.home.glob("cs-*/chunkserver.toml"):
            address = re.search('metrics = "(.*)"', config.read_text())[1]
            page = urllib.request.urlopen(f"http://{address}/metrics").read().decode()
            total += int(re.search(r"ogee_data_written_bytes_total (\d+)", page)[1])
        return total


class Ceph:
    def __init__(self, home, cleanup):
        self.home, self.name = home, "Ceph " + run("ceph-osd", "--version").split()[2]
        self.osds = 3
        os.environ["OGEE_BENCH_OSD_GIB"] = "2"
        cleanup.callback(run, HERE / "ceph.sh", "purge", home)
        run(HERE / "ceph.sh", "up", home)
        timeouts = {"rados_mon_op_timeout": "60", "rados_osd_op_timeout": "60"}
        self.client = rados.Rados(conffile=f"{home}/ceph.conf", conf=timeouts)
        cleanup.enter_context(self.client)
        self.ask("osd set-require-min-compat-client", version="luminous")
        for who, name, value in CEPH_SETTINGS:
            self.ask("config set", who=who, name=name, value=str(value))
        self.grow()
        self.ask("balancer mode", mode="upmap")
        self.ask("balancer on")

    def ask(self, prefix, osd=None, **arguments):
        command = json.dumps({"prefix": prefix, "format": "json", **arguments})
        if osd is None:
            code, answer, error = self.client.mon_command(command, b"")
        else:
            code, answer, error = self.client.osd_command(osd, command, b"")
        assert code == 0, f"ceph {prefix}: {error}"
        return json.loads(answer.strip() or "null")

    def fill(self):
        """Writes objects of RBD's size, with names that give every PG the same number."""
        held, data = collections.Counter(), os.urandom(4 * MIB)
        with self.client.open_ioctx("rbd") as pool:
            while held.total() < DATA_MIB:
                name = os.urandom(8).hex()
                group = self.ask("osd map", pool="rbd", object=name)["pgid"]
                if held[group] < DATA_MIB / GROUPS:
                    held[group] += 4
                    pool.write_full(name, data)

    def grow(self):
        run(HERE / "ceph.sh", "add", self.home)
        self.osds += 1
        deadline = time.monotonic() + GIVE_UP_SECONDS
        while self.ask("osd stat")["num_up_osds"] < self.osds:
            assert time.monotonic() < deadline, "the new OSD does not come up"
            time.sleep(0.2)

    def state(self):
        groups = self.ask("pg ls-by-pool", poolstr="rbd")["pg_stats"]
        still = all("active+clean" in g["state"] and g["up"] == g["acting"] for g in groups)
        return [sum(osd in g["acting"] for g in groups) for osd in range(self.osds)], still

    def copied_bytes(self):
        return sum(self.ask("perf dump", osd)["osd"]["push_out_bytes"] for osd in range(self.osds))


def settle(side, disks):
    """The seconds until the disks are balanced for good (None: gave up), and the spread in %."""
    began, last = time.monotonic(), None
    while True:
        (counts, still), now = side.state(), time.monotonic() - began
        if (counts, still) != last:
            last, since = (counts, still), now
            print(f"{side.name} {now:3.0f} s: {counts} {'still' if still else 'busy'}", flush=True)
        spread = max(abs(count * disks / sum(counts) - 1) for count in counts) * 100
        if still and spread <= 5:
            if now - since >= QUIET_SECONDS:
                return since, spread
        elif now > GIVE_UP_SECONDS:
            return None, spread
        time.sleep(1)


def measure(system):
    with contextlib.ExitStack() as cleanup:
        home = tempfile.TemporaryDirectory(prefix="ogee-bench-balance.", dir="/var/tmp")
        side = system(Path(cleanup.enter_context(home)) / "cluster", cleanup)
        assert settle(side, 4)[0] is not None, f"{side.name} is not balanced at the start"
        side.fill()
        time.sleep(QUIET_SECONDS)  # the slowest replicas finish their writes
        before = side.copied_bytes()
        side.grow()
        seconds, spread = settle(side, 5)
        moved = (side.copied_bytes() - before) / MIB
    assert seconds is None or moved >= 0.95 * MINIMUM_MIB, f"only {moved:.0f} MiB were counted"
    took = f"gave up at {GIVE_UP_SECONDS}" if seconds is None else f"{seconds:.0f}"
    row = f"| {side.name} | {moved:.0f} | {moved / MINIMUM_MIB * 100:.0f} % | {took} |"
    row += f" {spread:.1f} % |"
    print(row, flush=True)
    return row


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    part = f"""## Balance beside Ceph

A fifth disk joins four balanced ones: 1 GiB, three replicas, 64 copysets or PGs, no guests. The
minimum is a fifth of all bytes; replicas move whole. Ogee has its defaults. Ceph's upmap balancer
is tuned: `upmap_max_deviation` 1, `sleep_interval` 2 s, two backfills, SSD recovery settings.
`make bench-balance`, {time.strftime("%Y-%m-%d")}, {os.cpu_count()} CPUs.

| | MiB moved | of the minimum | seconds until within 5 % and still | farthest from the mean |
| --- | --: | --: | --: | --: |
{measure(Ceph)}
{measure(Ogee)}
"""
    print(part)
    report = HERE.parents[1] / "BENCHMARKS.md"
    begin, end = "<!-- make bench-balance: begin -->\n", "<!-- make bench-balance: end -->\n"
    head, found, rest = report.read_text().partition(begin)
    head, tail = (head, rest.split(end)[1]) if found else (head + "\n", "")
    report.write_text(head + begin + part + end + tail)


if __name__ == "__main__":
    main()
