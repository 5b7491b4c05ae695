"""The hosts' system and the guests, made from Debian 13's packages and kept in a cache.

Each thing appears under its name when it is complete. Delete it to have it made again.
"""

import hashlib
import os
import re
import shutil
import struct
import tempfile
from pathlib import Path

from harness.commands import run
from harness.debian import bootstrap
from harness.linux import verifier

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("OGEE_LIBVIRT_CACHE", Path.home() / ".cache/ogee-libvirt"))
HOST_PACKAGES = """systemd-sysv dbus iproute2 procps libvirt-daemon-system libvirt-clients virtinst
    qemu-system-x86 qemu-utils seabios ovmf openssh-server busybox-static xorriso
    swtpm swtpm-tools tpm2-tools qemu-guest-agent qemu-block-extra fdisk"""
CLOUD_PACKAGES = """systemd-sysv udev kmod cloud-init e2fsprogs fdisk
    busybox-static grub-pc-bin grub-efi-amd64-bin mtools dosfstools"""


def kernel_options():
    """For a quick emulated boot. On a busy machine, the kernel could not measure its clocks."""
    megahertz = re.search(r"MHz\s*: (\d+)", Path("/proc/cpuinfo").read_text())[1]
    return (f"console=ttyS0 loglevel=2 no_timer_check tsc=reliable tsc_early_khz={megahertz}000 "
            "mitigations=off cryptomgr.notests nowatchdog edd=off "
            "initcall_blacklist=trace_eval_init,tracer_init_tracefs,jent_mod_init")


def debian(name, packages):
    if not (CACHE / name).exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        bootstrap(CACHE / name, "trixie", packages.split())
    return (CACHE / name).resolve()


def host_system():
    version = hashlib.sha256(HOST_PACKAGES.encode()).hexdigest()[:8]
    return debian(f"base-{version}", HOST_PACKAGES)


def in_copy_of(system, folder, script):
    """Runs a script in a chroot whose changes are thrown away. It has `folder` at /mnt."""
    with tempfile.TemporaryDirectory(dir=CACHE) as layer:
        run(["unshare", "--mount", "bash", "-ec", f"""cd {layer}; mkdir upper work root
            mount -t overlay overlay root -o lowerdir={system},upperdir=upper,workdir=work
            mount --bind {folder} root/mnt; mount --rbind /dev root/dev
            mkdir root/mnt/root; mount --bind root root/mnt/root
            TMPDIR=/tmp LC_ALL=C chroot root bash -ec "cd /mnt; $0" """, script], timeout=3600)


def kernel():
    """Debian's cloud kernel, unpacked. `vmlinux` saves each guest the decompression."""
    folder, new = CACHE / "kernel", CACHE / "kernel.new"
    if not folder.exists():
        run(f"rm -rf {new}; mkdir -p {new}")
        in_copy_of(host_system(), new, """apt-get update
            name=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: //p')
            apt-get -o APT::Sandbox::User= download $name; dpkg-deb -x *.deb .; rm *.deb
            for module in virtio_blk virtio_mmio; do
                busybox xzcat $(find usr -name $module.ko.xz) >$module.ko
            done""")
        # Linux's boot protocol has setup_sects and payload_offset. The payload ends with its size.
        image = next(new.glob("boot/vmlinuz*")).read_bytes()
        offset, length = struct.unpack_from("<II", image, 0x248)
        start = (image[0x1F1] + 1) * 512 + offset
        (new / "vmlinux.zst").write_bytes(image[start:start + length - 4])
        run(["zstd", "-d", "--rm", new / "vmlinux.zst"])
        new.rename(folder)
    return folder


def verifying_guest(folder):
    """Puts `vmlinux` and `initrd` into a folder."""
    with tempfile.TemporaryDirectory() as tree:
        shutil.copy(verifier(), f"{tree}/init")
        run(f"""cd {tree}; cp {kernel()}/virtio_blk.ko .; cp {kernel()}/vmlinux {folder}
            ls | cpio --quiet -o -H newc >{folder}/initrd""")


def sealing_guest():
    """The folder with `vmlinuz` and `initrd` of the guest in sealed-init.sh."""
    script = HERE / "sealed-init.sh"
    folder = CACHE / f"sealing-{hashlib.sha256(script.read_bytes()).hexdigest()[:8]}"
    if not folder.exists():
        new = CACHE / "sealing.new"
        run(f"""rm -rf {new}; mkdir -p {new}/tree/bin; cd {new}; install {script} tree/init
            cp {kernel()}/boot/vmlinuz* vmlinuz; cp {kernel()}/virtio_blk.ko tree
            xzcat $(find {kernel()}/usr -name efivarfs.ko.xz) >tree/efivarfs.ko""")
        in_copy_of(host_system(), new, r"""cp /usr/bin/busybox tree/bin
            files="/usr/bin/tpm2 /usr/bin/chattr /usr/sbin/qemu-ga
                $(ls /usr/lib/*/libtss2-tcti-device.so.0)"
            cp -L --parents $files $(ldd $files | grep -o '/lib[^ :]* ' | sort -u) tree""")
        run(f"cd {new}/tree; find . | cpio --quiet -o -H newc >../initrd; cd ..; rm -r tree")
        new.rename(folder)
    return folder


def cloud_image():
    script = HERE / "cloud-image.sh"
    image = CACHE / f"cloud-{hashlib.sha256(script.read_bytes()).hexdigest()[:8]}.raw"
    if not image.exists():
        system = debian("cloud", CLOUD_PACKAGES)
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            shutil.copy(script, folder)
            run(["cp", "-al", kernel(), folder])
            in_copy_of(system, folder, f"./cloud-image.sh '{kernel_options()}'")
            Path(folder, "cloud.raw").rename(image)
    return image
