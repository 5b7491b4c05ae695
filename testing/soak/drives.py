"""Drives that can hang, die and get bad sectors, without a kernel module or a hook in Ogee.

Each is a loop device on a FUSE file, which this program serves: `drives.py IMAGE FILE`.
A drive ignores flushes, because it never loses power. `make test-all ONLY=power-cuts` covers that.
"""

import errno
import itertools
import os
import re
import stat
import sys
from collections import namedtuple
from pathlib import Path
from uuid import uuid4

import fusepy

from harness import ROOT
from harness.commands import run
from harness.daemons import Daemon
from harness.waiting import wait_for

SECTOR = 4096
# An attribute of the FUSE file: the numbers of the sectors that cannot be read.
BAD_SECTORS = "user.bad"

Layout = namedtuple("Layout", "mib chunkservers")
# Ogee itself formats a drive with ext4, or divides it. XFS is prepared by the admin. A divided drive
# is larger, because each of its chunkservers has a log, and replicas do not divide evenly.
LAYOUTS = {"ext4": Layout(2048, 1), "xfs": Layout(2048, 1), "divided": Layout(3072, 2)}
numbers = itertools.count(1)


def sectors(offset, length):
    return range(offset // SECTOR, (offset + length - 1) // SECTOR + 1)


class DriveFile(fusepy.Operations):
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


class Drive:
    """An empty drive in `host`, which sees it as `device`. `process` serves its sectors.

    `disks` are its chunkservers, once it has joined the cluster.
    """

    def __init__(self, host, pool, layout):
        self.host, self.pool, self.layout, self.disks = host, pool, layout, []
        self.stem = f"{host.name}-drive{next(numbers)}"
        self.image, self.file = Path(f"{self.stem}.img"), Path(f"{self.stem}.fuse")
        run(f"truncate -s {LAYOUTS[layout].mib}M {self.image}; touch {self.file}")
        command = [sys.executable, "-B", __file__, self.image, self.file]
        self.process = Daemon(self.stem, command, env={"PYTHONPATH": str(ROOT / "testing")})
        wait_for(self.stem, lambda: self.process.check_running() or self.file.stat().st_size)
        self.device = run(f"losetup --find --show --partscan {self.file}")
        # Linux detaches a device that is open at its last close, so it cannot outlive the test.
        self.holder = open(self.device, "rb")
        run(f"losetup --detach {self.device}")
        host.plug_in(self.device)

    def __str__(self):
        """As status names it."""
        return f"drive {self.device}"

    def prepare(self):
        """Returns the arguments that give it to `ogee setup --disk` or to `ogee disk`."""
        if self.layout != "xfs":
            return f"{self.device} --chunkservers {LAYOUTS[self.layout].chunkservers}"
        uuid, at = uuid4(), f"/srv/{self.stem}"
        run(f"mkfs.xfs -q -K -m uuid={uuid} {self.device}")
        self.host.run(f"""echo 'UUID={uuid} {at} xfs noatime,nofail 0 2' >>/etc/fstab
            mkdir {at}; mount {self.device} {at}""")
        return at

    def mount_points(self):
        mounts = self.host.run("findmnt --raw --noheadings --output TARGET,SOURCE")
        return re.findall(rf"(?m)^(\S+) \S+/{Path(self.device).name}(?:p\d)?$", mounts)

    def set_unreadable(self, bad):
        os.setxattr(self.file, BAD_SECTORS, " ".join(map(str, bad)).encode())

    def pull(self):
        self.host.unplug(self.device)
        self.holder.close()
        self.process.kill()
        self.process.wait()
        self.image.unlink()


class Disk:
    """The file system of one chunkserver. `listed` is its row in `ogee disk ls`."""

    def __init__(self, drive, listed):
        self.drive, self.host, self.pool = drive, drive.host, drive.pool
        self.id, self.port = listed["id"], int(listed["addr"].split(":")[1])
        self.mount_point = Path(listed["data_dir"]).parent
        self.unit = f"ogee-chunkserver@{self.mount_point.name}"

    def __str__(self):
        """As status names it."""
        return f"{self.host.name}:{self.mount_point}"

    @property
    def path(self):
        """Where the test finds the file system."""
        return self.host.path(self.mount_point)

    def first_sector(self):
        """Where the file system begins on its drive."""
        number = self.path.stat().st_dev
        start = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/start")
        return int(start.read_text()) * 512 // SECTOR if start.exists() else 0

    def corrupt(self, count, rng, unreadable):
        """Destroys random sectors of the block file. Some may hold no page any more."""
        blocks = self.path / "ogee/blocks/0000"
        extents = re.findall(r"^ *\d+:.*?: +(\d+)\.\. *(\d+):(?!.*unwritten)",
                             run(f"filefrag -s -e -b{SECTOR} {blocks}"), re.MULTILINE)
        extents = [range(int(first), int(last) + 1) for first, last in extents]
        hit = [self.first_sector() + rng.choice(it)
               for it in rng.choices(extents, list(map(len, extents)), k=count)]
        if unreadable:
            self.drive.set_unreadable(hit)
        with self.drive.image.open("r+b") as image, blocks.open() as cached:
            for sector in hit:
                os.pwrite(image.fileno(), rng.randbytes(SECTOR), sector * SECTOR)
            os.posix_fadvise(cached.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


if __name__ == "__main__":
    fusepy.FUSE(DriveFile(sys.argv[1]), sys.argv[2], foreground=True, nothreads=True,
                direct_io=True, big_writes=True, allow_other=True)
