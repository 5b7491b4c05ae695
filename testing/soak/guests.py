"""The emulated machines: two VMs of testing/libvirt, and the NVMe host of testing/nvme.

They check their own data. Their volumes are encrypted, backed up and mirrored.
"""

import contextlib
import threading
import time
from collections import Counter
from pathlib import Path

from harness import linux
from harness.namespaces import SUBNET
from libvirt import images, vms
from nvme.rig import Disk
from nvme.writer import Writer
from soak.users import PROTECTED, start_move

OPTIONS = f"--encrypt fleet {PROTECTED}"
# The guide promises the takeover time of 60 s plus 30 s. Another fault may hit the MDS meanwhile.
RESTART_SECONDS = 150


def download(_config):
    """Fills the caches, which needs the network."""
    images.host_system()
    images.kernel()
    linux.kernel("trixie")
    linux.system()


class Vms:
    """One has its disk over vhost-user, and one over NBD. Ogee restarts both if their host fails."""

    def __init__(self, fleet, rng):
        self.fleet, self.rng, self.counts = fleet, rng, Counter()
        # A fault and this machine's own thread both move the VMs and read their consoles.
        self.lock, self.failed_host = threading.RLock(), None
        images.verifying_guest(Path("share").absolute())
        for host in fleet.hypervisors:
            host.make_ready()
        for protocol in vms.PROTOCOLS:
            fleet.admin(f"volume create vm-{protocol} --size 32M {OPTIONS}")
            vm = vms.Vm(fleet, protocol, f"vm-{protocol}").define([fleet.hv1]).start(fleet.hv1)
            fleet.admin(f"vm import {vm.name}")
            self.protect(vm)
        self.try_migration(fleet.vms[0])

    def protect(self, vm):
        """Turning the restart on again also resets the count of at most three in an hour."""
        def has_second_host():
            [restart] = [it["restart"] for it in self.fleet.admin("vm ls") if it["name"] == vm.name]
            return restart["hosts"] and not restart["trouble"]

        self.fleet.admin(f"vm set {vm.name} --restart on")
        self.fleet.within(120, f"a second host that can run {vm.name}", has_second_host)

    def check(self):
        with self.lock:
            for vm in self.fleet.vms:
                vm.check()

    def try_migration(self, vm):
        """During a fault a migration may fail. The guest must then continue where it was."""
        began = time.monotonic()
        done = vm.host.attempt(vm.migration(vm.elsewhere, "--persistent"))
        if done.returncode == 0:
            vm.host = vm.elsewhere
            self.counts["migrations"] += 1
        else:
            assert self.fleet.was_disturbed_since(began), f"migrate {vm.name}: {done.stderr}"
            self.counts["migrations that failed during faults"] += 1
        vm.check()

    def migrate(self):
        with self.lock:
            for vm in [] if self.failed_host else self.fleet.vms:
                self.try_migration(vm)

    @contextlib.contextmanager
    def failing_over(self, host):
        """The block makes `host` fail and return, while at least one VM runs there.

        Yields a function that waits until those VMs run on the other host. Their new guests must
        find the last acknowledged write, and no VM may ever have two QEMUs that are running.
        """
        def has_a_vm():
            if all(vm.host is not host for vm in self.fleet.vms):
                self.try_migration(self.rng.choice(self.fleet.vms))
            return [vm for vm in self.fleet.vms if vm.host is host]

        def wait_for_restarts():
            other = self.fleet.other(host)
            for vm in victims:
                self.fleet.within(RESTART_SECONDS, f"the restart of {vm.name}",
                                  lambda: vm.name in other.active_domains())
                with self.lock:
                    vm.read_consoles()
                    vm.booted_on(other)
                self.counts["automatic restarts"] += 1

        with contextlib.ExitStack() as watchers:
            with self.lock:
                victims = self.fleet.within(180, f"a VM to move to {host.name}", has_a_vm)
                self.failed_host = host
                for vm in victims:
                    watchers.enter_context(vms.watched(vm))
                    vm.has_stopped()
                    vm.fenced.add(vm.boot)
            yield wait_for_restarts
            for vm in victims:
                self.fleet.within(120, f"the old guest of {vm.name} to be destroyed",
                                  lambda: len(vms.qemus(vm)) == 1)
                self.protect(vm)
        self.failed_host = None

    def move_vm_disk(self):
        start_move(self.fleet.admin, self.rng.choice(self.fleet.vms).volume)

    def finish(self):
        """A new boot on the other host must find the last acknowledged write."""
        self.migrate()
        for vm in self.fleet.vms:
            host = vm.elsewhere
            vm.destroy()
            host.run(f"ogee vm start {vm.name}")
            vm.booted_on(host).destroy()
            self.fleet.admin(f"vm set {vm.name} --restart off")
        return ", ".join(f"{count} {what}" for what, count in self.counts.items())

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
