"""Rows in which other programs use an Ogee volume: NBD clients and libblkio.

Each gets an empty volume, writes an image into it, and reads it back. At the end the volume must
hold the image.
"""

import random
import shutil
from pathlib import Path

from compat import volumes
from compat.chroots import INSIDE
from harness import Failure, cli

SIZE = 64 * 2**20
IMAGE = f"{INSIDE}/image"
BACK = f"{INSIDE}/back"
# A kernel for libguestfs' own small machine.
APPLIANCE = ["libguestfs-tools", "linux-image-cloud-amd64", "qemu-system-x86", "e2fsprogs"]
IMAGEIO = ["python3-pip", "python3-dev", "gcc"]
IMAGEIO_VERSION = "2.5.1"


class NotRun(Exception):
    """This machine lacks something that the row needs; the text says what."""


def make_image(path):
    """Data, holes and zeros, the same each time."""
    numbers = random.Random(6)
    with path.open("wb") as file:
        file.truncate(SIZE)
        for at in (0, 7 * 2**20 + 512, 40 * 2**20):
            file.seek(at)
            file.write(numbers.randbytes(3 * 2**20))
        file.seek(50 * 2**20)
        file.write(bytes(2**20))


def compare(chroot, one=IMAGE, other=BACK):
    """Both files must be the same."""
    chroot.run(["cmp", one, other])
    (chroot.run_dir / Path(other).name).unlink()


def libnbd(chroot, uri):
    """nbdcopy in both directions, nbdinfo."""
    chroot.run(["nbdcopy", IMAGE, uri])
    chroot.run(["nbdinfo", "--map", uri])
    size = chroot.run(["nbdinfo", "--size", uri]).stdout.strip()
    if size != str(SIZE):
        raise Failure(f"nbdinfo says that the volume has {size} bytes and not {SIZE}")
    chroot.run(["nbdcopy", uri, BACK])
    compare(chroot)


def nbdkit(chroot, uri):
    """nbdkit's plugin `nbd`, which passes a server on, and nbdcopy behind it."""
    for command in (f'nbdcopy {IMAGE} "$uri"', f'nbdcopy "$uri" {BACK}'):
        chroot.run(["nbdkit", "-U", "-", "nbd", f"uri={uri}", "--run", command])
    compare(chroot)


def qemu_img(chroot, uri):
    """qemu-img in both directions, and ranges that are no multiple of a sector."""
    chroot.run(["qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", IMAGE, uri])
    odd = ["write -P 7 33333333 1001", "read -P 7 33333333 1001", "write -P 0 33333333 1001"]
    odd += ["discard 52M 1M", "write -z 53M 1M", "flush"]
    done = chroot.run(["qemu-io", "-f", "raw", *(x for c in odd for x in ("-c", c)), uri])
    if "fail" in done.stdout.lower():
        raise Failure(f"qemu-io: {done.stdout[-400:]}")
    chroot.run(["qemu-img", "compare", "-f", "raw", "-F", "raw", IMAGE, uri])


def nbd_client(chroot, uri):
    """The kernel's client; without the kernel's module only the list of exports."""
    export, path = uri.removeprefix("nbd+unix:///").split("?socket=")
    # It ends with an error whatever the server answers.
    listed = chroot.run(["nbd-client", "-l", "-unix", path], check=False).stdout
    if "nbd-client" not in listed.replace("nbd-client:", ""):
        raise Failure(f"nbd-client -l: {listed[-300:]}")
    if not Path("/sys/module/nbd").is_dir():
        raise NotRun("only `nbd-client -l` was tried; the rest needs `modprobe nbd`")
    device = next(f"/dev/{x.name}" for x in sorted(Path("/sys/block").glob("nbd*"))
                  if not (x / "pid").exists())
    chroot.run(["nbd-client", "-unix", path, "-N", export, device])
    try:
        chroot.run(["dd", f"if={IMAGE}", f"of={device}", "bs=1M", "oflag=direct"])
        chroot.run(["dd", f"if={device}", f"of={BACK}", "bs=1M", "iflag=direct"])
    finally:
        chroot.run(["nbd-client", "-d", device])
    compare(chroot)


def libguestfs(chroot, uri):
    """guestfish makes a file system on the volume; a second one reads the file in it."""
    disk = ["env", "LIBGUESTFS_BACKEND=direct", "LIBGUESTFS_BACKEND_SETTINGS=force_tcg",
            "guestfish", "--format=raw", "-a", uri, "run"]
    chroot.run([*disk, ":", "part-disk", "/dev/sda", "mbr", ":", "mkfs", "ext4", "/dev/sda1",
                ":", "mount", "/dev/sda1", "/", ":", "write", "/file", "kept"], 400)
    said = chroot.run([*disk, ":", "mount-ro", "/dev/sda1", "/", ":", "cat", "/file"], 400).stdout
    if "kept" not in said:
        raise Failure(f"guestfish reads {said[-300:]!r} and not what it wrote")
    # What is compared at the end.
    chroot.run(["nbdcopy", IMAGE, uri])


def imageio(chroot, uri):
    """ovirt-imageio's daemon, with ranges as its clients send them."""
    venv = "/opt/imageio"
    if not (chroot.root / venv[1:] / "bin/ovirt-imageio").exists():
        chroot.ready(["python3-venv"])
        chroot.run(["python3", "-m", "venv", venv])
        for file in ("/etc/ssl/certs/ca-certificates.crt", "/etc/pip.conf"):
            if Path(file).is_file():
                (chroot.root / file[1:]).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file, chroot.root / file[1:])
        chroot.run([f"{venv}/bin/pip", "install", "-q", f"ovirt-imageio=={IMAGEIO_VERSION}"], 600)
    shutil.copy(Path(__file__).with_name("imageio.py"), chroot.run_dir)
    said = chroot.run([f"{venv}/bin/python", f"{INSIDE}/imageio.py", uri, IMAGE], 300).stdout
    if "imageio ok" not in said:
        raise Failure(said[-500:])


def libblkio(chroot, path):
    """QEMU's tools over libblkio, a driver of vhost-user disks without a guest."""
    disk = f"driver=virtio-blk-vhost-user,path={path},cache.direct=on"
    source = f"driver=raw,file.filename={IMAGE}"
    chroot.run(["qemu-img", "convert", "-n", "--image-opts", "--target-image-opts", source, disk])
    chroot.run(["qemu-img", "compare", "--image-opts", source, disk])


# What to install, how to use it, and the package whose version is told.
CLIENTS = {
    "libnbd": ("nbdcopy, nbdinfo", ["libnbd-bin"], libnbd),
    "nbdkit": ("nbdkit's plugin `nbd`", ["nbdkit", "libnbd-bin"], nbdkit),
    "qemuimg": ("qemu-img, qemu-io over NBD", ["qemu-utils", "qemu-block-extra"], qemu_img),
    "client": ("nbd-client, Linux's driver", ["nbd-client"], nbd_client),
    "libguestfs": ("libguestfs over NBD", [*APPLIANCE, "libnbd-bin"], libguestfs),
    "imageio": ("ovirt-imageio over NBD", IMAGEIO, imageio),
    "libblkio": ("libblkio (QEMU's tools)",
                 ["qemu-utils", "qemu-block-extra", "libblkio1"], libblkio),
}


def use(row, chroot, _images):
    """Lets the program use a new volume."""
    _, packages, action = CLIENTS[row.kind]
    chroot.ready(packages)
    told = "libblkio1" if row.kind == "libblkio" else packages[0]
    row.versions = IMAGEIO_VERSION if row.kind == "imageio" else chroot.version(told)
    image = chroot.run_dir / "image"
    if not image.exists():
        make_image(image)
    cli.text(["volume", "create", row.name, "--size", SIZE])
    path = chroot.run_dir / f"{row.name}.sock"
    command = ["daemon", "vhost-blk"] if row.kind == "libblkio" else ["daemon", "nbd"]
    inside = f"{INSIDE}/{path.name}"
    address = inside if row.kind == "libblkio" else f"nbd+unix:///{row.name}?socket={inside}"
    with volumes.served(row, chroot.run_dir, cli.command([*command, row.name, "--socket", path])):
        action(chroot, address)
    if volumes.read(row.name, 0, SIZE, chroot.run_dir) != image.read_bytes():
        raise Failure("the volume does not hold what was written")
    cli.text(["volume", "rm", row.name])
