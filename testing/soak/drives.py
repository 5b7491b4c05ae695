"""Disks that can hang, die and get bad sectors, without a kernel module or a hook in Ogee.

Each is a loop device on a FUSE file, which this program serves: `drives.py IMAGE FILE`.
A drive ignores flushes, because it never loses power. `make test-all ONLY=power-cuts` covers that.
"""

import errno
import os
import re
import stat
import sys
from pathlib import Path

import fusepy

from harness import ROOT
from harness.commands import run
from harness.daemons import Daemon
from harness.waiting import wait_for

SECTOR = 4096
# An attribute of the FUSE file: the numbers of the sectors that cannot be read.
BAD_SECTORS = "user.bad"
MKFS = {"ext4": "mkfs.ext4 -q -b 4096 -m 0 -N 4096 -E nodiscard,assume_storage_prezeroed=1",
        "xfs": "mkfs.xfs -q -K"}


def sectors(offset, length):
    return range(offset // SECTOR, (offset + length - 1) // SECTOR + 1)


class Drive(fusepy.Operations):
    """Like a real drive, it replaces a bad sector when that is written."""

    use_ns = True

    def __init__(self, image):
        self.image, self.bad = os.open(image, os.O_RDWR), set()

    def getattr(self, *_):
        return dict(st_mode=stat.S_IFREG | 0o600, st_nlink=1, st_size=os.fstat(self.image).st_size)

    def setxattr(self, _path, _name, value, *_):
        self.bad = set(map(int, value.split()))

    def read(self, _path, length, offset, _handle):
        if hit := self.bad.intersection(sectors(offset, length)):
            print("read error:", *hit, flush=True)
            raise fusepy.FuseOSError(errno.EIO)
        return os.pread(self.image, length, offset)

    def write(self, _path, data, offset, _handle):
        self.bad.difference_update(sectors(offset, len(data)))
        return os.pwrite(self.image, data, offset)


class Disk:
    """An empty disk that its host has at /srv/`name`. `drive` is the process below it."""

    def __init__(self, host, name, pool, file_system, mib):
        self.host, self.name, self.pool = host, name, pool
        self.unit, self.path = f"ogee-chunkserver@{name}", host.srv / name
        # Its chunkserver gets these when it joins.
        self.id = self.port = None
        stem = f"{host.name}-{name}"
        self.image, self.file = Path(f"{stem}.img"), Path(f"{stem}.fuse")
        run(f"truncate -s {mib}M {self.image}; {MKFS[file_system]} {self.image}; touch {self.file}")
        self.drive = Daemon(stem, [sys.executable, "-B", __file__, self.image, self.file],
                            env={"PYTHONPATH": str(ROOT / "testing")})
        wait_for(f"the drive of {self}",
                 lambda: self.drive.check_running() or self.file.stat().st_size)
        run(f"mkdir {self.path}; mount -o loop {self.file} {self.path}")

    def __str__(self):
        """As status names it."""
        return f"{self.host.name}:/srv/{self.name}"

    def corrupt(self, count, rng, unreadable):
        """Destroys random sectors of the block file. Some may hold no page any more."""
        blocks = self.path / "ogee/blocks/0000"
        extents = re.findall(r"^ *\d+:.*?: +(\d+)\.\. *(\d+):(?!.*unwritten)",
                             run(f"filefrag -s -e -b{SECTOR} {blocks}"), re.MULTILINE)
        extents = [range(int(first), int(last) + 1) for first, last in extents]
        hit = [rng.choice(it) for it in rng.choices(extents, list(map(len, extents)), k=count)]
        if unreadable:
            self.set_unreadable(hit)
        with self.image.open("r+b") as image, blocks.open() as cached:
            for sector in hit:
                os.pwrite(image.fileno(), rng.randbytes(SECTOR), sector * SECTOR)
            os.posix_fadvise(cached.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def set_unreadable(self, numbers):
        os.setxattr(self.file, BAD_SECTORS, " ".join(map(str, numbers)).encode())

    def pull(self):
        run(f"umount --lazy {self.path}")
        self.drive.kill()
        self.drive.wait()
        self.image.unlink()


if __name__ == "__main__":
    fusepy.FUSE(Drive(sys.argv[1]), sys.argv[2], foreground=True, nothreads=True, direct_io=True,
                big_writes=True, allow_other=True)
