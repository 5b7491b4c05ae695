"""The automatic restart of a verifying guest, among three hypervisors."""

import contextlib
import itertools
import json
import time

import pytest

from harness.waiting import say, wait_for
from libvirt.hosts import AS_OPERATOR
from libvirt.test_whole_vm import protect
from libvirt.vms import Vm, qemus, watched


@pytest.fixture(scope="session")
def third_host(hosts):
    host = hosts.add_host("hv3")
    hosts.join(host)
    host.run("systemctl stop ogee-vm")
    return host


@pytest.fixture
def three(rig, third_host):
    rig.hypervisors.append(third_host)
    third_host.run("systemctl start ogee-vm")
    yield rig
    rig.clear()
    third_host.run("systemctl stop ogee-vm")
    rig.hypervisors.remove(third_host)


def protected_vm(rig, protocol="vhost-user"):
    vm = Vm(rig, protocol).define([rig.hv1]).start(rig.hv1)
    rig.hv1.run(f"{AS_OPERATOR} vm import {vm.name}")
    protect(rig, vm.name, len(rig.hypervisors) - 1)
    return vm


def is_restarted(vm):
    """Waits until another host runs the VM, and checks its guest. Returns the seconds until then."""
    old, began, before = vm.host, time.monotonic(), set(qemus(vm))
    vm.has_stopped()
    vm.fenced.add(vm.boot)
    wait_for("a new QEMU", lambda: set(qemus(vm)) - before, pause=0.5)
    seconds = time.monotonic() - began
    others = [host for host in vm.rig.hypervisors if host is not old]
    [host] = wait_for("its host", lambda: [it for it in others if vm.name in it.active_domains()])
    vm.booted_on(host)
    return seconds


def die(vm):
    host = vm.host
    host.power_off()
    seconds = is_restarted(vm)
    host.make_ready()
    return seconds


def be_cut_off(vm):
    with vm.host.cut_from("storage"):
        return is_restarted(vm)


def be_cut_off_with_a_hung_daemon(vm):
    host, pid = vm.host, vm.host.daemon_pid()
    host.run(f"kill -STOP {pid}")
    seconds = be_cut_off(vm)
    host.run(f"kill -CONT {pid}")
    return seconds


def test_a_guest_survives_the_failures_of_its_hosts(three, pytestconfig):
    rig, vm = three, protected_vm(three)
    failures = itertools.cycle([die, be_cut_off, die, be_cut_off_with_a_hung_daemon])
    with watched(vm):
        for number in range(pytestconfig.getoption("failures")):
            failure, old = next(failures), vm.host
            seconds = failure(vm)
            say(f"{number + 1}. {failure.__name__}: from {old.name} to {vm.host.name} in {seconds:.0f} s")
            assert seconds < rig.takeover_seconds + 30
            wait_for("the end of the old guest", lambda: len(qemus(vm)) == 1, pause=0.5)
            old.wait_until("! ogee volume attached | grep -q /run/ogee")
            protect(rig, vm.name, hosts=2)
            vm.check()


def test_a_healthy_guest_is_left_alone(rig, protocols):
    vms = [protected_vm(rig, protocol) for protocol in protocols]
    with contextlib.ExitStack() as stack:
        seen = [stack.enter_context(watched(vm)) for vm in vms]
        rig.hv1.restart_daemon()
        rig.hv1.upgrade_daemon()
        rig.hv1.run("systemctl restart ogee-vm; systemctl restart libvirtd")
        rig.storage.run("systemctl stop ogee-mds")
        time.sleep(rig.takeover_seconds + 10)
        rig.hv1.run("systemctl restart ogee-vm")
        time.sleep(15)
        rig.storage.run("systemctl start ogee-mds")
        time.sleep(rig.takeover_seconds + 10)
    for history in seen:
        assert len({pid for now in history for pid in now}) == 1, history
        assert all("T" not in now.values() for now in history), history


def test_a_suspended_guest_resumes_if_nobody_has_replaced_it(rig):
    vm = protected_vm(rig)
    rig.hv2.run("ogee vm drain")
    problem(rig, "vm-unprotected", "hv2: it is drained")
    with rig.hv1.cut_from("storage"):
        wait_for("the suspension", lambda: list(qemus(vm).values()) == ["T"])
        problem(rig, "vm-down", "hv2: it is drained")
    vm.check()
    rig.hv2.run("ogee vm undrain")
    wait_for("the end of the problems", lambda: not problems(rig), pause=1)

    say("a drain migrates it, and the protection follows")
    rig.hv1.run("ogee vm drain; ogee vm undrain")
    vm.host = rig.hv2
    vm.check()
    protect(rig, vm.name)
    die(vm)


def test_a_vm_is_restarted_if_its_host_dies_right_after_its_arrival(rig):
    vm = protected_vm(rig)

    def arrive_and_reboot(command_host, command):
        """The host is back within the takeover time, and then releases the old guest's disks."""
        vm.has_stopped()
        command_host.run(command)
        rig.hv2.power_off()
        began = time.monotonic()
        vm.fenced.add(vm.boot)
        rig.hv2.make_ready()
        [host] = wait_for("the restart", pause=0.5, poll=lambda:
                          [it for it in rig.hypervisors if vm.name in it.active_domains()])
        assert time.monotonic() - began < rig.takeover_seconds + 30
        vm.read_consoles()
        vm.booted_on(host)

    arrive_and_reboot(rig.hv1, vm.migration(rig.hv2, "--bandwidth 10000 --persistent"))
    say("the same after a start")
    vm.destroy()
    # Let the old host report the shutdown, and the rebooted one examine the VM.
    protect(rig, vm.name, hosts=2)
    arrive_and_reboot(rig.hv2, f"ogee vm start {vm.name}")


def test_the_restart_needs_the_monitor_of_a_running_guest(rig):
    vm = Vm(rig, "vhost-user").define([rig.hv1]).start(rig.hv1)
    rig.hv1.run(f"{AS_OPERATOR} vm import {vm.name}; systemctl stop ogee-vm")
    assert "systemctl status ogee-vm" in rig.hv1.refuses(f"{AS_OPERATOR} vm set {vm.name} --restart on")
    with watched(vm), rig.hv1.cut_from("storage"):
        problem(rig, "vm-down", "one may still be running")
    rig.hv1.run("systemctl start ogee-vm")
    protect(rig, vm.name)


def problems(rig):
    status = rig.storage.attempt("ogee --json status").stdout
    return [it for it in json.loads(status)["problems"] if it["kind"].startswith("vm-")]


def problem(rig, kind, words):
    def is_reported():
        return any(it["kind"] == kind and words in it["text"] for it in problems(rig))

    wait_for(f"the problem {kind}", is_reported, pause=1)
