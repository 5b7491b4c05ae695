"""Samples what could grow, plots it, and judges it.

`record.py samples.csv plot.svg` plots and judges the samples of an earlier or a running test.
"""

import csv
import os
import re
import shutil
import statistics
import sys
import time
from collections import Counter, defaultdict, namedtuple
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from harness import MIB
from harness.cluster import MDS_PORT

MEMORY, DESCRIPTORS, THREADS = "memory (MiB)", "descriptors", "threads"
ROCKSDB = "RocksDB (MiB)"
DATA, FILES, FILL = "data blocks (MiB)", "other files (MiB)", "fill (%)"
LATENCY, FAULTS, CPU = "latency (ms)", "faults", "busy CPU (%)"
# Growth from the second quarter of a run to its last that counts as noise.
TOLERANCE = {MEMORY: 16, DESCRIPTORS: 8, THREADS: 4, DATA: 64, FILES: 64}
# Its cache, two write buffers, and the indexes. They fill for hours, so this limit judges them.
ROCKSDB_MIB_MAX = 32 + 2 * 16 + 4
# In a shorter run, logs and caches are still filling in the second quarter.
JUDGED_FROM_MINUTES = 120

# In bytes.
BlockPool = namedtuple("BlockPool", "data size")


def metrics(host, port, timeout=10):
    """The page of the server that listens at that port."""
    with closing(HTTPConnection(host.ip, port + 200, timeout=timeout)) as connection:
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()


def rocksdb_mib(host, port):
    """None if the server hangs, is cut off, or has just started."""
    try:
        page = metrics(host, port, timeout=2)
    except (OSError, HTTPException):
        return None
    return int(re.search(r"(?m)^ogee_meta_memory_bytes (\d+)", page)[1]) / MIB


def block_pool(disk):
    page = metrics(disk.host, disk.port)
    found = dict(re.findall(r"^ogee_store_(\w+)_block_bytes (\d+)", page, re.MULTILINE))
    return BlockPool(int(found["used"]), sum(int(found[it]) for it in ("used", "released", "free")))


def data_bytes(disk):
    """The size of a chunkserver's pages before and after compression."""
    page = metrics(disk.host, disk.port)
    return [int(re.search(rf"(?m)^ogee_store_data_{kind}_bytes (\d+)", page)[1])
            for kind in ("logical", "stored")]


def folder_mib(folder):
    def blocks(path):
        try:
            return os.stat(path).st_blocks
        except FileNotFoundError:
            return 0

    return sum(blocks(Path(at, name)) for at, _, names in os.walk(folder) for name in names) / 2048


def anonymous_mib(status):
    r"""
    >>> anonymous_mib("RssAnon:\t    2048 kB\nRssFile:\t 900 kB\nVmSwap:\t 1024 kB\n")
    3.0
    """
    return sum(map(int, re.findall(r"(?m)^(?:RssAnon|VmSwap):\s+(\d+)", status))) / 1024


def cpu_ticks():
    """Of the whole machine: all, and the idle ones."""
    ticks = list(map(int, Path("/proc/stat").read_text().split()[1:9]))
    return sum(ticks), ticks[3] + ticks[4]


class Recorder:
    """Appends rows of second, quantity, subject and value to a file."""

    def __init__(self, fleet, path):
        self.fleet, self.path, self.began = fleet, path, time.monotonic()
        self.latencies, self.pids, self.ticks = [], {}, cpu_ticks()
        # By process. malloc keeps what RocksDB frees, so the most that it has held counts.
        self.rocksdb_peaks = defaultdict(float)

    def write(self, rows):
        second = round(time.monotonic() - self.began)
        rows = [(second, quantity, subject, round(value, 2)) for quantity, subject, value in rows]
        with open(self.path, "a") as file:
            csv.writer(file).writerows(rows)

    def daemons(self):
        """Those that only the upgrade restarts."""
        fleet, first = self.fleet, self.fleet.nodes[0]
        disk = fleet.disks[0]
        for host, unit, port in [(first, "ogee-mds", MDS_PORT), (first, disk.unit, disk.port),
                                 (first, "ogee-snapclone", None), (fleet.hv1, "ogee-host", None)]:
            if (unit, fleet.upgrades) not in self.pids:
                self.pids[unit, fleet.upgrades] = host.pid_of(unit)
            pid = self.pids[unit, fleet.upgrades]
            process = host.path(f"/proc/{pid}")
            assert process.exists(), f"{unit} on {host.name} has ended"
            name = unit.removeprefix("ogee-").split("@")[0]
            memory = anonymous_mib((process / "status").read_text())
            if port and (held := rocksdb_mib(host, port)):
                self.rocksdb_peaks[unit, pid] = max(self.rocksdb_peaks[unit, pid], held)
                yield ROCKSDB, name, held
            yield MEMORY, name, memory - self.rocksdb_peaks[unit, pid]
            yield THREADS, name, len(os.listdir(process / "task"))
            yield DESCRIPTORS, name, len(os.listdir(process / "fd"))

    def sample(self, faults):
        with self.fleet.changing:
            rows = list(self.daemons())
        before, self.ticks = self.ticks, cpu_ticks()
        ticks, idle = (now - then for now, then in zip(self.ticks, before))
        busy_percent = 100 - 100 * idle / max(ticks, 1)
        rows += [(CPU, "machine", busy_percent), (FAULTS, "at once", faults)]
        taken = [self.latencies.pop() for _ in range(len(self.latencies))]
        for wanted in "read", "write":
            if times := [seconds for kind, seconds in taken if kind == wanted]:
                rows.append((LATENCY, f"median {wanted}", 1000 * statistics.median(times)))
                rows.append((LATENCY, f"longest {wanted}", 1000 * max(times)))
        self.write(rows)

    def space(self):
        """It needs all disks, so it is sampled between the faults."""
        fleet, data = self.fleet, defaultdict(Counter)
        for disk in fleet.disks:
            pool, usage = block_pool(disk), shutil.disk_usage(disk.path)
            name = f"{disk.host.name} {disk.pool}"
            data[disk.pool][disk.drive] += pool.data
            yield FILL, name, 100 - 100 * (usage.free + pool.size - pool.data) / usage.total
            # The other disks are replaced at random, and a new disk's log grows again.
            if disk.host is fleet.nodes[0]:
                yield FILES, name, (usage.used - pool.size) / MIB
        # Volumes move between the pools, so only the sum is steady.
        yield DATA, "east", sum(max(drives.values()) for drives in data.values()) / MIB
        yield DATA, "west", block_pool(fleet.west_disk).data / MIB
        yield FILES, "mds", folder_mib(fleet.nodes[0].path("/var/lib/ogee/mds"))
        yield FILES, "backups", folder_mib("share/backup")


def read(path):
    """Returns {(quantity, subject): [(second, value)]}."""
    series = defaultdict(list)
    with open(path) as file:
        for second, quantity, subject, value in csv.reader(file):
            series[quantity, subject].append((int(second), float(value)))
    return series


def quarters(values):
    """The floor of each quarter: its lowest decile.

    A leak raises the floor. Buffers that come and go raise only the median.
    """
    count = len(values)
    parts = [sorted(values[count * n // 4:count * (n + 1) // 4]) for n in range(4)]
    return [part[len(part) // 10] for part in parts]


def keeps_growing(values, tolerance):
    """Whether the floor rises in both of the last quarters.

    One step does not count, nor a cache that is full at half time, nor memory that is given back.

    >>> keeps_growing(list(range(100)), 16)
    True
    >>> keeps_growing([n + n % 10 * 30 for n in range(200)], 16)
    True
    >>> keeps_growing([min(n, 50) for n in range(100)], 16)
    False
    >>> keeps_growing([0] * 75 + [50] * 25, 16)
    False
    >>> keeps_growing([0] * 60 + [20] * 15 + [40] * 15 + [0] * 10, 16)
    False
    """
    _, second, third, last = quarters(values)
    return last - second > tolerance and min(third - second, last - third) > tolerance / 4


def report(samples, picture):
    """Prints a table and draws the plots. Returns what keeps growing."""
    from matplotlib.figure import Figure

    quantities = [ROCKSDB, *TOLERANCE, FILL, FAULTS, CPU, LATENCY]
    figure = Figure(figsize=(9, 18), layout="constrained")
    plots = dict(zip(quantities, figure.subplots(len(quantities), sharex=True)))
    growing = []
    series = read(samples)
    print("The lowest decile of each quarter, and the maximum:")
    for (quantity, subject), points in sorted(series.items()):
        seconds, values = zip(*points)
        plots[quantity].plot([s / 60 for s in seconds], values, label=subject, linewidth=0.8)
        if len(values) < 4:
            continue
        print(f"{quantity:18}{subject:14}",
              *(f"{v:8.1f}" for v in [*quarters(values), max(values)]))
        if (quantity in TOLERANCE and keeps_growing(values, TOLERANCE[quantity])
                or quantity == ROCKSDB and max(values) > ROCKSDB_MIB_MAX):
            growing.append(f"{quantity} of {subject}")
    for quantity, plot in plots.items():
        plot.set_ylabel(quantity)
        plot.set_yscale("log") if quantity == LATENCY else plot.set_ylim(bottom=0)
        plot.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    plots[LATENCY].set_xlabel("minutes")
    figure.savefig(picture)
    return growing


if __name__ == "__main__":
    print("still growing:", report(*sys.argv[1:]))
