"""Rows of the suite `compat` that boot a virtual machine from an Ogee volume.

A guest reads a marker from its disk, writes 4 MiB and reads them back (guest-init). Then the
machine, unless it is an s390x, is reset and does it again, as firmware and drivers find other rings
after a reset. At the end the volume must hold what the guest wrote.
"""

import hashlib
import json
import re
import shutil
import socket
import time
from dataclasses import dataclass, replace

from compat import volumes
from compat.chroots import INSIDE, KnownFailure
from harness import Failure, cli
from harness.daemons import Daemon

# Codes that move the cursor and set colours.
TERMINAL = re.compile(r"\x1b(\[[0-9;?]*[a-zA-Z]|c)")
MARKER = "ogee-compat-marker"
WRITTEN = (f"{MARKER}\n".encode() * (4 * 2**20 // len(MARKER)))[: 4 * 2**20]
# From the start of the second partition.
WRITTEN_AT = 16 * 65536
MEMORY_MIB = 512


@dataclass
class Machine:
    """A kind of virtual machine."""

    title: str
    architecture: str
    binary: str
    options: str
    packages: list
    device: str = "vhost-user-blk-pci,num-queues=2,disable-legacy=on,bootindex=0"
    # The kernel's command line, when QEMU loads the kernel and not the firmware.
    direct: str = ""
    # Whether a reset boots the machine again, with any disk.
    resets: bool = True
    # What the guest says when it fails for a reason that is not ours, and what a user can do.
    known_sign: str = ""
    advice: str = ""


PC = ["qemu-system-x86", "seabios"]
ARM = ["qemu-system-arm", "qemu-efi-aarch64", "ipxe-qemu"]
POWER = ["qemu-system-ppc"]
MMIO = "vhost-user-blk,num-queues=2"
OVMF = (
    " -drive if=pflash,format=raw,readonly=on,file=/usr/share/OVMF/OVMF_CODE_4M.fd"
    f" -drive if=pflash,format=raw,file={INSIDE}/vars.fd"
)
MACHINES = {
    "seabios": Machine(
        "x86 `q35`, SeaBIOS", "amd64", "qemu-system-x86_64", "-M q35,graphics=off", PC),
    "ovmf": Machine(
        "x86 `q35`, OVMF", "amd64", "qemu-system-x86_64", "-M q35" + OVMF, [*PC, "ovmf"]),
    # Without KVM its kernel finds no clock to measure the processor by.
    "microvm": Machine(
        "x86 `microvm`, qboot, virtio-mmio", "amd64", "qemu-system-x86_64",
        "-M microvm -bios qboot.rom", PC, MMIO,
        "console=ttyS0 quiet panic=-1 tsc=reliable no_timer_check tsc_early_khz=2000000"),
    "arm64": Machine(
        "arm64 `virt`, UEFI", "arm64", "qemu-system-aarch64",
        "-M virt -cpu cortex-a57 -bios /usr/share/qemu-efi-aarch64/QEMU_EFI.fd", ARM),
    "arm64mmio": Machine(
        "arm64 `virt`, virtio-mmio", "arm64", "qemu-system-aarch64",
        "-M virt -cpu cortex-a57", ARM, MMIO, "console=ttyAMA0 quiet panic=-1"),
    "pseries": Machine(
        "Power `pseries`", "ppc64el", "qemu-system-ppc64", "-M pseries -cpu power9", POWER,
        direct="console=hvc0 quiet panic=-1"),
    "slof": Machine(
        "Power `pseries`, SLOF and GRUB", "ppc64el", "qemu-system-ppc64",
        "-M pseries -cpu power9", POWER,
        known_sign="virtioblk_transfer failed",
        advice="When GRUB opens the disk, SLOF takes back DRIVER_OK, and QEMU stops every "
        "vhost-user disk permanently, also that of its own qemu-storage-daemon. Load the kernel by "
        "QEMU's `-kernel`, or serve the volume by `ogee daemon nbd` to QEMU's own virtio-blk."),
    "s390x": Machine(
        "s390x, virtio-pci", "s390x", "qemu-system-s390x", "-M s390-ccw-virtio",
        ["qemu-system-s390x"], "vhost-user-blk-pci,num-queues=2",
        "console=ttysclp0 quiet panic=-1", resets=False),
}


class Console:
    """What a guest prints, in a file."""

    def __init__(self, path, known_sign=""):
        self.path = path
        self.bad_signs = [sign for sign in ("Kernel panic", known_sign) if sign]

    def lines(self):
        """The whole lines that it printed so far."""
        if not self.path.exists():
            return []
        said = TERMINAL.sub("", self.path.read_text(errors="replace"))
        return said[: said.rfind("\n") + 1].replace("\r", "\n").splitlines()

    def expect(self, boots, end, process=None):
        """Waits until the guest has done its work that many times."""
        done = f"COMPAT wrote {hashlib.sha256(WRITTEN).hexdigest()}"
        while True:
            said = [line[line.index("COMPAT "):] for line in self.lines() if "COMPAT " in line]
            wrong = [line for line in said if line not in (done, f"COMPAT read {MARKER}")]
            wrong += [line for line in self.lines() if any(x in line for x in self.bad_signs)]
            if wrong:
                raise Failure(f"the guest says: {wrong[0]}")
            if said.count(done) >= boots:
                return
            last = dict.fromkeys(line.strip() for line in self.lines()[-6:] if line.strip())
            tail = " / ".join(last)[-400:] or "nothing"
            if process and process.poll() is not None:
                raise Failure(f"QEMU ended with {process.returncode}: {tail}")
            if time.monotonic() > end:
                raise Failure(f"boot {boots} did not finish in time. The last it said: {tail}")
            time.sleep(0.1)


class Guest(Daemon):
    """A running QEMU."""

    def __init__(self, chroot, machine, socket_name, log_stem):
        self.qmp_path = chroot.run_dir / "qmp"
        self.qmp_path.unlink(missing_ok=True)
        super().__init__(log_stem, chroot.command(command_line(chroot, machine, socket_name)))
        self.console = Console(self.log, machine.known_sign)

    def expect(self, boots, end):
        """Waits until the guest has done its work that many times."""
        self.console.expect(boots, end, self)

    def reset(self):
        """Presses the reset button."""
        with socket.socket(socket.AF_UNIX) as monitor:
            monitor.settimeout(30)
            monitor.connect(str(self.qmp_path))
            stream = monitor.makefile("rw")
            stream.readline()
            for command in ("qmp_capabilities", "system_reset"):
                stream.write(json.dumps({"execute": command}) + "\n")
                stream.flush()
                while "return" not in (answer := json.loads(stream.readline())):
                    if "error" in answer:
                        raise Failure(f"{command}: {answer['error']['desc']}")


def command_line(chroot, machine, socket_name):
    """QEMU with the volume behind the socket as its disk."""
    version = tuple(int(x) for x in chroot.version(machine.packages[0]).split(".")[:2])
    reconnect = "reconnect-ms=200" if version >= (9, 2) else "reconnect=1"
    memory = f"memory-backend-memfd,id=mem,size={MEMORY_MIB}M,share=on"
    options = machine.options.split()
    options[1] += ",memory-backend=mem"
    command = [machine.binary, *options, "-accel", "tcg,thread=single", "-smp", 2]
    command += ["-m", MEMORY_MIB, "-object", memory, "-nodefaults", "-display", "none"]
    command += ["-serial", "stdio", "-qmp", f"unix:{INSIDE}/qmp,server=on,wait=off"]
    command += ["-chardev", f"socket,id=disk,path={INSIDE}/{socket_name},{reconnect}"]
    command += ["-device", f"{machine.device},chardev=disk"]
    if machine.direct:
        kernel = f"{INSIDE}/kernels/{machine.architecture}"
        command += ["-kernel", f"{kernel}.vmlinuz", "-initrd", f"{kernel}.initrd"]
        command += ["-append", machine.direct]
    return command


def boot(row, chroot, images):
    """Boots the machine from a clone, and again after a reset if it supports that."""
    machine = MACHINES[row.kind]
    if machine.architecture == "s390x" and row.release == "12":
        machine = replace(machine, packages=["qemu-system-misc"])
    chroot.ready(machine.packages)
    row.versions = chroot.version(machine.packages[0])
    prepare(chroot, machine, images)
    clone(row.name, machine.architecture, images)
    end = time.monotonic() + row.limit
    path = chroot.run_dir / f"{row.name}.sock"
    serve = cli.command(["daemon", "vhost-blk", row.name, "--socket", path])
    with volumes.served(row, chroot.run_dir, serve) as daemon:
        with Guest(chroot, machine, path.name, chroot.run_dir / f"{row.name}-console") as guest:
            try:
                guest.expect(1, end)
                if machine.resets:
                    guest.reset()
                    guest.expect(2, end)
            except Failure as failure:
                if machine.known_sign and machine.known_sign in str(failure):
                    raise KnownFailure(machine.advice) from failure
                complaints = daemon.complaints()[-2:]
                raise Failure("; ".join([str(failure), *complaints])) from failure
    check(row.name, chroot.run_dir, images)


def clone(volume, architecture, images):
    """Makes a volume that a guest of the architecture can boot from."""
    golden = f"golden-{architecture}"
    if golden not in cli.text(["volume", "ls"]):
        cli.text(["image", "import", images / f"{architecture}.raw", golden])
        cli.text(["snapshot", "create", f"{golden}@v1"])
    cli.text(["volume", "clone", f"{golden}@v1", volume])


def check(volume, run_dir, images):
    """The volume must hold what the guest wrote; then it is removed."""
    start = int((images / "data-offset").read_text()) + WRITTEN_AT
    if volumes.read(volume, start, len(WRITTEN), run_dir) != WRITTEN:
        raise Failure("the volume does not hold what the guest wrote")
    cli.text(["volume", "rm", volume])


def prepare(chroot, machine, images):
    """Puts the files that QEMU reads by itself into the run's folder."""
    kernels = chroot.run_dir / "kernels"
    kernels.mkdir(exist_ok=True)
    if machine.direct:
        for kind in ("vmlinuz", "initrd"):
            shutil.copy(images / f"{machine.architecture}.{kind}", kernels)
    if "vars.fd" in machine.options:
        shutil.copy(chroot.root / "usr/share/OVMF/OVMF_VARS_4M.fd", chroot.run_dir / "vars.fd")
