"""Runs arm64 programs with the QEMU of the toolchain's chroot.

qemu-user runs a single process on the host's kernel, so it can join a cluster of native daemons.
It has neither io_uring nor seccomp, and its pages have 4 KiB. qemu-system is slower, but boots a
real arm64 kernel, for which we choose 16 KiB pages as on a Raspberry Pi 5.
"""

import shlex
from pathlib import Path

from harness import ROOT, linux
from harness.commands import run

from .toolchain import CHROOT, OGEE, WORK

# ext4 has large folios since Linux 6.16.
KERNEL = "trixie-backports"
# The programs and libraries that the unit tests need.
PACKAGES = "libssl3t64 libstdc++6 qemu-utils fdisk xfsprogs tar gzip bzip2 xz-utils zstd".split()
SHARED = {"work": WORK, "checkout": ROOT}
MACHINE = linux.Machine(
    "arm64", "arm64-16k", "console=ttyAMA0",
    "./qemu-system-aarch64 -M virt -accel tcg -cpu cortex-a76 -m 4096 " + " ".join(
        f"-virtfs local,path={path},mount_tag={tag},security_model=none,readonly=on"
        for tag, path in SHARED.items()))


def wrapper(name, *command):
    """Writes a script that runs `command` into the current folder, and returns its path."""
    script = Path(name).absolute()
    script.write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    script.chmod(0o755)
    return script


def emulated_ogee():
    """The path of a program that behaves like `ogee` on arm64."""
    # QEMU looks for every path below this folder first, so it must hold only the libraries.
    run(f"""mkdir -p sysroot/lib; cd sysroot/lib
        ln -sf {CHROOT}/usr/lib/aarch64-linux-gnu{{,/ld-linux-aarch64.so.1}} .""")
    # This CPU has only Armv8.0, so an instruction that needs a later one kills the program.
    return wrapper("ogee-arm64", CHROOT / "usr/bin/qemu-aarch64", "-cpu", "cortex-a72",
                   "-L", Path("sysroot").absolute(), OGEE)


def qemu_system():
    """Creates qemu-system-aarch64 in the current folder. It uses the chroot's libraries."""
    libraries = CHROOT / "usr/lib/x86_64-linux-gnu"
    return wrapper("qemu-system-aarch64", libraries / "ld-linux-x86-64.so.2", "--library-path",
                   libraries, CHROOT / "usr/bin/qemu-system-aarch64")


def download_machine(_config=None):
    """Returns the image of the machine's root file system."""
    linux.kernel(KERNEL, MACHINE)
    linux.system(machine=MACHINE)
    return linux.system(*PACKAGES, machine=MACHINE)


def boot():
    """Returns a `Linux` that sees the checkout and the compiled programs under their own paths."""
    qemu_system()
    machine = linux.Linux(KERNEL, root=download_machine(), cpus=2, machine=MACHINE)
    machine.run("modprobe --all 9p 9pnet_virtio; mkdir -p /var/tmp")
    for tag, path in SHARED.items():
        machine.run(f"mkdir -p {path}; mount -t 9p -o ro,cache=loose,msize=512000 {tag} {path}")
    return machine
