"""An emulated machine with one of Debian's kernels and nvme-cli, and without Ogee's software.

The packages are only unpacked, into ~/.cache/ogee-vm/linux. Delete that folder to get newer ones.
"""

import fcntl
import hashlib
import lzma
import os
import re
import shutil
import socket
import subprocess
import tempfile
import uuid
from dataclasses import dataclass
from pathlib import Path

from . import TIMEOUT_SECONDS, Failure
from .commands import run, transcript
from .daemons import Daemon
from .debian import MIRROR
from .waiting import feed_watchdog, wait_for

CACHE = Path(os.environ.get("OGEE_CACHE", Path.home() / ".cache/ogee-vm"), "linux")
# The suites whose kernels we test. At the last run they had Linux 6.1, 6.12 and 7.3.
KERNELS = ("bookworm", "trixie", "trixie-backports")
TOOLS = "bash busybox-static coreutils diffutils e2fsprogs grep kmod mount nvme-cli util-linux"
BOOT_MODULES = "virtio_pci virtio_blk virtio_net virtio_console ext4"
# vm-tests/scripts/mkimage.sh explains these, and those of PC.
KERNEL_OPTIONS = "quiet panic=-1 nokaslr mitigations=off cryptomgr.notests"
# Where a guest without `lan_ip` finds this machine's loopback.
LOOPBACK = "192.0.2.2"

# The shell reads commands, and answers with the exit code and the output. NUL ends a message.
INIT = """#!/busybox sh
set -e
/busybox mkdir -p /bin /new; /busybox --install -s /bin; mount -t devtmpfs none /dev
for module in /*.ko; do insmod $module; done
mount -t ext4 /dev/vda /new; cd /new; mkdir -p usr/lib/modules etc/nvme mnt
mount -t ext4 /dev/vdb usr/lib/modules; cp /verify usr/bin
mount -t proc none proc; mount -t sysfs none sys; mount -t tmpfs none run; mount --move /dev dev
ln -s /proc/self/fd dev/fd; mkdir dev/shm
echo {host_id} >etc/nvme/hostid; echo {nqn} >etc/nvme/hostnqn; hostname {name}
ip link set lo up; ip link set eth0 up; {network}
exec switch_root /new /bin/bash -c '
    export PATH=/usr/sbin:/usr/bin HOME=/root
    until [ -e /dev/vport*p1 ]; do sleep 0.1; done
    exec 3<>/dev/vport*p1; printf "0 \\0" >&3
    while IFS= read -r -d "" command <&3; do
        output=/run/output$((++n))
        (set -eo pipefail; eval "$command") </dev/null >$output 2>&1 3>&-
        printf "%s %s\\0" $? "$(<$output)" >&3
    done'
"""


@dataclass(frozen=True)
class Machine:
    """A kind of emulated machine."""

    # Debian's name for it, and the end of the name of the kernel's package.
    architecture: str
    kernel_flavour: str
    kernel_options: str
    # The start of QEMU's command line.
    qemu: str


# One thread for all CPUs: see vm-tests/src/qemu.rs.
PC = Machine("amd64", "cloud-amd64",
             "console=ttyS0 nohz=off highres=off tsc=reliable no_timer_check",
             "qemu-system-x86_64 -accel tcg,thread=single -cpu Nehalem,+rdrand -m 1024")


def cached(name, make):
    """Returns a folder of the cache. If it is missing, make(folder, scratch_folder) fills it."""
    CACHE.mkdir(parents=True, exist_ok=True)
    folder = CACHE / name
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            print(f"making {folder}", flush=True)
            with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
                new = Path(scratch, "new")
                new.mkdir()
                make(new, Path(scratch))
                new.rename(folder)
    return folder


class Apt:
    """apt for one suite, with its own state in `folder`. It takes nothing as installed."""

    def __init__(self, folder, suite, architecture="amd64"):
        self.archives = folder / "archives"
        keys = "/usr/share/keyrings/debian-archive-keyring.gpg"
        run(f"""cd {folder}; mkdir -p {{lists,archives}}/partial; touch status
            echo 'deb [arch={architecture} signed-by={keys}] {MIRROR} {suite} main' >sources""")
        settings = f"""Dir::Etc::sourcelist={folder}/sources Dir::Etc::sourceparts=-
            Dir::State::lists={folder}/lists Dir::State::status={folder}/status Dir::Cache={folder}
            Acquire::Languages=none Acquire::Retries=3 APT::Sandbox::User=root
            APT::Architecture={architecture} APT::Architectures={architecture}"""
        self.options = " ".join(f"-o {setting}" for setting in settings.split())
        self.run("apt-get --error-on=any update")

    def run(self, line):
        return run(f"cd {self.archives}; LC_ALL=C {line} {self.options}", timeout=None)

    def unpack(self, root):
        """Unpacks what was downloaded."""
        run(f"""set -o pipefail; mkdir -p {root}; cd {root}
            mkdir -p dev proc run sys tmp usr/{{bin,sbin,lib,lib64}}; ln -s usr/* .
            for package in {self.archives}/*.deb; do
                dpkg-deb --fsys-tarfile $package |
                    tar x --keep-directory-symlink --exclude=./usr/share/{{doc,man,locale}}
            done""", timeout=None)


def verifier():
    """The path of the verifying writer for guests. Every `Linux` has it as `verify`."""
    source = Path(__file__).with_name("verify.c")

    def make(new, _):
        run(["gcc", "-O2", "-Wall", "-static", "-s", "-pthread", "-o", new / "verify", source])

    return cached(f"verify-{hashlib.sha256(source.read_bytes()).hexdigest()[:12]}", make) / "verify"


def make_image(folder, file):
    """Copies a folder into a sparse ext4 image."""
    run(f"mke2fs -q -t ext4 -O ^has_journal,^metadata_csum -d {folder} {file} 4G", timeout=None)


def kernel(suite, machine=PC):
    """The folder with `vmlinuz`, `modules.img`, and the modules for booting in their order."""
    flavour = machine.kernel_flavour

    def make(new, scratch):
        apt, root = Apt(scratch, suite, machine.architecture), scratch / "root"
        needed = apt.run(f"apt-cache depends --recurse --important linux-image-{flavour}")
        packages = re.findall(rf"^linux-\w+-\d\S+-{flavour}$", needed, re.MULTILINE)
        apt.run(f"apt-get download {' '.join(packages)}")
        apt.unpack(root)
        [version] = os.listdir(root / "lib/modules")
        steps = run(f"""depmod -b {root} {version}
            modprobe -d {root} -S {version} --show-depends --all {BOOT_MODULES}""", timeout=None)
        for number, file in enumerate(dict.fromkeys(re.findall(r"insmod (\S+)", steps))):
            with (lzma.open if file.endswith(".xz") else open)(file, "rb") as module:
                (new / f"{number:02}.ko").write_bytes(module.read())
        shutil.copy(next(root.rglob("vmlinuz*")), new / "vmlinuz")
        make_image(root / "lib/modules", new / "modules.img")

    return cached(f"kernel-{suite}-{flavour}", make)


def system(*packages, machine=PC):
    """The image of a root file system with TOOLS and more packages of Debian 13."""
    wanted = " ".join([TOOLS, *packages])

    def make(new, scratch):
        apt, root = Apt(scratch, "trixie", machine.architecture), scratch / "root"
        apt.run(f"apt-get install --yes --download-only --no-install-recommends {wanted}")
        apt.unpack(root)
        run(f"ln -sf bash {root}/bin/sh; cp {root}/bin/busybox {new}")
        make_image(root, new / "root.img")

    digest = hashlib.sha256(wanted.encode()).hexdigest()[:12]
    return cached(f"system-{machine.architecture}-{digest}", make) / "root.img"


class Linux:
    """A booted guest. Its console is `name`.log here. The end of a `with` block kills it.

    `root` is an image with bash and kmod; the guest's changes are not kept. With `lan_ip`, the
    guest is on the bridge of `make_lan`. Otherwise QEMU makes its connections for it.
    """

    def __init__(self, suite="trixie", name="linux", root=None, lan_ip=None, cpus=1, machine=PC):
        self.name, self.ip, self.host_id = name, lan_ip, uuid.uuid4()
        self.nqn = f"nqn.2014-08.org.nvmexpress:uuid:{self.host_id}"
        files, plain = kernel(suite, machine), system(machine=machine)
        if lan_ip:
            run(f"""ip link show {name} || ip tuntap add {name} mode tap
                ip link set {name} up master lan""")
            netdev = f"tap,ifname={name},script=no,downscript=no"
            network = f"ip address add {lan_ip}/24 dev eth0"
        else:
            netdev = "user,net=192.0.2.0/24,ipv6=off"
            network = f"ip address add 192.0.2.15/24 dev eth0; ip route add default via {LOOPBACK}"
        mac = f"02:00:{socket.inet_aton(lan_ip or LOOPBACK).hex(':')}"
        with tempfile.TemporaryDirectory() as scratch:
            run(f"""mkdir {scratch}/boot; cd {scratch}/boot; cat >init; chmod +x init
                cp {files}/*.ko {plain.with_name("busybox")} {verifier()} .
                ls | cpio -o -H newc >../initrd""", INIT.format(network=network, **vars(self)))
            command = f"""setpriv --pdeathsig KILL {machine.qemu} -nodefaults -display none
                -no-reboot -smp {cpus}
                -kernel {files}/vmlinuz -initrd {scratch}/initrd -serial stdio -snapshot
                -drive file={root or plain},format=raw,if=virtio
                -drive file={files}/modules.img,format=raw,if=virtio
                -netdev {netdev},id=net -device virtio-net-pci,netdev=net,mac={mac},romfile=
                -chardev socket,id=shell,path={scratch}/shell,server=on
                -device virtio-serial -device virtserialport,chardev=shell -append""".split()
            self.qemu = Daemon(name, [*command, f"{machine.kernel_options} {KERNEL_OPTIONS}"])
            self.shell = socket.socket(socket.AF_UNIX)

            def connected():
                self.qemu.check_running()
                return self.shell.connect_ex(f"{scratch}/shell") == 0

            wait_for("QEMU", connected)
            self.answer("the boot", TIMEOUT_SECONDS)
        self.release = self.run("modprobe nvme-tcp; uname -r")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.qemu.__exit__()
        self.shell.close()

    def answer(self, script, timeout):
        self.shell.settimeout(timeout)
        message = b""
        while not message.endswith(b"\0"):
            try:
                more = self.shell.recv(65536)
            except TimeoutError:
                raise self.qemu.failure(f"did not finish {script} in {timeout} s") from None
            if not more:
                raise self.qemu.failure(f"ended during {script}")
            message += more
        code, _, output = message[:-1].decode(errors="replace").partition(" ")
        transcript.info("%s", output)
        return subprocess.CompletedProcess(script, int(code), output.strip())

    def attempt(self, script, timeout=TIMEOUT_SECONDS):
        """Runs a script for bash, up to its first error. `stdout` has both streams."""
        feed_watchdog()
        transcript.info("%s# %s", self.name, script)
        self.shell.sendall(script.encode() + b"\0")
        return self.answer(script, timeout)

    def run(self, script, timeout=TIMEOUT_SECONDS):
        """Returns the stripped output of a script that must succeed."""
        done = self.attempt(script, timeout)
        if done.returncode != 0:
            raise Failure(f"{self.name}# {script}\nexit code {done.returncode}: {done.stdout}")
        return done.stdout

    def put(self, path, text):
        """Writes a small text file."""
        self.run(f"cat >{path} <<'END-OF-FILE'\n{text}\nEND-OF-FILE")
