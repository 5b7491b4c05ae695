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
from collections import defaultdict, namedtuple
from http.client import HTTPConnection
from pathlib import Path

from harness import MIB

MEMORY, DESCRIPTORS, THREADS = "memory (MiB)", "descriptors", "threads"
C_HEAP = "C heap (MiB)"
DATA, FILES, FILL = "data blocks (MiB)", "other files (MiB)", "fill (%)"
LATENCY, FAULTS, CPU = "latency (ms)", "faults", "busy CPU (%)"
# Growth from the second quarter of a run to its last that counts as noise.
TOLERANCE = {MEMORY: 16, DESCRIPTORS: 8, THREADS: 4, DATA: 64, FILES: 64}
# RocksDB's cache and write buffers, and the noise. They fill for hours, so the servers' C heap is
# judged by this limit instead of its growth.
C_HEAP_MIB_MAX = 32 + 2 * 16 + TOLERANCE[MEMORY]
# On x86-64, mimalloc asks for addresses below this one, and the kernel chooses only higher ones.
RUST_HEAP_END = 1 << 45
# In a shorter run, logs and caches are still filling in the second quarter.
JUDGED_FROM_MINUTES = 120

# In bytes.
BlockPool = namedtuple("BlockPool", "data size")


def block_pool(disk):
    connection = HTTPConnection(disk.host.ip, disk.port + 200, timeout=10)
    connection.request("GET", "/metrics")
    page = connection.getresponse().read().decode()
    found = dict(re.findall(r"^ogee_store_(\w+)_block_bytes (\d+)", page, re.MULTILINE))
    return BlockPool(int(found["used"]), sum(int(found[it]) for it in ("used", "released", "free")))


def folder_mib(folder):
    def blocks(path):
        try:
            return os.stat(path).st_blocks
        except FileNotFoundError:
            return 0

    return sum(blocks(Path(at, name)) for at, _, names in os.walk(folder) for name in names) / 2048


def heaps_mib(smaps):
    r"""Returns the anonymous memory of Rust's allocator, and all other.

    >>> heaps_mib("39282000000-39283600000 rw-p\nAnonymous: 2048 kB\nSwap: 1024 kB\n"
    ...           "562a675e2000-562a6878c000 rw-p\nAnonymous: 512 kB\nSwap: 0 kB\n")
    (3.0, 0.5)
    """
    rust = other = 0
    mappings = r"(?ms)^([0-9a-f]+)-.*?^Anonymous: +(\d+).*?^Swap: +(\d+)"
    for start, resident, swapped in re.findall(mappings, smaps):
        mib = (int(resident) + int(swapped)) / 1024
        if int(start, 16) < RUST_HEAP_END:
            rust += mib
        else:
            other += mib
    assert rust and other, "the heaps are not where RUST_HEAP_END expects them"
    return rust, other


def cpu_ticks():
    """Of the whole machine: all, and the idle ones."""
    ticks = list(map(int, Path("/proc/stat").read_text().split()[1:9]))
    return sum(ticks), ticks[3] + ticks[4]


class Recorder:
    """Appends rows of second, quantity, subject and value to a file."""

    def __init__(self, fleet, path):
        self.fleet, self.path, self.began = fleet, path, time.monotonic()
        self.latencies, self.pids, self.ticks = [], {}, cpu_ticks()

    def write(self, rows):
        second = round(time.monotonic() - self.began)
        rows = [(second, quantity, subject, round(value, 2)) for quantity, subject, value in rows]
        with open(self.path, "a") as file:
            csv.writer(file).writerows(rows)

    def daemons(self):
        """Those that only the upgrade restarts."""
        fleet, first = self.fleet, self.fleet.nodes[0]
        for host, unit in [(first, "ogee-mds"), (first, fleet.disks[0].unit),
                           (first, "ogee-snapclone"), (fleet.hv1, "ogee-host")]:
            if (unit, fleet.upgrades) not in self.pids:
                self.pids[unit, fleet.upgrades] = host.pid_of(unit)
            process = host.path(f"/proc/{self.pids[unit, fleet.upgrades]}")
            assert process.exists(), f"{unit} on {host.name} has ended"
            name = unit.removeprefix("ogee-").split("@")[0]
            rust, other = heaps_mib((process / "smaps").read_text())
            if name in ("mds", "chunkserver"):
                yield MEMORY, name, rust
                yield C_HEAP, name, other
            else:
                yield MEMORY, name, rust + other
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
        fleet, data = self.fleet, defaultdict(list)
        for disk in fleet.disks:
            pool, usage = block_pool(disk), shutil.disk_usage(disk.path)
            name = f"{disk.host.name} {disk.pool}"
            data[disk.pool].append(pool.data)
            yield FILL, name, 100 - 100 * (usage.free + pool.size - pool.data) / usage.total
            # The other disks are replaced at random, and a new disk's log grows again.
            if disk.host is fleet.nodes[0]:
                yield FILES, name, (usage.used - pool.size) / MIB
        # Volumes move between the pools, so only the sum is steady.
        yield DATA, "east", sum(map(max, data.values())) / MIB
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

    quantities = [C_HEAP, *TOLERANCE, FILL, FAULTS, CPU, LATENCY]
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
                or quantity == C_HEAP and max(values) > C_HEAP_MIB_MAX):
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
