"""Samples what could grow, plots it, and judges it.

`record.py samples.csv plot.svg` plots and judges the samples of an earlier or a running test.
"""

import csv
import os
import re
import shutil
import statistics
import sys
from collections import defaultdict
from pathlib import Path

MIB = 1 << 20
MEMORY, DESCRIPTORS, THREADS = "memory (MiB)", "descriptors", "threads"
# What `df` shows of a host's disks includes the free blocks of their block pools. DISK does not.
DISK, DF, LATENCY = "disk use (MiB)", "df (MiB)", "latency (ms)"
# Growth from the second quarter of a run to its last that counts as noise.
TOLERANCE = {MEMORY: 16, DESCRIPTORS: 8, THREADS: 4, DISK: 128}
# In a shorter run, logs and caches are still filling in the second quarter.
JUDGED_FROM_SECONDS = 7000


def daemons_of(host):
    """Yields the name and the folder in /proc of each daemon."""
    for unit in ("ogee-mds", host.disks[0].unit, "ogee-host", "ogee-snapclone"):
        pid = int(host.run(f"systemctl show --value -p MainPID {unit}"))
        yield unit.removeprefix("ogee-").split("@")[0], host.path(f"/proc/{pid}")


def folder_mib(folder):
    def blocks(path):
        try:
            return os.stat(path).st_blocks
        except FileNotFoundError:
            return 0

    return sum(blocks(Path(at, name)) for at, _, names in os.walk(folder) for name in names) / 2048


def measure(hosts, daemons, latencies):
    """Yields (quantity, subject, value). Fails if one of `daemons` has ended."""
    for name, process in daemons:
        status = dict(re.findall(r"(\w+):\s+(\d+)", (process / "status").read_text()))
        yield MEMORY, name, (int(status["RssAnon"]) + int(status["VmSwap"])) / 1024
        yield THREADS, name, int(status["Threads"])
        yield DESCRIPTORS, name, len(os.listdir(process / "fd"))
    chunkservers = hosts[0].ogee("cluster chunkservers")
    for host in hosts:
        own = [c for c in chunkservers if c["host"] == host.name]
        # A new MDS leader shows no free space on a disk that has not reported to it. One such
        # sample would lift the bound of `exceeds_block_pool` above the disk's size.
        if all(c["free_bytes"] for c in own):
            yield DISK, host.name, sum(c["capacity_bytes"] - c["free_bytes"] for c in own) / MIB
        yield DF, host.name, sum(shutil.disk_usage(disk.path).used for disk in host.disks) / MIB
    yield DISK, "mds", folder_mib(hosts[0].path("/var/lib/ogee/mds"))
    yield DISK, "backups", folder_mib(hosts[0].path("/srv/backup"))
    for wanted in ("read", "write"):
        if times := [seconds for kind, seconds in latencies if kind == wanted]:
            yield LATENCY, f"median {wanted}", 1000 * statistics.median(times)
    if latencies:
        yield LATENCY, "longest", 1000 * max(seconds for _, seconds in latencies)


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


def exceeds_block_pool(df, used):
    """Whether `df` shows more than the block pool may take: twice the most that was in use.

    The pool approaches this bound for an hour or more, so its trend says nothing.

    >>> exceeds_block_pool([110, 150, 190], [90, 100, 90])
    False
    >>> exceeds_block_pool([110, 160, 210], [90, 100, 90])
    True
    """
    return max(df) > 2 * max(used)


def report(samples, picture):
    """Prints a table and draws the plots. Returns what keeps growing."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 13), layout="constrained")
    plots = dict(zip([*TOLERANCE, DF, LATENCY], figure.subplots(6, sharex=True)))
    growing = []
    series = read(samples)
    print("The lowest decile of each quarter, and the maximum:")
    for (quantity, subject), points in sorted(series.items()):
        seconds, values = zip(*points)
        plots[quantity].plot([s / 60 for s in seconds], values, label=subject, linewidth=0.8)
        print(f"{quantity:15}{subject:13}", *(f"{v:8.1f}" for v in [*quarters(values), max(values)]))
        if quantity in TOLERANCE and keeps_growing(values, TOLERANCE[quantity]):
            growing.append(f"{quantity} of {subject}")
        if quantity == DF and exceeds_block_pool(values, [v for _, v in series[DISK, subject]]):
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
