"""What a libvirt administrator does in a week, with the usual mistakes.

Each case runs over both kinds of disk. A VM has only one kind, unless the case plugs another disk
in: otherwise a refusal for one disk would hide that the other was not refused.
"""

import re
import time
import uuid
from pathlib import Path

import pytest

from harness.commands import run
from harness.waiting import wait_for
from libvirt import download, images
from libvirt.hosts import AS_OPERATOR, METRICS
from libvirt.vms import BLANK, MEMORY_MIB, Vm, new_volume

VIRT_INSTALL = ("--virt-type qemu --osinfo linux2022 --vcpus 1 --cpu qemu64 --network none "
                "--graphics none --controller usb,model=none --channel none --memballoon none "
                "--controller pci,num_pcie_root_ports=5 --serial stdio --noautoconsole")


def running(rig, protocol):
    return Vm(rig, protocol).define().start(rig.hv1)


def check_all(vms):
    for vm in vms:
        vm.check()


def plug(vm, options=""):
    volume = new_volume(vm.rig)
    vm.contents["vdb"] = BLANK
    vm.host.run(f"ogee volume attach {volume} --vm {vm.name} {options}")
    vm.check()
    return volume


def check_held(vm, snapshot):
    vm.rig.storage.refuses(f"ogee volume rm {vm.volume}")
    vm.rig.storage.refuses(f"ogee snapshot rollback {vm.volume}@{snapshot.name}")


def test_control_a_stale_disk_is_noticed(rig):
    """On a plain file, nothing protects the guest from an old state of its disk."""
    vm = Vm(rig, "vhost-user").define()
    rig.hv1.run(f"""truncate -s 32M /share/plain; virsh detach-disk {vm.name} vda --config
        virsh attach-disk {vm.name} /share/plain vda --config""")
    vm.start(rig.hv1).pause()
    run("cp share/plain share/stale")
    vm.resume()
    vm.pause()
    run("cp share/stale share/plain")
    with pytest.raises(AssertionError, match="wrong data"):
        vm.resume()
    rig.hv1.run(f"virsh destroy {vm.name}; cp /share/stale /share/plain")
    vm.consoles[rig.hv1].new_reports()
    with pytest.raises(AssertionError, match="another state"):
        vm.start(rig.hv1)
    rig.vms.remove(vm)


def test_ordinary(rig, protocol):
    """Migrations of all kinds, with a second disk that was plugged in."""
    vm = running(rig, protocol)
    second = plug(vm, vm.nbd_option)
    vm.migrate()
    vm.migrate("--p2p")
    # QEMU may refuse post-copy. The guest must be well either way.
    postcopy = vm.migration(vm.elsewhere, "--postcopy --postcopy-after-precopy")
    if vm.host.attempt(postcopy).returncode == 0:
        vm.host = vm.elsewhere
    vm.check()
    with vm.migrating(succeeds=False):
        vm.host.run(f"virsh domjobabort {vm.name}")
    with vm.migrating(succeeds=False):
        vm.elsewhere.run(f"kill -9 $(cat /run/libvirt/qemu/{vm.name}.pid)")
    vm.cannot_start(vm.elsewhere)
    rig.storage.run(f"ogee volume resize {second} --size 48M")
    if protocol == "nbd":
        # QEMU learns the size when it reconnects, but does not tell its guest.
        vm.host.wait_until(f"virsh blockresize {vm.name} vdb 48M")
    wait_for("the guest to see the new size", lambda: vm.check() or vm.latest["vdb"].mib == 48)
    with vm.migrating(succeeds=True):
        vm.host.restart_daemon()
        vm.check()
    # QEMU may give up if its disk is away at the wrong moment.
    with vm.migrating(succeeds=None):
        vm.elsewhere.restart_daemon()
    vm.host.restart_daemon()
    vm.check()
    with vm.migrating(succeeds=True):
        check_held(vm, vm.snapshot())
        rig.storage.refuses(f"ogee volume resize {second} --size 64M")


def test_unassigned(rig, protocol):
    """The destination may not attach the volume. The refusal says what to type."""
    vm = Vm(rig, protocol, new_volume(rig, assign="hv1")).define().start(rig.hv1)
    reason = vm.cannot_migrate()
    vm.check()
    advice = re.search(r"ogee volume assign \S+ [\w:]+", reason)
    assert advice, reason
    rig.storage.run(advice[0])
    vm.migrate()
    said = rig.storage.run(f"ogee snapshot create {vm.volume}@moved 2>&1")
    assert "did not answer" not in said, said


def test_renamed(rig, protocol):
    """Another volume has got the name of the guest's."""
    vm = running(rig, protocol)
    vm.rename_volume()
    vm.migrate()
    vm.rename_volume()
    vm.host.kill_daemon()
    vm.check()
    vm.destroy()
    vm.start(rig.hv1)


def test_paused(rig, protocol):
    """A paused guest hops twice, and holds its volume all the time."""
    vm = running(rig, protocol)
    snapshot = vm.snapshot()
    vm.pause()
    for _ in range(2):
        vm.migrate()
        vm.cannot_start(vm.elsewhere)
        check_held(vm, snapshot)
    vm.resume()


def test_cloned(rig, protocol):
    """A copy of the domain does not get the original's volume, until that is handed over."""
    vm = running(rig, protocol)
    vm.destroy()
    copy = Vm(rig, protocol, vm.volume, vm.contents)
    # virt-clone itself refuses to copy an NBD disk.
    rig.hv1.run(f"virt-clone -o {vm.name} -n {copy.name} --uuid {copy.uuid} --auto-clone "
                + ("--skip-copy vda" if protocol == "nbd" else ""))
    reason = copy.cannot_start(rig.hv1)
    assert vm.name in reason, f"the refusal does not name the owner: {reason}"
    assert vm.name in rig.storage.run("ogee volume ls"), "the listing does not name the owner"
    rig.storage.run(f"ogee volume hand-over {vm.volume} --to-vm {copy.uuid} --name {copy.name}")
    vm.cannot_start(rig.hv1)
    copy.start(rig.hv1)
    # libvirt calls the hook to release the disks of the refused domain.
    vm.cannot_start(rig.hv1)


def test_unheard(rig, protocols):
    """A second start, while the first host reaches the chunkservers but not the MDS."""
    vms = [running(rig, protocol) for protocol in protocols]
    # No IO shows that this one lives.
    vms[0].pause()
    with rig.hv1.cut_from("mds"):
        time.sleep(rig.takeover_seconds + 3)
        for vm in vms:
            vm.cannot_start(rig.hv2)
    vms[0].resume()


def test_taken(rig, protocol):
    """A second start, while the first host's daemon is stopped."""
    vm = running(rig, protocol)
    rig.hv1.run("systemctl stop ogee-host")
    reason = vm.cannot_start(rig.hv2)
    assert "hv1" in reason and "--incoming" not in reason, reason
    rig.storage.refuses(f"ogee volume rm {vm.volume}")
    rig.hv1.make_ready()


def test_autostart(rig, protocols):
    """After a power cut, the hypervisor is up long before it reaches the storage."""
    vms = [running(rig, protocol) for protocol in protocols]
    for vm in vms:
        rig.hv1.run(f"virsh autostart {vm.name}")
    rig.hv1.power_off()
    for vm in vms:
        vm.has_stopped()
    rig.storage.run(f"ip rule add to {rig.hv1.ip} blackhole")
    try:
        rig.hv1.boot()
        time.sleep(40)  # Longer than a command waits for the MDS.
    finally:
        rig.storage.run(f"ip rule del to {rig.hv1.ip} blackhole")
    for vm in vms:
        vm.booted_on(rig.hv1)


def test_unreachable(rig, protocol):
    """The destination reaches the MDS, but no chunkserver."""
    vm = running(rig, protocol)
    with rig.hv2.cut_from("chunkservers"):
        vm.cannot_migrate()
        vm.check()
    vm.migrate()


def test_shared_snapshot(rig, protocol):
    """Two VMs of one host read the same snapshot, and leave one by one."""
    writer = running(rig, protocol)
    snapshot = writer.snapshot()
    disk = f"{writer.volume}@{snapshot.name}"
    first, second = (Vm(rig, protocol, disk, snapshot.contents).define().start(rig.hv1)
                     for _ in range(2))
    rig.hv1.restart_daemon()
    check_all(rig.vms)
    first.migrate()
    second.check()
    second.migrate()
    first.destroy()


def test_second_qemu(rig, protocol):
    """A QEMU by hand on the socket of a running VM gets no disk, and does not wait silently."""
    vm = running(rig, protocol)
    socket = re.search(r"/run/ogee/[^']+", rig.hv1.run(f"virsh dumpxml {vm.name}"))[0]
    line = f"qemu-io -f raw -c 'write 0 32M' nbd+unix:///?socket={socket}"
    if protocol == "vhost-user":
        line = ("qemu-system-x86_64 -S -nodefaults -display none -m 32 -M memory-backend=m "
                "-object memory-backend-memfd,id=m,size=32M,share=on "
                f"-chardev socket,id=c,path={socket} -device vhost-user-blk-pci,chardev=c")
    done = rig.hv1.attempt(f"timeout -s KILL 30 {line} || exit $?")
    assert done.returncode == 1, f"exit code {done.returncode}: {line}"


def test_unplugged(rig, protocol):
    """virsh moves a disk from one running VM to another. It runs no hook for that."""
    owner, other = running(rig, protocol), running(rig, protocol)
    volume = plug(owner, owner.nbd_option)
    rig.hv1.run(f"ogee volume libvirt-xml {volume} {owner.nbd_option} --disk-only --target vdb"
                " >/share/disk.xml")
    # Its guest loses a disk that it writes, so its reports no longer count.
    rig.vms.remove(owner)
    rig.hv1.wait_until(f"virsh detach-disk {owner.name} vdb || true; "
                       f"! virsh domblklist {owner.name} | grep vdb")
    done = rig.hv1.attempt(f"virsh attach-device {other.name} /share/disk.xml")
    assert done.returncode != 0, "another VM has got the disk"
    rig.hv1.run(f"virsh attach-device {owner.name} /share/disk.xml; virsh destroy {owner.name}")


def test_left_behind(rig, protocol):
    """A migration brings the XML of an earlier source, as a QEMU that was left there would."""
    vm = running(rig, protocol)
    rig.hv1.run(f"virsh dumpxml --migratable {vm.name} >/share/source.xml")
    vm.migrate()
    reason = rig.hv2.refuses(vm.migration(rig.hv1, "--xml /share/source.xml"))
    assert "caches would damage it" in reason, reason
    vm.migrate()


def test_saved(rig, protocol):
    """A saved guest continues on any host, but only once, and only on the disk as it left it."""
    def is_stale(file):
        for host in rig.hypervisors:
            host.refuses(f"virsh restore {file}")

    vm = running(rig, protocol)
    snapshot = vm.snapshot()
    rig.hv1.run(f"virsh managedsave {vm.name}; virsh start {vm.name}")
    vm.check()
    first = vm.save()
    vm.restore(first, rig.hv2)
    second = vm.save()
    is_stale(first)
    # Those refusals have changed nothing.
    vm.restore(second, rig.hv1)
    before_boot = vm.save()
    vm.start(rig.hv2)
    before_rollback = vm.save()
    is_stale(before_boot)
    vm.roll_back(snapshot)
    is_stale(before_rollback)
    vm.start(rig.hv1)


def test_memory_of_a_snapshot(rig, protocol):
    """The guest writes after libvirt has copied its memory, so that memory is not restored."""
    vm = running(rig, protocol)
    file = f"/share/{vm.name}.memory"
    rig.hv1.run(f"virsh snapshot-create-as {vm.name} --no-metadata --memspec {file} "
                "--diskspec vda,snapshot=no")
    vm.check()
    vm.destroy()
    reason = rig.hv1.refuses(f"virsh restore {file}")
    assert "kept running" in reason, reason
    vm.start(rig.hv1)


def test_odd_starts(rig, protocol):
    """Boots that look like arrivals, an arrival that fails late, a reset, a restart of libvirt."""
    vm = running(rig, protocol)
    rig.hv1.run(vm.migration(rig.hv2, "--persistent").replace("--live", "--offline"))
    vm.cannot_start(rig.hv2)
    vm.migrate()
    rig.hv2.run(f"systemctl restart libvirtd; virsh dumpxml {vm.name} >/share/live.xml")
    rig.hv1.refuses("virsh create /share/live.xml")
    vm.check()
    rig.hv2.run(f"virsh reset {vm.name}")
    vm.has_stopped()
    vm.booted_on(rig.hv2)
    # QEMU fails after the hook has attached. The saved guest has not run, so it still fits.
    file = vm.save()
    rig.hv1.run(f"head -c 1M {file} >/share/cut.saved")
    assert rig.hv1.attempt("virsh restore /share/cut.saved").returncode != 0
    vm.restore(file, rig.hv1)
    # A managed save is outdated by a boot on the other host.
    rig.hv1.run(f"virsh managedsave {vm.name}")
    vm.has_stopped()
    vm.start(rig.hv2).destroy()
    assert "--force-boot" in vm.cannot_start(rig.hv1)
    rig.hv1.run(f"virsh start {vm.name} --force-boot")
    vm.booted_on(rig.hv1)


def test_boot_as_migration(rig, protocol):
    """A boot has the nonce of an offline migration, whose definition is gone."""
    vm = running(rig, protocol)
    rig.hv1.run(vm.migration(rig.hv2, "--persistent").replace("--live", "--offline"))
    rig.hv2.run(f"virsh dumpxml {vm.name} >/share/offline.xml; virsh undefine {vm.name}")
    rig.hv2.refuses("virsh create /share/offline.xml")
    vm.check()
    vm.migrate()


def test_stolen(rig, protocol):
    """--steal takes a volume from a guest that runs, but not for another VM."""
    vm = running(rig, protocol)
    rig.hv2.refuses(f"ogee volume attach {vm.volume} --steal --owner x --owner-id {uuid.uuid4()}")
    vm.check()
    vm.steal()
    vm.wait_for_errors(rig.hv1)
    rig.hv1.upgrade_daemon()


def test_zombie(rig, protocols):
    """A host that was cut off comes back after a takeover. Its guests are fenced permanently."""
    vms = [running(rig, protocol) for protocol in protocols]
    began = time.monotonic()
    with rig.hv1.cut_from("storage"):
        for vm in vms:
            vm.take_over(rig.hv2, began)
    for vm in vms:
        vm.wait_for_errors(rig.hv1)
        vm.check()
        # Now the volume is free, and the zombie has its owner's UUID.
        vm.destroy()
        rig.hv1.refuses(vm.migration(rig.hv2))
    rig.hv1.restart_daemon()
    for vm in vms:
        rig.hv1.refuses(vm.migration(rig.hv2))
        vm.start(rig.hv2)


def test_death(rig, protocols):
    """A host dies. Its VMs start elsewhere after the takeover time, and it takes nothing back."""
    vms = [running(rig, protocol) for protocol in protocols]
    began = time.monotonic()
    rig.hv1.power_off()
    for vm in vms:
        vm.take_over(rig.hv2, began)
    rig.hv1.make_ready()
    for vm in vms:
        vm.cannot_start(rig.hv1)
        vm.migrate()


def test_outage(rig, protocols):
    """The storage and the daemon are away for longer than the takeover time. Guests only wait."""
    vms = [running(rig, protocol) for protocol in protocols]
    rig.storage.power_off()
    rig.hv1.kill_daemon()
    time.sleep(rig.takeover_seconds + 3)
    rig.storage.boot()
    rig.storage.wait_until("ogee volume ls")
    for vm in vms:
        vm.cannot_start(rig.hv2)


def test_cut_in_migration(rig, protocol):
    """While memory is copied, first the destination loses the MDS, and then the source."""
    vm = running(rig, protocol)
    with vm.copying_memory() as virsh, rig.hv2.cut_from("mds"):
        vm.finish_migration(virsh, succeeds=True)
        time.sleep(rig.takeover_seconds + 3)
        vm.cannot_start(rig.hv1)
    vm.check()
    with vm.copying_memory() as virsh, rig.hv2.cut_from("mds"):
        vm.finish_migration(virsh, succeeds=True)
        vm.check()
    vm.migrate()


def test_death_in_migration(rig, protocol):
    """First the destination dies while memory is copied, and then the source."""
    vm = running(rig, protocol)
    with vm.migrating(succeeds=False):
        rig.hv2.power_off()
        vm.check()
        rig.hv2.make_ready()
    with vm.copying_memory():
        began = time.monotonic()
        rig.hv1.power_off()
    rig.hv2.attempt(f"virsh destroy {vm.name}")
    vm.take_over(rig.hv2, began)


def test_upgrade(rig, protocol):
    """A live upgrade needs no hypervisor that reconnects, and does not disturb a migration."""
    vm = Vm(rig, protocol).define()
    rig.hv1.run(f"sed 's/<reconnect[^>]*>//' /share/{vm.name}.xml | virsh define /dev/stdin")
    vm.start(rig.hv1)
    rig.hv1.upgrade_daemon()
    vm.check()
    with vm.migrating(succeeds=True):
        rig.hv1.upgrade_daemon()
        rig.hv2.upgrade_daemon()
    vm.pause()
    rig.hv2.upgrade_daemon()
    vm.cannot_start(rig.hv1)
    vm.resume()
    assert f'domain="{vm.name}"' in rig.hv2.run(f"busybox wget -qO- http://{METRICS}/metrics")


def create_line(vm, image, options, for_virt_install):
    return (f"{AS_OPERATOR} vm create {vm.name} --image {image} {vm.nbd_option} {options} "
            f"-- {VIRT_INSTALL} {for_virt_install}")


def test_vm_commands(rig, protocol):
    """`ogee vm`, on a domain with two disks."""
    def everything():
        return rig.volumes(), host.run("virsh list --all --name; ls /var/lib/libvirt/images")

    host, ogee_vm = rig.hv1, f"{AS_OPERATOR} vm"
    image = f"{new_volume(rig)}@v1"
    rig.storage.run(f"ogee snapshot create {image}; echo '#cloud-config' >/share/empty.yaml")
    guest = (f"--memory {MEMORY_MIB} --boot kernel=/share/vmlinux,initrd=/share/initrd,"
             f"kernel_args='\"{images.kernel_options()}\"'")
    vm, before = Vm(rig, protocol), everything()
    # The first fails in virt-install. The second fails in QEMU, after the hook has attached.
    for mistake in ("--no-such-option", "--qemu-commandline=-no-such-option"):
        host.refuses(create_line(vm, image, "--cloud-init /share/empty.yaml", f"{guest} {mistake}"))
        assert everything() == before, f"{mistake} has left something: {everything()}"
        rig.check_nothing_is_served()

    create = create_line(vm, image, "--size 40M --assign group:rig", guest)
    host.run(create)
    assert vm.booted_on(host).latest["vda"].mib == 40, vm.latest
    host.refuses(create)
    second = plug(vm)
    listing = host.run(f"{ogee_vm} ls")
    assert vm.name in listing and second in listing, listing
    with vm.copying() as at_snapshot:
        host.run(f"{ogee_vm} snapshot {vm.name} s1 --no-freeze")
    host.refuses(f"{ogee_vm} rollback {vm.name} s1")
    host.refuses(f"{ogee_vm} rm {vm.name}")
    vm.migrate()
    # Here the domain is now shut off, but its guest runs on the other host.
    host.refuses(f"{ogee_vm} rollback {vm.name} s1")
    host.refuses(f"{ogee_vm} rm {vm.name}")
    vm.check()
    vm.destroy()

    copy = Vm(rig, protocol, contents=vm.contents)
    host.run(f"{ogee_vm} clone {vm.name} {copy.name}; {ogee_vm} rollback {vm.name} s1")
    vm.contents = at_snapshot
    copy.start(host)
    vm.start(host)
    for each in (vm, copy):
        each.check()
        each.destroy()
        host.run(f"{ogee_vm} rm {each.name}")
    assert everything() == before, f"`vm rm` has left something: {everything()}"


USER_DATA = """#cloud-config
runcmd:
  - test -d /sys/firmware/efi && firmware=OVMF || firmware=SeaBIOS
  - echo UP $(hostname) $firmware $(($(cat /sys/block/vda/size) / 2048)) MiB >/dev/console
"""


def cloud_init(rig, protocol, firmware, options):
    """Debian boots from a clone. cloud-init names it, and runs the commands of the user data."""
    if "debian" not in rig.volumes():
        run(["cp", images.cloud_image(), "share/debian.raw"])
        rig.storage.run("ogee image import /share/debian.raw debian")
        rig.storage.run("ogee snapshot create debian@v1")
    Path("share/user-data").write_text(USER_DATA)
    vm = Vm(rig, protocol)
    rig.hv1.run(create_line(vm, "debian@v1", "--size 1G --cloud-init /share/user-data",
                            f"--memory 384 {options}"))
    console = vm.consoles[rig.hv1].path
    said = wait_for("cloud-init", timeout=900, poll=lambda: re.search(
        r"UP (\S+) (\S+) (\d+) MiB", console.read_text(errors="replace")))
    assert said.groups() == (vm.name, firmware, "1024"), said[0]
    rig.hv1.run(f"virsh destroy {vm.name}; {AS_OPERATOR} vm rm {vm.name}")


def download_cloud_image(_config):
    images.cloud_image()


# These boots are slow, so they use only the first protocol.
@pytest.mark.rig(downloads=[download, download_cloud_image])
def test_cloud_init_seabios(rig, protocols):
    cloud_init(rig, protocols[0], "SeaBIOS", "")


@pytest.mark.rig(downloads=[download, download_cloud_image])
def test_cloud_init_ovmf(rig, protocols):
    # The image's GRUB is not signed.
    cloud_init(rig, protocols[0], "OVMF", "--tpm none --boot uefi,"
               "firmware.feature0.name=secure-boot,firmware.feature0.enabled=no")
