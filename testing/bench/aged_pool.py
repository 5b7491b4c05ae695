"""A benchmark: the device requests of large IO on an old, nearly full disk, and after a deletion.

Usage: aged_pool.py [ext4|xfs|btrfs]. One chunkserver on a loop device. `make bench ONLY=aged`.
"""

import os
import shutil
import sys
import time
from pathlib import Path

from harness.cli import ogee
from harness.commands import run
from harness.lan import Guest, LanHost, run_script
from harness.waiting import say, wait_for

MIB = 1 << 20
MKFS = {"ext4": "mkfs.ext4 -m 0 -E lazy_itable_init=0,lazy_journal_init=0", "xfs": "mkfs.xfs",
        "btrfs": "mkfs.btrfs -m single"}[sys.argv[1] if len(sys.argv) > 1 else "ext4"]
DISK_MIB, VOLUME_MIB, MEASURED_MIB = 1000, 560, 64
REQUESTS_RATIO_MAX = 3
# Of the discarded data. The pool keeps some gaps, and twice its headroom.
RETURNED_SHARE_MIN = 2 / 3
# Longer than the store keeps empty slabs.
QUIET_SECONDS = 15


class Disk:
    def __init__(self):
        host = LanHost(1, 1, reserve=30 * MIB)
        self.data = host.disk.data
        run(f"""mkdir image; mount -t tmpfs none image; truncate -s {DISK_MIB}M image/disk
            {MKFS} -q image/disk; mount -o loop image/disk {self.data}""")
        device = Path(run(f"findmnt -n -o SOURCE {self.data}")).name
        self.stat = Path(f"/sys/block/{device}/stat")
        host.start().listed()

    def counts(self):
        """Read requests, write requests and MiB written."""
        fields = list(map(int, self.stat.read_text().split()))
        return fields[0], fields[4], fields[6] / 2048

    def used_share(self):
        usage = shutil.disk_usage(self.data)
        return 1 - usage.free / usage.total

    def measure(self, what, work):
        """Starts with an empty page cache. Returns the read requests."""
        for path in (self.data / "blocks").iterdir():
            with path.open() as file:
                os.fdatasync(file)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        before = self.counts()
        work()
        reads, writes, mib = (now - then for now, then in zip(self.counts(), before))
        say(f"{what}: {reads} reads, {writes} writes of {mib:.0f} MiB; df {self.used_share():.0%}")
        return reads

    def rest(self):
        def is_quiet():
            before = self.counts()[2]
            time.sleep(QUIET_SECONDS)
            return self.counts()[2] - before < 1

        self.measure("  until it rests", lambda: wait_for("the cleaner to rest", is_quiet))


def story():
    disk = Disk()
    ogee("pool create default --copysets 4 --replicas 1")
    ogee(f"volume create data --size {VOLUME_MIB}M")
    guest = Guest("data")

    def fio(what, options):
        job = f"fio --name=guest --ioengine=nbd --uri={guest.uri} --thread {options}"
        return disk.measure(what, lambda: run(job.split()))

    def large(age, kind, start=0):
        return fio(f"{age}, {kind} {MEASURED_MIB} MiB",
                   f"--rw={kind} --bs=1M --iodepth=4 --offset={start}M --size={MEASURED_MIB}M")

    def small(mib, seed):
        fio(f"{mib} MiB of small writes",
            f"--rw=randwrite --bs=4k --iodepth=32 --io_size={mib}M --randseed={seed}")

    fio("fill", "--rw=write --bs=1M --iodepth=4")
    large("fresh", "write")
    fresh = large("fresh", "read")
    for seed in range(4):
        small(100, seed + 1)
    disk.rest()
    large("aged", "write", start=VOLUME_MIB // 2)
    free = shutil.disk_usage(disk.data).free
    fio("discard half", f"--rw=trim --bs=8M --offset={VOLUME_MIB // 2}M")
    disk.rest()
    returned = (shutil.disk_usage(disk.data).free - free) / (VOLUME_MIB // 2 * MIB)
    large("half empty, first", "read")
    disk.rest()
    aged = large("half empty, second", "read")
    large("half empty", "write", start=VOLUME_MIB // 2)
    small(4, 9)
    disk.rest()
    assert aged <= REQUESTS_RATIO_MAX * fresh, (fresh, aged)
    assert returned >= RETURNED_SHARE_MIN, returned


run_script(story)
