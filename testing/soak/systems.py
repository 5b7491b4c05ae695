"""The Debian systems of the soak test: one for its hosts, and a disk image for its guests.

Both are made once, and kept for later runs.
"""

import shutil
from pathlib import Path

from harness.commands import run
from harness.debian import install, overlay

RELEASE = "bookworm"


def prepare(cache, work, package):
    """Makes `base` and `guest.*` in `cache`, and in `work` the layer `package` and `guest.raw`."""
    base = cache / "base"
    if not base.exists():
        run(f"""rm -rf {base}.new
            debootstrap --variant=minbase --include=systemd-sysv,dbus,iproute2 {RELEASE} {base}.new
            mv {base}.new {base}""", timeout=None)
    if not (cache / "guest.raw").exists():
        root = overlay(work / "guest", base)
        install(root, "postgresql linux-image-cloud-amd64 tiny-initramfs")
        run(f"""cd {root}
            chroot . sh -c 'mktirfs -o /initrd -m no -M no \
                --include-modules=virtio_pci,virtio_blk $(ls /lib/modules)'
            mv boot/vmlinuz-* {cache}/guest.kernel; mv initrd {cache}/guest.initrd
            rm -rf boot lib/modules var/cache var/lib/apt var/lib/postgresql/*
            rm -rf usr/share/{{doc,locale,man,i18n}} usr/lib/*/lib{{LLVM,z3}}*
            mount -t proc proc proc
            chroot . su postgres -c '/usr/lib/postgresql/*/bin/initdb -k -N --no-locale ~/soak'
            umount proc
            mke2fs -q -t ext4 -d . {work}/guest.raw 1G; mv {work}/guest.raw {cache}""",
            timeout=None)
    run(f"""cp {cache}/guest.raw {work}; cd {Path(__file__).parent}
        debugfs -w -R 'write guest-init guest-init' {work}/guest.raw""")
    root = overlay(work / "package", base)
    shutil.copy(package, root / "root/ogee.deb")
    install(root, "/root/ogee.deb")
    run(f"chroot {root} systemctl enable systemd-networkd")
