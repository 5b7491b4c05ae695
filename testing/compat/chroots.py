"""Folders with a Debian release each, in which the rows of the suite `compat` run their programs.

They are made by mmdebstrap and kept in ~/.cache/ogee-compat. A chroot gets the packages of a row
when the row first needs them. The mounts belong to the test's mount namespace, so they
disappear when it exits.
"""

import os
import shutil
import subprocess
from pathlib import Path

from harness import Failure
from harness.commands import capture, run
from harness.debian import bootstrap

CACHE = Path(os.environ.get("OGEE_COMPAT_CACHE", Path.home() / ".cache/ogee-compat"))
SUITES = {"12": "bookworm", "13": "trixie", "sid": "sid"}
# The folder of this run, as the programs in a chroot see it.
INSIDE = "/compat"
GUEST_TOOLS = ["grub-common", "grub-pc-bin", "mtools", "dosfstools", "fdisk", "cpio", "xz-utils"]
GUESTS = ["amd64", "arm64", "ppc64el", "s390x"]


class KnownFailure(Failure):
    """A row does not work for a reason that is not ours; the text says what a user can do."""


class Chroot:
    """One Debian release."""

    def __init__(self, release, run_dir):
        self.release = release
        self.root = CACHE / release
        self.run_dir = run_dir
        self.mounted = False

    def ready(self, packages):
        """Makes the chroot if it is missing, mounts what it needs, and installs the packages."""
        if not self.root.is_dir():
            bootstrap(self.root, SUITES[self.release], architectures=["amd64"])
        if not self.mounted:
            self.mount()
        missing = [p for p in packages if self.version(p) is None]
        if not missing:
            return
        shutil.copy("/etc/resolv.conf", self.root / "etc/resolv.conf")
        install = ["apt-get", "-q", "-y", "install", "--no-install-recommends", *missing]
        for command in (["apt-get", "-q", "update"], install, ["apt-get", "clean"]):
            # Only one command can fail for lack of a package: `install`.
            done = self.run(command, 1200, check=False)
            if done.returncode != 0:
                reason = [line for line in done.stdout.splitlines() if line.startswith("E:")]
                raise Failure(f"{' '.join(command[:4])}: {' '.join(reason) or done.stdout[-300:]}")

    def mount(self):
        """Shows the run's folder, /dev, /proc and /sys in the chroot."""
        inside = self.root / INSIDE.strip("/")
        inside.mkdir(exist_ok=True)
        run(["mount", "--bind", self.run_dir, inside])
        run(["mount", "--rbind", "/dev", self.root / "dev"])
        run(["mount", "-t", "proc", "proc", self.root / "proc"])
        # libvirt reads there which processors are online.
        run(["mount", "--rbind", "/sys", self.root / "sys"])
        self.mounted = True

    def command(self, command):
        """The command as it is typed outside."""
        path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        env = ["env", "-i", path, "HOME=/root", "LC_ALL=C.UTF-8", "DEBIAN_FRONTEND=noninteractive"]
        return ["chroot", str(self.root), *env, *map(str, command)]

    def run(self, command, limit=120, check=True):
        """Runs a command to its end. Its output, with the errors, is in `stdout`."""
        done = capture(self.command(command), timeout=limit, stderr=subprocess.STDOUT)
        if check and done.returncode != 0:
            said = done.stdout.strip() or f"exit code {done.returncode}"
            raise Failure(f"{Path(str(command[0])).name}: {said[-600:]}")
        return done

    def version(self, package):
        """The upstream version of an installed package, or None."""
        status = self.root / "var/lib/dpkg/info"
        if not list(status.glob(f"{package}.list")) + list(status.glob(f"{package}:*.list")):
            return None
        query = ["dpkg-query", "-W", "-f", "${Version}\n", package]
        said = self.run(query).stdout.split()[0]
        return said.split(":")[-1].split("-")[0].split("+")[0]


def guest_images(run_dir):
    """The folder with the disks that guests boot from. They are made once."""
    here = Path(__file__).parent
    images = CACHE / "images"
    made_from = "".join((here / name).read_text() for name in ("guest-image.sh", "guest-init"))
    stamp = images / "made-from"
    if stamp.is_file() and stamp.read_text() == made_from:
        return images
    tools = CACHE / "tools"
    if not tools.is_dir():
        bootstrap(tools, "bookworm", GUEST_TOOLS, GUESTS)
    print("compat: making the guests' disks", flush=True)
    chroot = Chroot("tools", run_dir)
    chroot.mount()
    new = run_dir / "images"
    new.mkdir()
    for name in ("guest-image.sh", "guest-init"):
        shutil.copy(here / name, run_dir)
    shutil.copy("/etc/resolv.conf", tools / "etc/resolv.conf")
    chroot.run([f"{INSIDE}/guest-image.sh", f"{INSIDE}/images", *GUESTS], 1200)
    (new / "made-from").write_text(made_from)
    shutil.rmtree(images, ignore_errors=True)
    shutil.move(new, images)
    return images
