"""The emulated machines: two VMs of testing/libvirt, and the NVMe host of testing/nvme.

They check their own data. Their volumes are encrypted, backed up and mirrored.
"""

import time
from pathlib import Path

from harness import linux
from harness.namespaces import SUBNET
from libvirt import images, vms
from nvme.rig import Disk
from nvme.writer import Writer
from soak.users import PROTECTED, start_move

OPTIONS = f"--encrypt fleet {PROTECTED}"


def download(_config):
    """Fills the caches, which needs the network."""
    images.host_system()
    images.kernel()
    linux.kernel("trixie")
    linux.system()


class Vms:
    """One has its disk over vhost-user, and one over NBD."""

    def __init__(self, fleet, rng):
        self.fleet, self.rng, self.migrations, self.failed_migrations = fleet, rng, 0, 0
        images.verifying_guest(Path("share").absolute())
        for host in fleet.hypervisors:
            host.make_ready()
        for protocol, host in zip(vms.PROTOCOLS, fleet.hypervisors):
            fleet.admin(f"volume create vm-{protocol} --size 32M {OPTIONS}")
            vms.Vm(fleet, protocol, f"vm-{protocol}").define().start(host)

    def check(self):
        for vm in self.fleet.vms:
            vm.check()

    def migrate(self):
        """During a fault a migration may fail. The guest must then continue where it was."""
        for vm in self.fleet.vms:
            began = time.monotonic()
            done = vm.host.attempt(vm.migration(vm.elsewhere))
            if done.returncode == 0:
                vm.host = vm.elsewhere
                self.migrations += 1
            else:
                assert self.fleet.was_disturbed_since(began), f"migrate {vm.name}: {done.stderr}"
                self.failed_migrations += 1
            vm.check()

    def move_vm_disk(self):
        start_move(self.fleet.admin, self.rng.choice(self.fleet.vms).volume)

    def finish(self):
        """A new boot on the other host must find the last acknowledged write."""
        self.migrate()
        for vm in self.fleet.vms:
            host = vm.elsewhere
            vm.destroy()
            vm.start(host).destroy()
        return f"{self.migrations} migrations; {self.failed_migrations} more failed during faults"

    STEPS = [migrate, move_vm_disk]


class NvmeHost(Disk):
    """Linux with ext4 on an export, and a path to each hypervisor."""

    def __init__(self, fleet, _rng):
        self.fleet, self.volume = fleet, "nvme"
        self.linux = linux.Linux(lan_ip=f"{SUBNET}.21")
        fleet.admin(f"volume create nvme --size 64M {OPTIONS}")
        self.export = fleet.admin(f"nvme create nvme --nqn {self.linux.nqn} --chap")
        self.nqn, [self.printed] = self.export["nqn"], self.export["connect"]
        self.writer = Writer(self.connect_as_printed())
        # The writer would take a whole core.
        fleet.admin("volume set nvme --iops 20")

    def check(self):
        before = self.writer.progress()
        self.fleet.within(120, "each writer of the NVMe host to continue",
                          lambda: all(a > b for a, b in zip(self.writer.progress(), before)))

    def move_nvme_disk(self):
        start_move(self.fleet.admin, self.volume, "--bandwidth 2MiB")

    def compare_with_cluster(self):
        digest = self.run("dd if=$D bs=4M iflag=direct status=none | sha256sum").split()[0]
        is_same = digest == self.fleet.admin("volume verify --sha256 nvme")["sha256"]
        assert is_same, "the NVMe host reads other bytes than `ogee volume verify --sha256 nvme`"

    def finish(self):
        self.fleet.admin("volume set nvme --iops none")
        self.wait_for_paths()
        self.writer.finish()
        self.disconnect()
        self.fleet.admin("nvme rm nvme --force")
        self.linux.qemu.kill()
        return "the NVMe host has both paths, and a clean file system"

    STEPS = [move_nvme_disk]
