"""Random steps of an administrator, with faults in between, on one VM for each protocol.

The model knows where each guest is and which saved file is current. So each command either must
succeed or must be refused. No choice depends on timing: a seed always takes the same steps.
"""

import random
import time
from collections import Counter

from harness.waiting import say
from libvirt.hosts import LINKS
from libvirt.vms import Vm, new_name

# The weights of the steps for a VM that has a QEMU, and for one that has none.
WHILE_ACTIVE = dict(migrate=16, abort_migration=4, migrate_to_cut_host=1, pause_or_resume=10,
                    save=7, destroy=3, start_twice=6, start_impostor=3, restore_stale=3, rename=5,
                    snapshot=4, clone=3, roll_back=3, remove=2, cut_link=5, kill_daemon=5,
                    restart_daemon=3, upgrade_daemon=6, kill_server=2, force_detach=1, steal=1,
                    disturb_migration=4, isolate_host=1, power_off=2)
WHILE_OFF = dict(start=10, roll_back=5, restore_stale=3, start_impostor=2, rename=2, snapshot=1,
                 clone=1, kill_daemon=1, upgrade_daemon=1)


class Walk:
    def __init__(self, rig, protocols, seed):
        self.rig, self.random = rig, random.Random(seed)
        self.vms = [Vm(rig, protocol).define().start(self.any_host()) for protocol in protocols]
        self.snapshots = {vm: [vm.snapshot()] for vm in self.vms}
        # By VM: the saved file that may be restored, and the newest that may not.
        self.saved, self.stale = {}, {}

    def run(self, steps):
        taken = Counter()
        for number in range(1, steps + 1):
            vm = self.random.choice(self.vms)
            weights = dict(WHILE_ACTIVE if vm.host else WHILE_OFF)
            weights["restore"] = 20 * (vm in self.saved)
            weights["restore_stale"] *= vm in self.stale
            # So that a short walk also takes the rare steps.
            odds = [weight * (1 if taken[step] else 10) for step, weight in weights.items()]
            [step] = self.random.choices(list(weights), odds)
            say(f"step {number}: {step}; {vm.name} is {self.state(vm)}")
            getattr(self, step)(vm)
            taken[step] += 1
            self.check()
        # A last boot finds what the last guest has written.
        for vm in self.vms:
            if vm.host and vm.paused:
                vm.resume()
            if vm.host:
                vm.destroy()
            self.start(vm)
        say(", ".join(f"{count} {step}" for step, count in taken.most_common()))

    def state(self, vm):
        if vm.host:
            return f"{'paused' if vm.paused else 'running'} on {vm.host.name}"
        return "saved" if vm in self.saved else "off"

    def check(self):
        for host in self.rig.hypervisors:
            active = set(host.active_domains())
            assert active == {vm.name for vm in self.vms_on(host)}, f"{host.name} runs {active}"
        for vm in self.vms:
            vm.check()

    def any_host(self):
        return self.random.choice(self.rig.hypervisors)

    def vms_on(self, host):
        return [vm for vm in self.vms if vm.host is host]

    def outdate_saved(self, vm):
        if vm in self.saved:
            self.rig.storage.run(f"rm -f {self.stale.get(vm, '')}")
            self.stale[vm] = self.saved.pop(vm)

    def end_zombie(self, vm, host):
        """Lets a fenced guest try to write."""
        host.run(f"virsh domstate {vm.name} | grep running || virsh resume {vm.name}")
        vm.wait_for_errors(host)
        host.run(f"virsh destroy {vm.name}")

    # What the administrator does

    def start(self, vm):
        vm.start(self.any_host())
        self.outdate_saved(vm)

    def destroy(self, vm):
        vm.destroy()

    def pause_or_resume(self, vm):
        if vm.paused:
            vm.resume()
        else:
            vm.pause()

    def migrate(self, vm):
        vm.migrate(self.random.choice(["", "--p2p", "--persistent"]))

    def abort_migration(self, vm):
        with vm.migrating(succeeds=False):
            vm.host.run(f"virsh domjobabort {vm.name}")

    def save(self, vm):
        self.saved[vm] = vm.save()

    def restore(self, vm):
        vm.restore(self.saved[vm], self.any_host())
        self.outdate_saved(vm)

    def rename(self, vm):
        vm.rename_volume()

    def snapshot(self, vm):
        self.snapshots[vm].append(vm.snapshot())

    def clone(self, vm):
        snapshot, volume = self.random.choice(self.snapshots[vm]), new_name("disk")
        self.rig.storage.run(f"""ogee volume clone {vm.volume}@{snapshot.name} {volume}
            ogee volume assign {volume} group:all""")
        copy = Vm(self.rig, vm.protocol, volume, snapshot.contents).define().start(self.any_host())
        copy.destroy()
        copy.undefine()

    def roll_back(self, vm):
        snapshot = self.random.choice(self.snapshots[vm])
        if vm.host:
            self.rig.storage.refuses(f"ogee snapshot rollback {vm.volume}@{snapshot.name}")
        else:
            vm.roll_back(snapshot)
            self.outdate_saved(vm)

    def force_detach(self, vm):
        old = vm.host
        vm.has_stopped()
        vm.fenced.add(vm.boot)
        self.rig.storage.run(f"ogee volume detach {vm.volume} --force")
        vm.start(self.rig.other(old))
        self.end_zombie(vm, old)

    def steal(self, vm):
        old = vm.host
        vm.steal()
        self.end_zombie(vm, old)

    # Mistakes

    def start_twice(self, vm):
        vm.cannot_start(vm.elsewhere)

    def start_impostor(self, vm):
        impostor = Vm(self.rig, self.random.choice(self.vms).protocol, vm.volume).define()
        impostor.cannot_start(self.any_host())
        impostor.undefine()

    def restore_stale(self, vm):
        host = vm.elsewhere if vm.host else self.any_host()
        host.refuses(f"virsh restore {self.stale[vm]}")

    def remove(self, vm):
        self.rig.storage.refuses(f"ogee volume rm {vm.volume}")

    def migrate_to_cut_host(self, vm):
        with vm.elsewhere.cut_from("chunkservers"):
            vm.cannot_migrate()

    # Faults

    def cut_link(self, vm):
        with vm.host.cut_from(self.random.choice(list(LINKS))):
            time.sleep(self.random.uniform(0, self.rig.takeover_seconds / 4))
            vm.cannot_start(vm.elsewhere)

    def kill_daemon(self, vm):
        (vm.host or self.any_host()).kill_daemon()

    def restart_daemon(self, vm):
        vm.host.restart_daemon()

    def upgrade_daemon(self, vm):
        (vm.host or self.any_host()).upgrade_daemon()

    def disturb_migration(self, vm):
        faults = [self.kill_daemon, self.upgrade_daemon, self.kill_server, self.rename,
                  lambda vm: vm.elsewhere.upgrade_daemon()]
        with vm.migrating(succeeds=True):
            self.random.choice(faults)(vm)
            vm.check()

    def kill_server(self, _vm):
        storage = self.rig.storage
        units = storage.run("systemctl list-units -q --plain ogee-mds.service 'ogee-chunkserver@*'")
        unit = self.random.choice(units.splitlines()).split()[0]
        storage.run(f"systemctl kill --kill-whom=main -s KILL {unit}; systemctl restart {unit}")
        storage.wait_until("ogee volume ls")

    def isolate_host(self, vm):
        host, victims, began = vm.host, self.vms_on(vm.host), time.monotonic()
        with host.cut_from("storage"):
            for victim in victims:
                victim.take_over(self.rig.other(host), began)
        for victim in victims:
            self.end_zombie(victim, host)

    def power_off(self, vm):
        host, victims, began = vm.host, self.vms_on(vm.host), time.monotonic()
        host.power_off()
        for victim in victims:
            victim.has_stopped()
            if self.random.random() < 0.5:
                victim.take_over(self.rig.other(host), began)
        host.make_ready()
        for victim in victims:
            if not victim.host:
                victim.start(host)


def test_random_steps(rig, protocols, seed, pytestconfig):
    Walk(rig, protocols, seed).run(pytestconfig.getoption("steps"))
