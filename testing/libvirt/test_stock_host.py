"""Ogee on a stock hypervisor, with its own kernel, AppArmor and KVM.

The hypervisor is an emulated guest with nested virtualization, and is its own storage host. One
variant is Debian 13 as released. The other adds the kernel and the AppArmor of Debian unstable,
which also mediate connections to sockets in the file system.
"""

import re
from pathlib import Path

import pytest

from harness import ROOT
from harness.cli import binary
from harness.commands import capture, run
from harness.daemons import Daemon
from harness.waiting import say, wait_for
from libvirt import images
from libvirt.hosts import install_program
from libvirt.test_cases import VIRT_INSTALL

RULE = "/etc/apparmor.d/abstractions/libvirt-qemu.d/ogee"
INSTALL = ("DEBIAN_FRONTEND=noninteractive apt-get -qy -o APT::Sandbox::User= "
           "-o Dpkg::Options::=--force-unsafe-io install --no-install-recommends")
PACKAGES = "linux-image-cloud-amd64 apparmor"
UNSTABLE = """sed -n 's/ trixie / unstable /p' /etc/apt/sources.list | head -1 \
    >/etc/apt/sources.list.d/unstable.list"""


def system(variant):
    """The rig's host system with a kernel, udev and AppArmor, as a layer on top of it."""
    folder, new = images.CACHE / f"stock-{variant}", images.CACHE / "stock.new"
    if not folder.exists():
        run(f"rm -rf {new}; mkdir -p {new}")
        images.in_copy_of(images.host_system(), new, f"""mount -t proc proc /proc; apt-get update
            {INSTALL} udev kmod initramfs-tools e2fsprogs zstd
            {UNSTABLE + "; apt-get update" if variant == "unstable" else ""}
            {INSTALL} {"-t unstable" if variant == "unstable" else ""} {PACKAGES}
            apt-get clean; mkdir tree; tar -C /mnt/root --one-file-system -c . | tar -C tree -x""")
        (new / "tree").rename(folder)
    return folder


class StockHost:
    def __init__(self, variant):
        root, extra = system(variant), Path("extra").absolute()
        run(f"mkdir -p {extra}/root/.ssh {extra}/share; ssh-keygen -q -t ed25519 -N '' -f key")
        install_program(binary(), extra)
        images.verifying_guest(extra / "share")
        run(["make", "-C", ROOT, "install-units", f"DESTDIR={extra}", "PREFIX=/usr"])
        (extra / "etc/systemd/network").mkdir(parents=True)
        (extra / "etc/systemd/network/lan.network").write_text(
            "[Match]\nName=e*\n[Network]\nAddress=10.0.0.1/24\n")
        run(f"""cp key.pub {extra}/root/.ssh/authorized_keys; echo node1 >{extra}/etc/hostname
            printf '127.0.0.1 localhost\n10.0.0.1 node1\n' >{extra}/etc/hosts
            mkdir -p {extra}/etc/systemd/system/multi-user.target.wants merged
            ln -s /usr/lib/systemd/system/systemd-networkd.service \
                {extra}/etc/systemd/system/multi-user.target.wants
            mount -t overlay overlay -o lowerdir={extra}:{root} merged
            mke2fs -q -t ext4 -d merged disk.img 20G""")
        # Debian 12's QEMU cannot emulate a CPU on which KVM runs, so this is Debian 13's.
        base = images.host_system()
        lib = base / "usr/lib/x86_64-linux-gnu"
        [kernel], [initrd] = root.glob("boot/vmlinuz-*"), root.glob("boot/initrd.img-*")
        self.qemu = Daemon("hypervisor", [
            "env", f"QEMU_MODULE_DIR={lib}/qemu", lib / "ld-linux-x86-64.so.2", "--library-path", lib,
            base / "usr/bin/qemu-system-x86_64", "-L", base / "usr/share/qemu",
            "-L", base / "usr/share/seabios", "-L", base / "usr/lib/ipxe/qemu",
            *"-accel tcg -cpu max -m 4096 -display none -serial stdio -monitor none".split(),
            "-kernel", kernel, "-initrd", initrd,
            "-append", "root=/dev/vda rw console=ttyS0 quiet mitigations=off",
            "-nic", "user,model=virtio-net-pci,restrict=on,net=10.0.0.0/24,"
                    "hostfwd=tcp:127.0.0.1:22-10.0.0.1:22",
            "-drive", "file=disk.img,format=raw,if=virtio,cache=unsafe"])

    def attempt(self, line):
        options = ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=error",
                   "ConnectTimeout=30"]
        self.qemu.check_running()
        return capture(["ssh", "-i", "key", *(f"-o{it}" for it in options), "root@127.0.0.1",
                        f"set -e; {line}"], timeout=900)

    def run(self, line):
        say(line)
        done = self.attempt(line)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def guest_writes(self):
        def written():
            log = self.attempt("tail -5 /var/log/libvirt/qemu/web1.log").stdout
            return re.findall(r"written=(\d+) wrong=0 errors=0", log)[-1:]

        first = wait_for("the guest's first write", written, pause=5, timeout=600)
        wait_for("more writes", lambda: written() not in ([], first), pause=5, timeout=300)


def download(_config):
    images.kernel()
    for variant in "trixie", "unstable":
        system(variant)


@pytest.mark.rig(suites="stock-host", isolation="test", downloads=[download])
@pytest.mark.parametrize("variant", ["trixie", "unstable"])
def test_a_confined_guest_needs_no_hand_work(variant):
    host = StockHost(variant)
    with host.qemu:
        wait_for("the boot", lambda: host.attempt("true").returncode == 0, pause=5, timeout=600)
        say(host.run("uname -r; apparmor_parser --version | head -1"))
        # A test build finds RocksDB through $ORIGIN, which the loader ignores in a confined hook.
        host.run("echo /usr/bin/ogee-libs >/etc/ld.so.conf.d/zz-ogee.conf; ldconfig")
        host.run(f"""sh -s configure <<'END'\n{(ROOT / "packaging/debian/postinst").read_text()}END
            ogee setup 10.0.0.1 --one-host --start; ogee pool create default
            systemctl enable --now ogee-host
            ogee volume create blank --size 32M; ogee snapshot create blank@v1""")
        options = VIRT_INSTALL.replace("--virt-type qemu", "--virt-type kvm")
        host.run(f"ogee vm create web1 --image blank@v1 -- {options} --memory 96 --boot "
                 f"kernel=/share/vmlinux,initrd=/share/initrd,"
                 f"kernel_args='\"{images.kernel_options()}\"'")
        host.guest_writes()
        assert "(enforce)" in host.run("cat /proc/$(cat /run/libvirt/qemu/web1.pid)/attr/current")
        host.run("systemctl restart ogee-host")
        host.guest_writes()
        if variant == "unstable":
            # The control: this guest does need the rule, and gets it back without a restart.
            host.run(f"mv {RULE} /root; /usr/lib/ogee/apparmor; systemctl restart ogee-host")
            wait_for("the explanation", pause=5, poll=lambda:
                     "AppArmor" in host.attempt("ogee volume attached").stdout)
            host.run(f"mv /root/ogee {RULE}; /usr/lib/ogee/apparmor")
            host.guest_writes()
