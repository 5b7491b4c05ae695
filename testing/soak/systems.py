"""The Debian systems of the soak test: one for its hosts, and a disk image for its guests.

Both are made once, and kept for later runs.
"""

import shutil
import subprocess
from pathlib import Path

RELEASE = "bookworm"


def sh(script):
    """Runs a script, and returns its output. Raises with that output if it fails."""
    done = subprocess.run(["bash", "-ec", script], stdin=subprocess.DEVNULL, capture_output=True,
                          text=True)
    assert done.returncode == 0, f"{script}\n{done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout


def overlay(name, *lowers):
    """Mounts a layer over `lowers`, the topmost first. Returns the mount point."""
    root = Path(f"{name}.root")
    sh(f"""mkdir -p {name} {name}.work {root}
        mount -t overlay overlay {root} \
            -o lowerdir={':'.join(map(str, lowers))},upperdir={name},workdir={name}.work""")
    return root


def install(root, packages):
    """Installs packages into a system, and starts none of their services."""
    sh(f"""cd {root}; mount -t proc proc proc; trap 'umount proc; rm usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\\nexit 101\\n' >usr/sbin/policy-rc.d; chmod +x usr/sbin/policy-rc.d
        export DEBIAN_FRONTEND=noninteractive LC_ALL=C; chroot . apt-get update
        chroot . apt-get -y -o Dpkg::Options::=--force-unsafe-io --no-install-recommends \
            install {packages}""")


def prepare(cache, run, package):
    """Makes `base` and `guest.*` in `cache`, and in `run` the layer `package` and `guest.raw`."""
    base = cache / "base"
    if not base.exists():
        sh(f"""rm -rf {base}.new
            debootstrap --variant=minbase --include=systemd-sysv,dbus,iproute2 {RELEASE} {base}.new
            mv {base}.new {base}""")
    if not (cache / "guest.raw").exists():
        root = overlay(run / "guest", base)
        install(root, "postgresql linux-image-cloud-amd64 tiny-initramfs")
        sh(f"""cd {root}
            chroot . sh -c 'mktirfs -o /initrd -m no -M no \
                --include-modules=virtio_pci,virtio_blk $(ls /lib/modules)'
            mv boot/vmlinuz-* {cache}/guest.kernel; mv initrd {cache}/guest.initrd
            rm -rf boot lib/modules var/cache var/lib/apt var/lib/postgresql/*
            rm -rf usr/share/{{doc,locale,man,i18n}} usr/lib/*/lib{{LLVM,z3}}*
            mount -t proc proc proc
            chroot . su postgres -c '/usr/lib/postgresql/*/bin/initdb -k -N --no-locale ~/soak'
            umount proc
            mke2fs -q -t ext4 -d . {run}/guest.raw 1G; mv {run}/guest.raw {cache}""")
    sh(f"""cp {cache}/guest.raw {run}; cd {Path(__file__).parent}
        debugfs -w -R 'write guest-init guest-init' {run}/guest.raw""")
    root = overlay(run / "package", base)
    shutil.copy(package, root / "root/ogee.deb")
    install(root, "/root/ogee.deb")
    sh(f"chroot {root} systemctl enable systemd-networkd")
