"""A running VM moves in from a real Ceph cluster, which requires authentication."""

import contextlib
import uuid
from pathlib import Path

import pytest

from harness.commands import run
from harness.daemons import Daemon
from harness.namespaces import OWN_IP
from libvirt.hosts import AS_OPERATOR
from libvirt.vms import Vm

CEPH_CONF = """[global]
fsid = {fsid}
mon_host = {ip}
public_addr = {ip}
keyring = {folder}/keyring
run_dir = {folder}
log_to_file = false
mon_cluster_log_to_file = false
mon_data = {folder}/mon
osd_data = {folder}/osd
osd_objectstore = memstore
osd_pool_default_size = 1
"""
DISK = """<disk type='network' device='disk'>
  <driver name='qemu' type='raw' cache='none'/>
  <auth username='admin'><secret type='ceph' uuid='{secret}'/></auth>
  <source protocol='rbd' name='vms/{name}'><host name='{ip}' port='6789'/></source>
  <target dev='vda' bus='virtio'/>
</disk>"""


@contextlib.contextmanager
def ceph(folder):
    """One monitor and one OSD that keeps its data in memory. Yields the option for Ceph's tools."""
    fsid, conf = uuid.uuid4(), f"--conf {folder}/ceph.conf"
    (folder / "osd").mkdir(parents=True)
    (folder / "ceph.conf").write_text(CEPH_CONF.format(fsid=fsid, ip=OWN_IP, folder=folder))
    rights = "--cap mon 'allow *' --cap osd 'allow *'"
    run(f"""cd {folder}
        ceph-authtool --create-keyring keyring --gen-key --name mon. {rights}
        ceph-authtool keyring --gen-key --name client.admin {rights}
        ceph-authtool keyring --gen-key --name osd.0 {rights}
        ceph-mon {conf} --mkfs --id a --keyring keyring""")
    with Daemon("ceph-mon", f"ceph-mon {conf} -f --id a"):
        osd = uuid.uuid4()
        run(f"ceph {conf} osd new {osd} 0; ceph-osd {conf} --mkfs --id 0 --osd-uuid {osd}")
        with Daemon("ceph-osd", f"ceph-osd {conf} -f --id 0"):
            run(f"ceph {conf} osd pool create vms 1; rbd {conf} pool init vms")
            yield conf


@pytest.fixture
def secret(rig):
    """The UUID of a libvirt secret for Ceph, which only hv1 has."""
    name = uuid.uuid4()
    rig.hv1.run(f"""echo "<secret><uuid>{name}</uuid><usage type='ceph'><name>admin</name></usage>
        </secret>" | virsh secret-define /dev/stdin""")
    yield name
    rig.hv1.run(f"virsh secret-undefine {name}")


def test_a_running_vm_moves_in_from_rbd(rig, secret):
    host = rig.hv1
    vm = Vm(rig, "nbd").define([host])
    with ceph(Path("ceph").absolute()) as conf:
        run(f"""rbd {conf} create --size 256M vms/{vm.name}
            ceph {conf} auth get-key client.admin >share/ceph.key""")
        Path("share/rbd.xml").write_text(DISK.format(secret=secret, name=vm.name, ip=OWN_IP))
        host.run(f"""virsh secret-set-value {secret} --file /share/ceph.key
            virsh detach-disk {vm.name} vda --config
            virsh attach-device {vm.name} /share/rbd.xml --config""")
        vm.start(host)
        assert f"rbd:vms/{vm.name}" in host.run(f"{AS_OPERATOR} vm import {vm.name}")
        assert vm.name in run(f"rbd {conf} ls vms")
    # Neither the running guest nor the next boot may need Ceph or its secret.
    vm.check()
    assert 0 < vm.counted_bytes("vda") < 32 << 20
    vm.destroy()
    vm.read_consoles()
    rig.hv2.run(f"ogee vm start {vm.name}")
    vm.booted_on(rig.hv2)
