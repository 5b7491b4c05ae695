"""A VM keeps its definition, UEFI variables and TPM wherever its disks go, and can move in and out."""

import json
import re
import time
from pathlib import Path

import pytest

from harness.commands import run
from harness.daemons import Daemon
from harness.waiting import say, wait_for
from libvirt import download, images
from libvirt.hosts import AS_OPERATOR
from libvirt.test_cases import VIRT_INSTALL
from libvirt.vms import BLANK, Vm, new_name, new_volume

VM = f"{AS_OPERATOR} vm"
SEALED = re.compile(r"SEALED secret=(\S*) disk=(\d+) tpm=(\d+) uefi=(\d+)\.")
AGENT = "--channel unix,target.type=virtio,target.name=org.qemu.guest_agent.0"


def download_sealing_guest(_config):
    images.sealing_guest()


with_sealing_guest = pytest.mark.rig(downloads=[download, download_sealing_guest])


class SealedVm:
    """A UEFI guest with a secret that is sealed to its TPM; see sealed-init.sh."""

    def __init__(self, rig, name=None):
        self.rig, self.name, self.seen = rig, name or new_name("sealed"), {}

    def create(self, host):
        run(f"cp -rT {images.sealing_guest()} share/sealing")
        image = f"{new_volume(self.rig)}@v1"
        self.rig.storage.run(f"ogee snapshot create {image}")
        boot = ("uefi,firmware.feature0.name=secure-boot,firmware.feature0.enabled=no,"
                "kernel=/share/sealing/vmlinuz,initrd=/share/sealing/initrd,"
                f"kernel_args='\"{images.kernel_options()}\"'")
        options = VIRT_INSTALL.replace("--channel none", AGENT).replace(
            "--graphics none", "--graphics vnc,password=letmein")
        host.run(f"{VM} create {self.name} --image {image} --assign group:rig -- {options} "
                 f"--memory 256 --tpm emulator,model=tpm-crb,version=2.0 --boot {boot}")
        return self.finds(0, host)

    def boots_on(self, host):
        log = host.root / f"var/log/libvirt/qemu/{self.name}.log"
        return SEALED.findall(log.read_text(errors="replace")) if log.exists() else []

    def finds(self, count, host):
        """Waits for a boot on `host`, which must unseal the secret and find this count everywhere."""
        known = self.seen.get(host.name, 0)
        found = wait_for(f"the boot of {self.name} on {host.name}",
                         lambda: self.boots_on(host)[known:], pause=0.5, timeout=300)
        self.seen[host.name] = known + 1
        assert found == [("open-sesame", *[str(count)] * 3)], f"expected {count}: {found}"
        assert "letmein" in host.run(f"virsh dumpxml --security-info {self.name}")
        # The monitor stores a change within a few seconds.
        time.sleep(4)
        return self

    def start(self, count, host, command="virsh start"):
        host.run(f"{command} {self.name}")
        return self.finds(count, host)


@pytest.fixture(scope="session")
def west(hosts):
    """A second cluster, whose only host is also its hypervisor."""
    host = hosts.add_host("west")
    hosts.set_up_storage(host)
    host.become_hypervisor()
    host.run("systemctl start ogee-snapclone")
    return host


@with_sealing_guest
def test_control_without_its_state_volume_a_vm_loses_its_tpm(rig):
    vm = SealedVm(rig).create(rig.hv1)
    rig.hv1.run(f"""virsh destroy {vm.name}
        virsh metadata {vm.name} urn:ogee:state --remove --config
        virsh dumpxml --inactive --security-info {vm.name} >/share/{vm.name}.xml""")
    rig.hv2.run(f"virsh define /share/{vm.name}.xml")
    with pytest.raises(AssertionError, match=r"expected 1: \[\('', '1', '0', '0'\)\]"):
        vm.start(1, rig.hv2)


@with_sealing_guest
def test_sealed_secret_survives_undelete_rollback_and_other_hosts(rig):
    hv1, hv2 = rig.hv1, rig.hv2
    vm = SealedVm(rig).create(hv1)
    name = vm.name
    hv1.run(f"{VM} snapshot {name} first; virsh destroy {name}")
    undo = re.search(r"ogee (vm undelete \S+)", hv1.run(f"{VM} rm {name}"))[1]
    hv2.run(f"{AS_OPERATOR} {undo}")
    vm.start(1, hv2)

    say("an edit reaches the other hosts, and a live migration moves the state")
    hv2.run(f"virsh desc {name} --config edited")
    hv2.run(f"virsh migrate --live --persistent {name} qemu+ssh://hv1/system")
    wait_for("the edit", lambda: "edited" in hv1.run(f"ogee vm start {name} --show-definition"))
    hv1.wait_until(f"grep -q settled /var/lib/ogee-vm/$(virsh domuuid {name}).json")
    hv1.run(f"virsh destroy {name}")
    vm.start(2, hv1)
    hv1.run(f"virsh destroy {name}; virsh desc {name} --config again")
    wait_for("the edit", lambda: "again" in hv2.run(f"ogee vm start {name} --show-definition"))
    assert f"ogee vm start {name}" in hv2.refuses(f"virsh start {name}")

    say("an edit that is stored while another host starts the VM is not refused there")
    hv2.run(f"""mkdir -p /opt/{name}; cat >/opt/{name}/virsh <<'END'
#!/bin/sh
if [ "$1" = start ] && mkdir /opt/{name}/edited 2>/dev/null; then
    /usr/bin/virsh -c qemu+ssh://hv1/system desc {name} --config again-and-late
    for _ in $(seq 100); do
        ogee vm start {name} --show-definition | grep -q again-and-late && break
        sleep 0.2
    done
fi
exec /usr/bin/virsh "$@"
END
        chmod +x /opt/{name}/virsh""")
    vm.start(3, hv2, f"PATH=/opt/{name}:$PATH ogee vm start")
    assert "again-and-late" in hv2.run(f"virsh dumpxml {name}")

    say("a rollback takes everything back")
    hv2.run(f"virsh destroy {name}; {VM} rollback {name} first")
    assert "again" not in hv2.run(f"virsh dumpxml {name}")
    vm.start(1, hv2)

    say("it is restarted after the death of its host")
    protect(rig, name)
    hv2.power_off()
    vm.finds(2, hv1)


def protect(rig, name, hosts=1):
    rig.hv1.run(f"{VM} set {name} --restart on")

    def is_protected():
        restart = next(it for it in rig.storage.ogee("vm ls") if it["name"] == name)["restart"]
        return len(restart["hosts"]) == hosts and not restart["trouble"]

    wait_for(f"{hosts} other hosts that can run {name}", is_protected, pause=1)


@with_sealing_guest
def test_sealed_secret_survives_restore_mirror_and_export(rig, west):
    hv1, repo = rig.hv1, "--repo file:///share/repo"
    vm = SealedVm(rig).create(hv1)
    name = vm.name
    hv1.run(f"{AS_OPERATOR} backup init {repo}")
    assert "TPM secrets" in hv1.run(f"{VM} backup {name} {repo} 2>&1")
    frozen = {it["volume"] for it in west.ogee(f"backup ls {repo}") if it["frozen"]}
    assert frozen == {name, f"{name}-state"}

    say("into an empty cluster")
    assert "--assign" in west.refuses(f"ogee vm restore {name} {repo}")
    west.run(f"ogee vm restore {name} {repo} --assign group:all")
    vm.start(1, west)
    west.run(f"virsh destroy {name}; ogee vm rm {name}; ogee trash empty --yes")

    say("as a copy beside the original, and in place")
    copy = SealedVm(rig, f"{name}-copy")
    assert "--replace" in hv1.refuses(f"{VM} restore {name} {repo}")
    hv1.run(f"{VM} restore {name} {repo} --as {copy.name}")
    copy.start(1, hv1)
    hv1.run(f"virsh destroy {copy.name}; virsh destroy {name}")
    vm.start(1, hv1)
    rig.hv2.refuses(f"{VM} restore {name} {repo} --replace")
    hv1.run(f"virsh destroy {name}; {VM} restore {name} {repo} --replace")
    vm.start(1, hv1)

    say("at the second site, although the policy names only the disk")
    rig.storage.run("systemctl start ogee-snapclone")
    token = re.search(r"ogee\S*1\.\S+", rig.storage.run("ogee peer invite west"))[0]
    west.run(f"ogee peer add east {token}")
    rig.storage.run(f"ogee policy create dr --mirror-to west --volume {name} --flatten-clones")
    west.wait_until(f"ogee mirror sync {name} && ogee volume show {name}-state")
    west.run(f"ogee mirror sync {name}; ogee mirror promote --peer east --force")
    west.run(f"ogee volume assign {name} group:all; ogee volume assign {name}-state group:all")
    vm.start(2, west, "ogee vm start")
    west.run(f"virsh destroy {name}")

    say("out of Ogee")
    hv1.run(f"{VM} export {copy.name} /share/exported")
    assert "ogee" not in Path(f"share/exported/{copy.name}.xml").read_text().lower()
    rig.hv2.run(f"systemctl stop ogee-host; virsh define /share/exported/{copy.name}.xml")
    copy.start(2, rig.hv2)


def backed_up_vm(rig, volume=None):
    """The name of a stopped VM on hv1, and the options to restore it from its own repository."""
    name = Vm(rig, "vhost-user", volume).define([rig.hv1]).name
    repo = f"--repo file:///share/{name}-repo"
    rig.hv1.run(f"{VM} import {name}; {AS_OPERATOR} backup init {repo}; {VM} backup {name} {repo}")
    return name, f"{repo} --trust-definition"


def test_a_restored_vm_keeps_its_backups_and_its_copy_has_none(rig):
    hv1, (name, options) = rig.hv1, backed_up_vm(rig)
    # While the original volumes are in the trash, the restored ones cannot adopt their disk ids.
    hv1.run(f"{VM} rm {name}; {VM} restore {name} {options}")
    hv1.run(f"{VM} restore {name} {options} --as {name}-old")
    hv1.run(f"{VM} restore {name} {options} --replace")
    reason = hv1.refuses(f"{VM} restore {name}-old {options} --replace")
    assert "found no backup" in reason and reason.count("ogee backup ls --repo") == 1, reason


def test_a_restore_overwrites_only_the_vm_that_it_names(rig):
    hv1, (name, options) = rig.hv1, backed_up_vm(rig)
    backup = rig.storage.ogee(f"backup ls --repo file:///share/{name}-repo")[0]["backup"]
    replace = f"{options} --replace --backup {backup}"
    assert f"now called {name};" in hv1.refuses(f"{VM} restore another {replace}")
    hv1.run(f"{VM} restore {name} {replace}")


def test_a_deleted_vm_in_a_folder_is_restored_by_its_name(rig):
    name, options = backed_up_vm(rig, new_volume(rig, name=f"prod/{new_name('disk')}"))
    assert f"prod/{name}-state" in rig.hv1.run(f"{VM} rm {name} >&2; {VM} restore {name} {options}")


@with_sealing_guest
def test_a_policy_freezes_the_guest_if_it_can(rig):
    vm, without_agent = SealedVm(rig).create(rig.hv1), Vm(rig, "vhost-user").define().start(rig.hv1)
    rig.storage.run(f"""systemctl start ogee-snapclone
        ogee repo add main file:///var/lib/ogee-service/main --save /root/main.toml
        ogee policy create nightly --volume {vm.name} --volume {without_agent.volume} \
            --at 02:00 --keep daily=7 --repo main""")

    def frozen_after_a_run():
        before = {it["backup"] for it in rig.storage.ogee("backup ls")}
        rig.storage.run("ogee policy run nightly")

        def new():
            found = [it for it in rig.storage.ogee("backup ls")
                     if it["backup"] not in before and not it["only_parent"]]
            return len(found) == 3 and found

        return {it["volume"] for it in wait_for("three backups", new, pause=1) if it["frozen"]}

    assert frozen_after_a_run() == {vm.name, f"{vm.name}-state"}
    status = f"""virsh qemu-agent-command {vm.name} '{{"execute":"guest-fsfreeze-status"}}'"""
    assert "thawed" in rig.hv1.run(status)
    assert "only crash-consistent" in json.dumps(rig.storage.ogee("task ls"))
    # To libvirt, the agent of a stopped process is one that hangs.
    rig.hv1.run(f"kill -STOP $(cat /run/libvirt/qemu/{vm.name}.pid)")
    assert frozen_after_a_run() == set()
    rig.hv1.run(f"kill -CONT $(cat /run/libvirt/qemu/{vm.name}.pid)")
    rig.hv1.wait_until(f"{status} | grep thawed")


def test_a_stored_definition_gets_nothing_of_another_host(rig):
    vm = Vm(rig, "vhost-user").define([rig.hv1])
    other = new_volume(rig)
    rig.hv1.run(f"""{VM} import {vm.name}; truncate -s 1M /root/file
        virsh attach-disk {vm.name} /root/file vdb --config
        ogee volume libvirt-xml {other} --disk-only --target vdc >/root/other.xml
        virsh attach-device {vm.name} /root/other.xml --config""")
    rig.hv2.wait_until(f"ogee vm start {vm.name} --show-definition | grep vdc")
    reason = rig.hv2.refuses(f"ogee vm start {vm.name} --define-only")
    assert "writes to a file of its host" in reason and f"vdc is {other}" in reason, reason
    assert vm.name not in rig.hv2.run("virsh list --all")
    rig.hv2.refuses(f"{VM} set {vm.name} --restart on")
    rig.hv2.run(f"ogee vm start {vm.name} --define-only --trust-definition")


def test_a_refused_start_leaves_no_definition_behind(rig):
    vm = Vm(rig, "vhost-user").define([rig.hv1]).start(rig.hv1)
    rig.hv1.run(f"{VM} import {vm.name}")
    assert "hv1" in rig.hv2.refuses(f"ogee vm start {vm.name}")
    assert vm.name not in rig.hv2.run("virsh list --all")
    rig.hv2.run(f"ogee vm start {vm.name} --define-only")
    rig.hv2.refuses(f"ogee vm start {vm.name}")
    assert vm.name in rig.hv2.run("virsh list --all")


def test_a_renamed_vm_is_found_by_its_new_name_on_all_hosts(rig):
    vm = Vm(rig, "vhost-user").define([rig.hv1])
    new = f"{vm.name}-renamed"
    rig.hv1.run(f"{VM} import {vm.name}")
    rig.hv2.run(f"ogee vm start {vm.name} --define-only")
    rig.hv1.run(f"virsh domrename {vm.name} {new}")
    rig.hv2.wait_until(f"ogee vm start {new} --show-definition")
    rig.hv2.run(f"ogee vm start {new} --define-only; virsh dominfo {new}")
    rig.hv2.run(f"{VM} rm {new}; {VM} undelete {new}; virsh start {new}; virsh destroy {new}")


def test_a_socket_admits_only_the_qemu_of_its_vm(rig):
    """A read-only NBD socket has room for any number of clients, so nothing else refuses them."""
    image = f"{new_volume(rig)}@v1"
    rig.storage.run(f"ogee snapshot create {image}")
    Vm(rig, "nbd", image).define().start(rig.hv1)
    socket = rig.hv1.ogee("volume attached")[0]["socket"]
    look = f"qemu-img info 'nbd+unix:///?socket={socket}'"
    assert rig.hv1.attempt(look).returncode != 0
    rig.hv1.run(f"ogee volume attach {image} --nbd --read-only; {look}")


def test_a_qemu_that_cannot_reach_its_socket_is_explained(rig):
    vm = Vm(rig, "vhost-user").define([rig.hv1])
    settings = "/etc/ogee/host.conf"
    rig.hv1.run(f"""{VM} import {vm.name}; echo OGEE_SOCKET_GROUP=ogee-host >>{settings}
        systemctl restart ogee-host""")
    try:
        assert "does not connect" in rig.hv1.refuses(f"ogee vm start {vm.name}")
    finally:
        rig.hv1.run(f"sed -i /^OGEE_SOCKET_GROUP/d {settings}; systemctl restart ogee-host")
    assert rig.hv1.active_domains() == []


@pytest.fixture
def outside(rig):
    """A verifying VM on hv1 with a qcow2 file, a raw file and a block device of 256 MiB."""
    vm = Vm(rig, "nbd", contents={disk: BLANK for disk in ("vda", "vdb", "vdc")}).define([rig.hv1])
    device = run(f"truncate -s 256M {vm.name}.lv; losetup --find --show {vm.name}.lv").strip()
    rig.hv1.run(f"""cd /var/lib/libvirt/images; mknod {vm.name}.lv b 7 {device.removeprefix("/dev/loop")}
        qemu-img create -q -f qcow2 {vm.name}.qcow2 32M; truncate -s 48M {vm.name}.raw
        virsh detach-disk {vm.name} vda --config
        virsh attach-disk {vm.name} $PWD/{vm.name}.qcow2 vda --config --subdriver qcow2
        virsh attach-disk {vm.name} $PWD/{vm.name}.raw vdb --config
        virsh attach-disk {vm.name} $PWD/{vm.name}.lv vdc --config --sourcetype block""")
    yield vm
    run(f"losetup --detach {device}")


def test_a_running_vm_with_three_disks_moves_in(rig, outside):
    vm, host = outside.start(rig.hv1), rig.hv1
    before, slowly = rig.volumes(), f"exec {VM} import {vm.name} --bandwidth 1M"

    def interrupt_a_copy():
        with Daemon("import", host.command(slowly)) as command:
            wait_for("three copies", lambda: command.check_running()
                     or host.run(f"virsh dumpxml {vm.name}").count("<mirror ") == 3)
            host.run(f"pkill -9 -f '^ogee .* vm import {vm.name}'")
        assert "/run/ogee" not in host.run(f"virsh domblklist {vm.name}; virsh dumpxml --inactive {vm.name}")
        vm.check()

    interrupt_a_copy()
    host.run(f"{VM} import {vm.name} --cancel")
    assert rig.volumes() == before
    interrupt_a_copy()
    say("a copy that has stopped is stale, and is made again")
    host.run(f"virsh blockjob {vm.name} vda --abort")
    vm.check()
    host.run(f"for disk in vdb vdc; do virsh blockjob {vm.name} $disk --bandwidth 0; done")
    say(host.run(f"{VM} import {vm.name}"))
    vm.check()
    assert rig.volumes() - before == {f"{vm.name}-{it}" for it in ("vda", "vdb", "vdc", "state")}
    assert 0 < vm.counted_bytes("vdc") < 32 << 20
    # That was the block device, which arrives as data. The holes of a file arrive as write-zeroes.
    assert rig.storage.ogee(f"volume show {vm.name}-vdb")["space"]["volume_bytes"] < 32 << 20
    host.run(f"cd /var/lib/libvirt/images; ls {vm.name}.qcow2 {vm.name}.raw {vm.name}.lv")
    vm.destroy()
    vm.read_consoles()
    rig.hv2.run(f"ogee vm start {vm.name}")
    vm.booted_on(rig.hv2)


def test_a_stopped_vm_moves_in_without_running(rig, outside):
    vm = outside.start(rig.hv1)
    vm.destroy()
    rig.hv1.run(f"{VM} import {vm.name}")
    assert rig.hv1.active_domains() == [] and not vm.new_reports(rig.hv1)
    vm.start(rig.hv1)
