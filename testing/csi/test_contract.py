"""The CSI calls, against a secure cluster and two kernels."""
import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from csi.nodes import BLOCK, EXT4, MIGRATING, XFS, Node, Plugin, by_id, join, refused, same
from harness import MIB
from harness.cli import ogee
from harness.cluster import mds, second_site
from harness.commands import run, succeeds
from harness.daemons import Daemon
from harness.waiting import say, wait_for

quick = pytest.mark.rig(suites="csi csi-quick")
controller = None
FOR_MACHINES = {"liveMigration": "true"}


def twice(call, *arguments, **fields):
    reply = call(*arguments, **fields)
    same(call(*arguments, **fields), reply)
    return reply


def create(name, mib, capability=BLOCK, **fields):
    return twice(controller.CreateVolume, name=name, range={"min": mib * MIB},
                 capabilities=[capability], **fields).volume.id


def reading(capability):
    return capability | {"mode": {"code": 3}}


def start_plugin(node):
    node.pid = node.start("plugin", f"ogee daemon csi node --mds {mds()} --tls-dir {node.certificate} "
                          "--csi-endpoint unix:///var/lib/kubelet/plugins/csi.ogee/csi.sock")
    node.connect_to_plugin()
    return node


def kill(node, *pids):
    for pid in pids:
        node.run(f"kill -KILL {pid}; while [ -e /proc/{pid} ]; do sleep 0.1; done")


class Use:
    """A volume on a node. Creating this publishes it at the controller."""

    def __init__(self, node, volume, capability):
        self.node = node
        self.volume = volume
        self.path = f"/run/pod-{volume}"
        self.staging = f"/run/with space/{volume}"
        self.fields = {"volume": volume, "capability": capability}
        twice(controller.ControllerPublishVolume, node=node.name, **self.fields)

    def stage(self, **more):
        self.node.plugin.NodeStageVolume(staging=self.staging, **self.fields | more)

    def publish(self, **more):
        self.node.plugin.NodePublishVolume(
            staging=self.staging, **self.fields, **{"path": self.path} | more)

    def unpublish(self, path=None):
        self.node.plugin.NodeUnpublishVolume(volume=self.volume, path=path or self.path)

    def unstage(self):
        self.node.plugin.NodeUnstageVolume(volume=self.volume, path=self.staging)

    def evict(self):
        twice(controller.ControllerUnpublishVolume, volume=self.volume, node=self.node.name)

    def up(self):
        self.stage()
        self.publish()
        return self

    def down(self):
        self.unpublish()
        self.unstage()
        self.evict()

    def mib(self):
        stats = self.node.plugin.NodeGetVolumeStats(volume=self.volume, path=self.path)
        return stats.usage[0].total // MIB

    def grow(self, mib):
        fields = {"volume": self.volume, "range": {"min": mib * MIB}}
        assert twice(controller.ControllerExpandVolume, **fields).node_must_expand
        same(twice(self.node.plugin.NodeExpandVolume, path=self.path, **fields).bytes, mib * MIB)

    def file(self):
        return self.path if "block" in self.fields["capability"] else f"{self.path}/file"

    def write_command(self, word):
        return f"echo {word} | dd of={self.file()} bs=4k conv=sync,fsync,notrunc oflag=direct"

    def write(self, word):
        self.node.run(self.write_command(word))

    def read(self):
        return self.node.run(f"dd if={self.file()} bs=4k count=1 iflag=direct").split("\n")[0]


@pytest.fixture(scope="module", autouse=True)
def started_controller(cluster):
    global controller
    operator = Path("secret")
    operator.mkdir()
    for name, text in ogee("daemon csi secret prod --tenant k8s")["items"][0]["stringData"].items():
        (operator / name).write_text(text)
    run(f"openssl x509 -in secret/cert.pem -checkend {20 * 365 * 86400}")
    assert not succeeds("ogee daemon csi probe --csi-endpoint csi.sock")
    Daemon("logs/controller", f"ogee daemon csi controller --csi-endpoint csi.sock --tls-dir {operator}")
    controller = Plugin("unix:csi.sock")
    same(controller.GetPluginInfo().name, "csi.ogee")
    run("ogee daemon csi probe --csi-endpoint csi.sock")
    wide = join("host", "wide", "--all-volumes")
    assert succeeds(f"ogee daemon csi node --csi-endpoint x --tls-dir {wide} 2>&1 | grep 'does not fit'")


def check_that_nothing_is_mapped():
    for node in Node.booted:
        same(node.mappings(), [])
        assert "/nbd1" not in node.run("cat /proc/self/mountinfo")


@pytest.fixture(scope="module")
def nodes():
    with ThreadPoolExecutor() as threads:
        booted = list(threads.map(lambda number: start_plugin(Node(number, "512M")), (1, 2)))
    yield booted
    check_that_nothing_is_mapped()


@pytest.fixture
def n1(nodes):
    return nodes[0]


@pytest.fixture
def n2(nodes):
    return nodes[1]


@quick
def test_volumes_and_snapshots():
    c = controller
    volume = create("../größe @1", 8, parameters={"iops": "500"})
    same(ogee(f"volume show {by_id(volume)}")["limits"]["iops"]["rate"], 500)
    refused("ALREADY_EXISTS", create, "../größe @1", 9, parameters={"iops": "500"})
    refused("ALREADY_EXISTS", create, "../größe @1", 8)
    refused("INVALID_ARGUMENT", create, "", 8)
    refused("INVALID_ARGUMENT", create, "bad", -1)
    refused("INVALID_ARGUMENT", create, "bad", 8, EXT4 | {"mode": MIGRATING["mode"]})
    refused("INVALID_ARGUMENT", create, "bad", 8, parameters={"colour": "red"})
    refused("RESOURCE_EXHAUSTED", create, "bad", 1 << 20)
    refused("OUT_OF_RANGE", c.CreateVolume, name="bad", capabilities=[XFS], range={"max": MIB})
    refused("NOT_FOUND", create, "bad", 8, source={"snapshot": {"id": f"{volume}@99"}})
    refused("NOT_FOUND", c.ControllerPublishVolume, volume=volume, node="no", capability=BLOCK)
    assert c.ValidateVolumeCapabilities(volume=volume, capabilities=[EXT4]).HasField("confirmed")
    assert not c.ValidateVolumeCapabilities(volume=volume, capabilities=[{}]).HasField("confirmed")
    assert 0 < c.GetCapacity().bytes <= (20 * 1024 - 8) * MIB
    same(c.ControllerExpandVolume(volume=volume, range={"min": 1}).bytes, 8 * MIB)

    refused("NOT_FOUND", create, "bad", 8, source={"volume": {"id": volume}},
            parameters={"pool": "nosuch"})
    clone = create("clone", 8, source={"volume": {"id": volume}}, parameters={"iops": "600"})
    same(ogee(f"volume show {by_id(clone)}")["limits"]["iops"]["rate"], 600)
    snapshots = [twice(c.CreateSnapshot, volume=volume, name=name).snapshot for name in "aä"]
    assert abs(snapshots[0].created.seconds - time.time()) < 86400
    refused("ALREADY_EXISTS", c.CreateSnapshot, volume=clone, name="a")
    same(len(c.ListSnapshots(volume=clone).entries), 0)
    for listing in c.ListVolumes, c.ListSnapshots:
        first = listing(limit=1)
        second = listing(limit=1, token=first.token)
        same([*first.entries, *second.entries, second.token], [*listing().entries, ""])
        refused("ABORTED", listing, token="bad")

    # Snapshots and clones outlive their sources.
    twice(c.DeleteVolume, id=volume)
    source = {"snapshot": {"id": snapshots[0].id}}
    restored = create("restored", 8, source=source)
    for snapshot in snapshots:
        same(c.ListSnapshots(id=snapshot.id).entries[0].snapshot, snapshot)
        twice(c.DeleteSnapshot, id=snapshot.id)
    same(create("restored", 8, source=source), restored)
    foreign = ogee("volume create foreign --size 1M")["disk_id"]
    for one in restored, "k8s/clone", by_id(clone), f"{clone}999", foreign:
        twice(c.DeleteVolume, id=one)
    ogee("volume show foreign")
    same([one.volume.id for one in c.ListVolumes().entries], [clone])
    same(len(c.ListSnapshots().entries), 0)

    join("host", "stolen")
    for far in "0" * 16 + clone[16:], "0" * 16 + "-999":
        refused("FAILED_PRECONDITION", c.DeleteVolume, id=far)
        refused("FAILED_PRECONDITION", c.ControllerUnpublishVolume, volume=far)
    same(ogee("volume show k8s/clone")["owner"], {"kind": "claim", "id": "clone", "name": "clone"})
    publish = {"volume": clone, "node": "stolen", "capability": BLOCK}
    ogee(f"volume hand-over k8s/clone --to-vm {'1' * 32} --name web")
    assert "VM web" in refused("FAILED_PRECONDITION", c.ControllerPublishVolume, **publish)
    refused("FAILED_PRECONDITION", c.DeleteVolume, id=clone)
    ogee("volume hand-over k8s/clone --to-nobody")
    ogee("volume assign k8s/clone group:all")
    assert "a group" in refused("FAILED_PRECONDITION", c.ControllerPublishVolume, **publish)
    ogee("volume unassign k8s/clone group:all")
    c.ControllerPublishVolume(volume=clone, node="stolen", capability=BLOCK)
    same(list(c.ListVolumes().entries[0].published.nodes), ["stolen"])
    refused("FAILED_PRECONDITION", c.DeleteVolume, id=clone)
    ogee("access revoke stolen")
    c.ControllerUnpublishVolume(volume=clone)
    c.DeleteVolume(id=clone)


@pytest.mark.usefixtures("nodes")
@quick
def test_access_modes():
    c = controller
    assert "liveMigration" in refused("INVALID_ARGUMENT", create, "modes", 8, MIGRATING)
    for value in "false", "yes":
        refused("INVALID_ARGUMENT", create, "modes", 8, MIGRATING,
                parameters={"liveMigration": value})
    volume = ogee("volume create k8s/static --size 8M")["disk_id"]

    def publish(node, capability):
        c.ControllerPublishVolume(volume=volume, node=node, capability=capability)
    assert c.ValidateVolumeCapabilities(volume=volume, capabilities=[MIGRATING]).why_not
    advice = refused("INVALID_ARGUMENT", publish, "n1", MIGRATING).split(": ogee ")[1]
    ogee(advice.replace("VOLUME", "k8s/static"))
    modes = MIGRATING, reading(BLOCK), BLOCK
    for mode in modes:
        twice(publish, "n1", mode)
        for other in modes:
            if other != mode:
                refused("ALREADY_EXISTS", publish, "n1", other)
                refused("FAILED_PRECONDITION", publish, "n2", other)
        if mode != BLOCK:
            publish("n2", mode)
        c.ControllerUnpublishVolume(volume=volume)


@quick
def test_group_snapshots():
    c = controller
    take, get, delete = (getattr(c, f"{verb}VolumeGroupSnapshot")
                         for verb in ("Create", "Get", "Delete"))
    a, b = create("member-a", 8), create("member-b", 8)
    for bad in [], [a, a]:
        refused("INVALID_ARGUMENT", take, name="g", volumes=bad)
    refused("NOT_FOUND", take, name="g", volumes=[a, f"{b}999"])
    group = take(name="g", volumes=[a, b]).group
    same(take(name="g", volumes=[b, a]).group, group)
    same({(one.volume, one.group) for one in group.snapshots}, {(a, group.id), (b, group.id)})
    refused("ALREADY_EXISTS", take, name="g", volumes=[a])
    single = c.CreateSnapshot(volume=a, name="single").snapshot.id
    refused("ALREADY_EXISTS", take, name="single", volumes=[a])
    ids = [one.id for one in group.snapshots]
    for wrong in ids[:1], [*ids, single]:
        refused("INVALID_ARGUMENT", delete, id=group.id, snapshots=wrong)
    far = ["0" * 16 + handle[16:] for handle in (group.id, *ids)]
    refused("FAILED_PRECONDITION", delete, id=far[0], snapshots=far[1:])
    same(get(id=group.id, snapshots=ids).group, group)

    # A deletion is interrupted, repeated, and arrives once more when the name has a new group.
    c.DeleteSnapshot(id=ids[0])
    refused("NOT_FOUND", get, id=group.id, snapshots=ids)
    delete(id=group.id, snapshots=ids)
    newer = take(name="g", volumes=[a, b]).group
    delete(id=group.id, snapshots=ids)
    c.DeleteVolume(id=a)
    same(take(name="g", volumes=[a, b]).group, newer)


@quick
def test_control_a_leftover_mapping_and_a_lost_write_are_noticed(n1):
    volume = create("control", 8)
    ogee(f"snapshot create {by_id(volume)}@empty")
    use = Use(n1, volume, BLOCK).up()
    use.write("kept")
    with pytest.raises(AssertionError):
        check_that_nothing_is_mapped()
    use.down()
    ogee(f"snapshot rollback {by_id(volume)}@empty")
    use = Use(n1, volume, BLOCK).up()
    assert "kept" not in use.read(), "the read came from a cache"
    use.down()
    ogee(f"snapshot rm {by_id(volume)}@empty --now")
    controller.DeleteVolume(id=volume)


def first_bytes(volume):
    return run(f"ogee image export {by_id(volume)} - | head -c 8 | tr -cd '[:print:]'")


@quick
def test_an_interrupted_format_starts_again_and_a_larger_clone_mounts_beside_its_source(n1):
    use = Use(n1, create("xfs", 2048, EXT4), EXT4)
    # The format is far from its end when we see the marker.
    ogee(f"volume set {by_id(use.volume)} --write-iops 1")
    refused("DEADLINE_EXCEEDED", use.stage, timeout=1)
    wait_for("the marker", lambda: first_bytes(use.volume) == "ogee csi", pause=0.25)
    refused("ABORTED", use.unstage)
    kill(n1, n1.pid)
    ogee(f"volume set {by_id(use.volume)} --write-iops none")
    start_plugin(n1)
    use = Use(n1, use.volume, XFS).up()
    use.write("source")
    clone = Use(n1, create("larger", 3072, XFS, source={"volume": {"id": use.volume}}), XFS).up()
    same(clone.read(), "source")
    assert use.mib() < 2048 and clone.mib() > 2900
    use.down()
    clone.down()
    run(f"ogee image export {by_id(clone.volume)} xfs.raw && xfs_repair -n xfs.raw")


@quick
def test_one_byte_of_data_prevents_a_format(n1):
    run("truncate -s 20M byte.raw && printf x >>byte.raw && truncate -s 32M byte.raw")
    ogee("image import byte.raw k8s/byte --format raw")
    use = Use(n1, ogee("volume show k8s/byte")["disk_id"], EXT4)
    assert "holds data" in refused("UNAVAILABLE", use.stage)
    refused("FAILED_PRECONDITION", use.publish)
    use.down()
    run("ogee image export k8s/byte - | cmp - byte.raw")


def test_a_handle_reaches_the_restored_volume_that_has_adopted_it(n1):
    repo = f"--repo file://{os.getcwd()}/repo"
    use = Use(n1, create("lost", 8), BLOCK).up()
    use.write("kept")
    use.down()
    ogee(f"backup init {repo}")
    ogee(f"backup create k8s/lost {repo}")
    ogee("volume rm k8s/lost --now")
    ogee(f"backup restore {use.volume} k8s/lost {repo}")
    refused("NOT_FOUND", Use, n1, use.volume, BLOCK)
    ogee("volume adopt k8s/lost")
    same(Use(n1, use.volume, BLOCK).up().read(), "kept")
    snapshot = twice(controller.CreateSnapshot, volume=use.volume, name="since").snapshot
    same(snapshot.volume, use.volume)
    use.down()
    twice(controller.DeleteVolume, id=use.volume)


def test_a_handle_of_another_site_reaches_its_secondary_only_after_a_promotion(n1):
    west = second_site("west")
    west("tenant create k8s")
    Path("far.raw").write_bytes(b"far\n".ljust(8 * MIB, b"\0"))
    west("image import far.raw k8s/far --format raw")
    handle = west("volume show k8s/far")["disk_id"]
    ogee(f"peer add west {west('peer invite east')['token']}")
    west("policy create dr --mirror-to east --tenant k8s")
    west("mirror sync")
    ogee("mirror rehearse k8s")
    assert "mirror promote" in refused("FAILED_PRECONDITION", Use, n1, handle, BLOCK)
    west("mirror demote k8s")
    ogee("mirror promote k8s")
    use = Use(n1, handle, BLOCK).up()
    same(use.read(), "far")
    assert ogee("volume show k8s/far")["attached"]
    use.down()
    ogee("mirror demote k8s")
    assert "demoted" in refused("FAILED_PRECONDITION", Use, n1, handle, BLOCK)
    refused("FAILED_PRECONDITION", controller.DeleteVolume, id=handle)
    west("dev down")


def test_data_that_cannot_be_read_prevents_a_format(n1):
    """Zeros replace the data on all replicas, so only its checksums show that there was any."""
    page = os.urandom(4096)
    Path("corruption.raw").write_bytes(page * 256 + bytes(31 * MIB))
    ogee("image import corruption.raw k8s/corruption --format raw")
    places = []
    for number in 1, 2, 3:
        blocks = os.open(f"ogee-dev/cs-{number}/data/blocks/0000", os.O_RDWR)

        def find_all():
            offsets = range(0, os.fstat(blocks).st_size, len(page))
            found = [(blocks, at) for at in offsets if os.pread(blocks, len(page), at) == page]
            return len(found) >= 256 and found
        places += wait_for("the data is in the block file", find_all)
    for blocks, at in places:
        os.pwrite(blocks, bytes(len(page)), at)
    use = Use(n1, ogee("volume show k8s/corruption")["disk_id"], EXT4)
    assert "checksum" in (why := refused("UNAVAILABLE", use.stage)), why
    use.down()
    assert not succeeds("ogee volume verify --sha256 k8s/corruption"), "the damaged data was overwritten"
    ogee("volume rm k8s/corruption --now")


@quick
def test_a_file_system_outlives_the_plugin_and_leaves_a_node_that_is_cut_off(n1, n2):
    old = Use(n1, create("ext4", 32, EXT4), EXT4).up().up()
    refused("FAILED_PRECONDITION", Use, n2, old.volume, EXT4)
    refused("NOT_FOUND", n2.plugin.NodeStageVolume, staging="/run/x", **old.fields)
    refused("ALREADY_EXISTS", old.stage, capability=XFS)
    refused("ALREADY_EXISTS", old.publish, read_only=True)
    refused("FAILED_PRECONDITION", old.unstage)
    old.publish(path="/run/reader", read_only=True)
    same(n1.run("findmnt -no VFS-OPTIONS /run/reader"), "ro,noatime")
    twice(old.unpublish, "/run/reader")
    old.grow(64)
    assert old.mib() > 48

    [mapping] = n1.mappings()
    kill(n1, n1.pid)
    old.write("alone")
    # Without --map-with, the end of the container takes these along.
    n1.run(f"fsfreeze -f {old.path}")
    kill(n1, mapping["supervisor_pid"], mapping["server_pid"])
    start_plugin(n1)
    n1.run(f"fsfreeze -u {old.path}")
    old.write("first")

    n1.cut_off()
    n1.plugin.Probe()
    n1.start("late", f"({old.write_command('late')} || touch /run/failed)")
    old.evict()
    new = Use(n2, old.volume, EXT4).up()
    same(new.read(), "first")
    new.write("second")
    new.down()
    # The volume is free, and still the old node does not get it.
    n1.reconnect()
    wait_for("the late write fails", lambda: n1.succeeds("test -e /run/failed"))
    back = Use(n1, old.volume, EXT4)
    refused("FAILED_PRECONDITION", back.publish, path="/run/next")
    old.unpublish()
    same(back.up().read(), "second")
    twice(back.down)
    run(f"ogee image export {by_id(old.volume)} ext4.raw && e2fsck -fn ext4.raw")


@quick
def test_a_block_volume_migrates(n1, n2):
    source = Use(n1, create("vm", 8, MIGRATING, parameters=FOR_MACHINES), MIGRATING).up().up()
    refused("INVALID_ARGUMENT", source.publish, read_only=True)
    source.grow(16)
    same(source.mib(), 16)
    source.write("one")
    cancelled = Use(n2, source.volume, MIGRATING).up()
    same(cancelled.read(), "one")
    cancelled.down()
    assert not ogee("volume show k8s/vm")["migration"]
    target = Use(n2, source.volume, MIGRATING).up()
    refused("FAILED_PRECONDITION", controller.ControllerPublishVolume, node="n3", **source.fields)
    assert ogee("volume show k8s/vm")["migration"]
    source.write("two")
    same(target.read(), "two")
    target.write("three")
    assert not n1.succeeds(source.write_command("late"))
    refused("FAILED_PRECONDITION", source.publish, path="/run/next")
    source.down()
    same(target.read(), "three")
    target.write("four")
    target.down()


@quick
def test_an_encrypted_volume_needs_its_secret_only_to_be_made_and_staged(n1):
    secret, parameters = {"team": "ab" * 32}, {"encryptionKey": "team"}
    refused("PERMISSION_DENIED", create, "secret", 16, parameters=parameters)
    refused("INVALID_ARGUMENT", create, "secret", 16, parameters=parameters, secrets=secret,
            source={"volume": {"id": create("plain", 8)}})
    use = Use(n1, create("secret", 16, EXT4, parameters=parameters, secrets=secret), EXT4)
    for wrong in {}, {"team": "cd" * 32}:
        assert "with key team" in refused("UNAVAILABLE", use.stage, secrets=wrong)
    use.stage(secrets=secret)
    use.publish()
    use.write("hidden")
    # A server that restarts after a rekey has never seen the new key.
    run(f"umask 077; mkdir keys; echo {secret['team']} >keys/team.key")
    ogee("key rotate team --key-dir keys")
    ogee("volume rekey --from-key team --key-dir keys")
    kill(n1, n1.mappings()[0]["server_pid"])
    same(use.read(), "hidden")
    use.down()
    same(n1.run("ls /run/ogee-csi-keys"), "")
    assert not succeeds(f"grep -r {secret['team']} logs")


def test_the_plugin_repairs_mappings_without_being_called(n1, n2):
    source = Use(n1, create("repaired", 8, MIGRATING, parameters=FOR_MACHINES), MIGRATING).up()
    target = Use(n2, source.volume, MIGRATING).up()
    # A new supervisor continues waiting.
    kill(n2, n2.mappings()[0]["supervisor_pid"])
    wait_for("the repair", lambda: n2.succeeds("grep restarted /run/ogee/nbd/*.log"))
    source.write("source")
    target.write("target")
    source.down()

    # No server will ever serve this device again, although the volume is still published here.
    ogee(f"volume detach {by_id(target.volume)} --force")
    kill(n2, n2.mappings()[0]["server_pid"])
    assert not n2.succeeds(target.write_command("late"))
    other = Use(n2, create("other", 8), BLOCK).up()
    assert not n2.succeeds(target.write_command("stray"))
    target.down()
    other.down()
    same(first_bytes(target.volume), "target")


def crashed_copy(node, name, capability, **fields):
    """A clone of a mounted file system. Only its journal knows the file."""
    source = Use(node, create(name, 16, capability, **fields), capability)
    source.stage(secrets=fields.get("secrets"))
    source.publish()
    source.write("synced")
    copy = create(f"{name}-copy", 16, reading(capability), source={"volume": {"id": source.volume}})
    source.down()
    return copy


def test_readers_on_two_nodes_find_what_was_only_in_the_journal(n1, n2):
    secrets = {"readers": "ef" * 32}
    encrypted = {"parameters": {"encryptionKey": "readers"}, "secrets": secrets}
    for name, capability, fields in ("dirty-ext4", EXT4, encrypted), ("dirty-xfs", XFS, {}):
        volume = crashed_copy(n1, name, capability, **fields)
        readers = [Use(node, volume, reading(capability)) for node in (n1, n2)]
        refused("FAILED_PRECONDITION", readers[0].stage, capability=capability)
        for reader in readers:
            twice(reader.stage, secrets=secrets)
        for reader in readers:
            twice(reader.publish)
            same(reader.read(), "synced")
            assert not reader.node.succeeds(reader.write_command("no"))
            reader.down()
    blank = Use(n1, create("blank", 16, EXT4), reading(EXT4))
    assert "data source" in refused("UNAVAILABLE", blank.stage)
    blank.down()
    same(ogee("volume show k8s/blank")["allocated_segments"], 0)


def test_a_reader_that_has_missed_a_writer_reaches_no_new_pod(n1, n2):
    volume = crashed_copy(n2, "missed", EXT4)
    reader = Use(n1, volume, reading(EXT4)).up()
    cached = f"head -n 1 {reader.file()}"
    same(n1.run(cached), "synced")
    # So the plugin never sees that the volume was away.
    n1.run(f"kill -STOP {n1.pid}")
    reader.evict()
    writer = Use(n2, volume, EXT4).up()
    writer.write("newer")
    writer.down()
    Use(n1, volume, reading(EXT4))
    same((n1.run(cached), reader.read()), ("synced", "newer"))
    n1.run(f"kill -CONT {n1.pid}")
    refused("FAILED_PRECONDITION", reader.publish, path="/run/next")
    assert "pod" in refused("UNAVAILABLE", reader.stage)
    reader.unpublish()
    reader.up()
    same(n1.run(cached), "newer")
    reader.down()


def test_a_raw_reader_outlives_its_plugin_but_not_a_writer_from_outside(n1, n2):
    reader = Use(n1, create("raw", 8), reading(BLOCK)).up()
    twice(reader.publish, read_only=True)
    assert not n1.succeeds(reader.write_command("no"))
    kill(n1, n1.pid, n1.mappings()[0]["supervisor_pid"])
    start_plugin(n1)
    wait_for("the repair", lambda: n1.mappings()[0]["state"] == "mapped", pause=0.5)
    assert not ogee("volume show k8s/raw")["attached"]
    reader.up().read()

    writer = Daemon("logs/outside", "ogee daemon nbd k8s/raw --socket outside.sock")
    wait_for("the disconnection", lambda: not n1.mappings(), pause=1)
    late = Use(n2, reader.volume, reading(BLOCK))
    assert "readers wait" in refused("UNAVAILABLE", late.stage)
    late.down()
    reader.down()
    refused("FAILED_PRECONDITION", Use, n1, reader.volume, reading(BLOCK))
    writer.stop()


def damaged(name, script):
    """Imports the file `image`, which the script makes."""
    run(f"rm -f image; {script}")
    ogee(f"image import image k8s/{name} --format raw")
    return ogee(f"volume show k8s/{name}")["disk_id"]


def damaged_ext4(name, damage):
    return damaged(name, f"""mkdir -p tree/folder; echo kept >tree/file
        mkfs.ext4 -q -b 4096 -d tree image 16M
        printf '{damage}\\nssv state 3\\n' | debugfs -w -f - image""")


def test_a_reader_gets_harmless_damage_repaired(n1):
    use = Use(n1, damaged_ext4("harmless", "sif file links_count 5"), reading(EXT4)).up()
    same(n1.run(f"stat -c %h {use.file()}"), "1")
    assert not n1.succeeds(use.write_command("no"))
    use.down()


def test_serious_damage_waits_for_a_person(n1):
    xfs = """truncate -s 300M image
        printf 'x\\n0 0\\nd--755 0 0\\nfile ---644 0 0 tree/file\\n$\\n' >p
        mkfs.xfs -q -p p image; xfs_db -x -c 'agi 0' -c 'write -d magicnum 0' image"""
    for volume, capability in [(damaged_ext4("serious", "unlink folder"), EXT4),
                               (damaged_ext4("serious-read", "unlink folder"), reading(EXT4)),
                               (damaged("serious-xfs", xfs), XFS)]:
        use = Use(n1, volume, capability)
        for _ in range(2):
            why = refused("UNAVAILABLE", use.stage)
        say(why)
        refused("FAILED_PRECONDITION", use.publish)
        n1.attempt(why.split("while the pod waits: ")[1].replace("e2fsck", "e2fsck -y"))
        same(use.up().read(), "kept")
        use.down()


def test_a_group_snapshot_keeps_the_order_of_writes(n1):
    uses = [Use(n1, create(name, 8), BLOCK).up() for name in ("log", "table")]
    writes = "; ".join(use.write_command("$n") for use in uses)
    n1.run(f"n=0; {writes}")
    n1.start("counter", f"(n=0; until rm /run/stop; do n=$((n+1)); {writes}; done)")
    seen = set()
    while len(seen) < 5:
        group = controller.CreateVolumeGroupSnapshot(
            name=f"order-{time.time_ns()}", volumes=[use.volume for use in uses]).group
        copies = {one.volume: create(one.id, 8, source={"snapshot": {"id": one.id}})
                  for one in group.snapshots}
        log, table = (int(first_bytes(copies[use.volume])) for use in uses)
        assert table <= log <= table + 1, (log, table)
        seen.add(log)
    n1.run("touch /run/stop; while [ -e /run/stop ]; do sleep 0.1; done")
    for use in uses:
        use.down()


def test_a_probe_fails_for_a_fault_of_the_node_but_not_of_the_cluster(n1):
    Daemon("logs/lonely", "ogee daemon csi controller --csi-endpoint lonely.sock --tls-dir secret "
           "--mds 127.0.0.1:1")
    Plugin("unix:lonely.sock").Probe()
    n1.cut_off()
    kill(n1, n1.pid)
    start_plugin(n1).plugin.Probe()
    n1.reconnect()
    n1.run("rmmod nbd")
    assert "modprobe nbd" in refused("FAILED_PRECONDITION", n1.plugin.Probe)
    n1.run("modprobe -d /run nbd nbds_max=0; mount -t tmpfs empty /usr/sbin")
    assert "mkfs.ext4" in refused("FAILED_PRECONDITION", n1.plugin.Probe)
    n1.run("umount /usr/sbin")
    n1.plugin.Probe()


def test_a_machine_starts_elsewhere_once_its_dead_node_is_fenced(n1, n2):
    dead = Use(n2, create("vm2", 8, MIGRATING, parameters=FOR_MACHINES), MIGRATING).up()
    dead.write("last")
    n2.cut_power()
    wait_for("the MDS notices", lambda: ogee(f"volume show {by_id(dead.volume)}")["client_gone"])
    new = Use(n1, dead.volume, MIGRATING)
    assert "does not answer" in refused("UNAVAILABLE", new.stage)
    dead.evict()
    same(new.up().read(), "last")
    new.down()
