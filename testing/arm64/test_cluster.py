"""Runs `ogee` for arm64 together with that for x86-64."""

import os
from pathlib import Path

from harness.cli import binary, ogee, use_binary
from harness.cluster import dev_up
from harness.commands import run
from harness.waiting import say
from operations.installed import InstalledHost
from operations.test_two_hosts import Guest, dies_and_returns, install, wait_for_health

from .emulators import emulated_ogee, qemu_system
from .toolchain import CHROOT


def test_a_mixed_cluster_survives_the_death_of_either_storage_host():
    """While the x86-64 host is dead, everything runs on arm64."""
    program = emulated_ogee()
    x86 = InstalledHost(1)
    arm, arbiter, hypervisor = (InstalledHost(number, program) for number in (2, 3, 4))
    install(x86, arm, arbiter, hypervisor)
    guest = Guest(hypervisor, "vm1", 2)
    guest.goes_on()
    with guest.volume.recorded() as history:
        hypervisor.ogee("snapshot create vm1@first")

    dies_and_returns(x86, arm, guest)
    dies_and_returns(arm, x86, guest)

    say("the storage hosts exchange their architectures, and keep their disks")
    for host in (x86, arm):
        host.power_off()
    x86.program, arm.program = arm.program, x86.program
    for host in (x86, arm):
        host.boot()
    guest.goes_on()
    wait_for_health(arbiter)
    guest.volume.check_that_damage_is_noticed()
    guest.detach()

    for host in (x86, arm):
        copy = Path(f"{host.name}.raw").absolute()
        host.ogee(f"image export vm1@first {copy}")
        history.check(copy.name, copy.read_bytes())


def test_a_test_restore_boots_an_arm64_guest():
    """The guest is the firmware's shell, which runs a script from the restored disk."""
    run("""echo 'echo restored-%uefishellsupport%' >startup.nsh
        mkfs.vfat -C disk.raw 2048; mcopy -i disk.raw startup.nsh ::
        mkdir repository""")
    dev_up("cluster", "--chunkservers", 1, "--mds-nodes", 1)
    ogee("image import disk.raw vm1")
    ogee(f"repo add main file://{Path.cwd()}/repository --no-encryption")
    ogee("backup create vm1 --repo main")

    # QEMU and its firmware appear where their packages would have put them.
    os.environ["PATH"] = f"{qemu_system().parent}:{os.environ['PATH']}"
    run(f"mount -t overlay -o lowerdir=/usr/share:{CHROOT}/usr/share overlay /usr/share")
    test = "backup test vm1 --repo main --boot --expect restored-3 --memory 256 --accel tcg"
    for program, option in [(binary(), "--qemu qemu-system-aarch64"), (emulated_ogee(), "")]:
        use_binary(program)
        report = ogee(f"{test} {option}")
        assert report["result"] == "passed" and report["boot_seconds"] > 0, report
