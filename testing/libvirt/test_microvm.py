"""Boots Firecracker or Cloud Hypervisor from a clone, twice. HYPERVISOR names the program.

The root file system is on one clone, and its verify.c writes to a second volume. The first guest
lives through an upgrade of the daemon, and is killed. The second must find what the first wrote.

Both hypervisors need KVM. Without it, they and their daemons run inside an emulated guest, whose
CPU has AMD's virtualization.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from harness import cli, cluster
from harness.commands import capture, run
from harness.daemons import Daemon
from harness.linux import verifier
from harness.namespaces import add_host
from harness.waiting import say, wait_for
from libvirt import images
from libvirt.vms import Console

VOLUMES = ["root", "data"]
GUEST_INIT = """#!/busybox sh
/busybox mount -t devtmpfs dev /dev
for module in /*.ko; do /busybox insmod $module; done
/busybox mount -t ext4 /dev/vda /root
SKIP_VDA=1 exec /busybox switch_root /root /verify
"""
EMULATED_HOST_INIT = """#!/bin/sh
mount -t devtmpfs dev /dev; mount -t proc proc /proc; mount -t sysfs sys /sys
depmod; modprobe kvm-amd; modprobe virtio_net
ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0; ip route add default via 10.0.2.2
stty -echo; echo the host is up
while read -r line; do eval "$line"; done
"""


def write_script(path, text):
    Path(path).write_text(text)
    Path(path).chmod(0o755)


def make_cluster():
    for number in (1, 2, 3):
        add_host(number)
        run(f"ip link set node{number} master lan")
    cluster.listed([cluster.Host(number, mds_nodes=1).start() for number in (1, 2, 3)])
    run("mkdir -p image/dev")
    run(["cp", verifier(), "image/verify"])
    run("mke2fs -q -t ext4 -d image image.raw 16M")
    for line in ("pool create default", "image import image.raw image", "snapshot create image@v1",
                 "volume clone image@v1 root", "volume create data --size 32M"):
        cli.text(line)


def make_host_tree(hypervisor):
    """Fills the folder `host` with all that the hypervisor and the daemons need."""
    busybox, kernel = images.host_system() / "usr/bin/busybox", images.kernel()
    run("mkdir -p host/{bin,dev,etc,lib,proc,sys,run} initrd/{dev,root}")
    write_script("initrd/init", GUEST_INIT)
    write_script("host/init", EMULATED_HOST_INIT)
    for program in (hypervisor, cli.binary()):
        for library in re.findall(r"(/\S+) \(0x", capture(["ldd", program]).stdout):
            run(["cp", "--parents", library, "host"])
    run(["cp", hypervisor, "host/bin/hypervisor"])
    run(["strip", "-o", "host/bin/ogee", cli.binary()])
    run(f"""cp {busybox} {kernel}/*.ko initrd; (cd initrd; find . | cpio -o -H newc) >host/initrd
        cp {busybox} host/bin; chroot host /bin/busybox --install -s /bin
        cp {kernel}/vmlinux host; cp -r $OGEE_TLS_DIR host/tls; printf %032d 1 >host/etc/machine-id
        to=$PWD/host; cd {kernel}/usr
        modules=$(find lib | grep -E '/(kvm|kvm-amd|ccp|irqbypass|virtio_net|.*failover).ko')
        cp --parents $modules $to""")


def start_host(emulated):
    """Returns a shell in the tree `host`, which reads lines from its standard input."""
    command = "chroot host /bin/sh -c 'echo the host is up; exec /bin/sh'"
    if emulated:
        run("(cd host; find . | cpio -o -H newc) >host.cpio")
        command = f"""qemu-system-x86_64 -accel tcg -cpu max -m 2G -nodefaults -display none \
            -serial stdio -nic user,model=virtio -no-reboot -kernel host/vmlinux -initrd host.cpio \
            -append '{images.kernel_options()} panic=-1'"""
    else:
        run("for folder in dev proc sys; do mount --rbind /$folder host/$folder; done")
    return Daemon("host", command, stdin=subprocess.PIPE)


def hypervisor_line(version):
    options = images.kernel_options()
    if "firecracker" in version.lower():
        Path("host/vm.json").write_text(json.dumps({
            "boot-source": {"kernel_image_path": "/vmlinux", "initrd_path": "/initrd",
                            "boot_args": f"{options} pci=off i8042.noaux"},
            "machine-config": {"vcpu_count": 1, "mem_size_mib": 128},
            "drives": [{"drive_id": name, "is_root_device": False, "socket": f"/run/{name}.sock"}
                       for name in VOLUMES]}))
        return "hypervisor --no-api --config-file /vm.json"
    disks = " ".join(f"vhost_user=on,socket=/run/{name}.sock" for name in VOLUMES)
    return (f"hypervisor --kernel /vmlinux --initramfs /initrd --cmdline '{options}' --cpus boot=1 "
            f"--memory size=128M,shared=on --serial tty --console off --disk {disks}")


def boot_twice(host, hypervisor):
    console = Console(host.log)
    # Firecracker makes its output non-blocking, so it must not share the open file.
    boot = f"{hypervisor} </dev/null >>/proc/self/fd/1 & guest=$!"

    def type_line(line):
        os.write(host.stdin.fileno(), f"{line}\n".encode())

    def serve(name, options=""):
        ready = host.said().count(f"ready: {name}")
        type_line(f"ogee daemon vhost-blk {name} --socket /run/{name}.sock {options} &")
        wait_for(f"the daemon of {name}", lambda: host.said().count(f"ready: {name}") > ready)

    def after_writes(count):
        """The guest's last report."""
        console.new_reports()
        reports = []
        wait_for("the guest's IO",
                 lambda: reports.extend(console.new_reports()) or len(reports) >= count)
        assert not reports[-1].wrong and not reports[-1].errors, reports[-1]
        return reports[-1]

    host.wait_to_say("the host is up")
    type_line(f"export PATH=/bin OGEE_MDS={cluster.mds()} OGEE_TLS_DIR=/tls")
    for name in VOLUMES:
        serve(name)
    type_line(boot)
    after_writes(20)
    say("it has booted from the clone, and reads what it writes")
    serve("data", "--upgrade")
    first = after_writes(20)
    say("it has lived through an upgrade of the daemon")
    type_line("kill -9 $guest; wait $guest; echo the guest is gone")
    host.wait_to_say("the guest is gone")
    first = [first, *console.new_reports()][-1]
    type_line(boot)
    second = after_writes(2)
    assert second.found_boot == first.boot and second.found >= first.written, (first, second)
    say("a second guest has found the last write of the first")


@pytest.mark.rig(suites="microvm", isolation="test")
def test_a_second_guest_finds_what_the_first_wrote():
    program = os.environ["HYPERVISOR"]
    version = run([program, "--version"]).partition("\n")[0]
    is_known = re.match("firecracker|cloud-hypervisor", version.lower())
    assert is_known, f"{program} is neither Firecracker nor Cloud Hypervisor"
    # Some clouds offer a /dev/kvm without the CPU's help, which cannot run an ordinary kernel.
    has_kvm = (Path("/dev/kvm").exists()
               and re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text()))
    say(f"{version}, {'with KVM' if has_kvm else 'inside an emulated guest'}")
    make_cluster()
    make_host_tree(program)
    hypervisor = hypervisor_line(version)
    with start_host(emulated=not has_kvm) as host:
        boot_twice(host, hypervisor)
