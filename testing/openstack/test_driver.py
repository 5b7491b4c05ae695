"""What Tempest does not look at: the volumes' data, the cluster's state, and attached hosts."""

import functools
import hashlib
import json
import os
import uuid
from pathlib import Path
from xmlrpc.client import ServerProxy

import pytest

from harness import MIB, TIMEOUT_SECONDS, Failure
from harness.cli import attempt, ogee
from harness.linux import Linux
from harness.namespaces import SUBNET
from harness.waiting import listens, wait_for
from openstack import system
from openstack.cloud import GLANCE

GIB = 1 << 30


def same(found, wanted):
    if found != wanted:
        raise Failure(f"found {found!r:.300}, but wanted {wanted!r:.300}")


def reach(cloud, kind, name, *states):
    def poll():
        found = cloud.cinder(f"{kind}s/{name}")[kind]
        if found["status"].startswith("error"):
            raise Failure(f"{kind} {name}: {found['status']}")
        return found["status"] in states and found
    return wait_for(f"{kind} {name} to be {states}", poll, pause=1, timeout=1800)


def make(cloud, kind, **fields):
    name = cloud.cinder(f"{kind}s", {kind: fields})[kind]["id"]
    return reach(cloud, kind, name, "available")["id"]


def make_type(cloud, pool, qos=None, **specs):
    name = str(uuid.uuid4())
    specs |= {"volume_backend_name": "ogee", "ogee_pool": pool}
    fields = {"name": name, "extra_specs": specs}
    made = cloud.cinder("types", {"volume_type": fields})["volume_type"]["id"]
    if qos:
        qos = cloud.cinder("qos-specs", {"qos_specs": {"name": name, **qos}})["qos_specs"]["id"]
        cloud.cinder(f"qos-specs/{qos}/associate?vol_type_id={made}")
    return made


class Volume:
    def __init__(self, cloud, size=1, **fields):
        self.cloud, self.id = cloud, make(cloud, "volume", size=size, **fields)
        self.disk = f"disk:{self.record()['provider_id']}"

    def record(self):
        return reach(self.cloud, "volume", self.id, "available", "in-use")

    def act(self, action, **fields):
        answer = self.cloud.cinder(f"volumes/{self.id}/action", {action: fields})
        self.record()
        return answer

    def refuse(self, said, action, **fields):
        """The action must fail with these words."""
        try:
            self.act(action, **fields)
        except Failure as refusal:
            same(said in str(refusal) or refusal, True)
        else:
            raise Failure(f"{action} has accepted {fields}")

    def info(self):
        return ogee(f"volume show {self.disk}")

    def is_gone(self):
        return attempt(f"volume show {self.disk}").returncode != 0

    def hosts(self):
        return [each["nqn"] for each in ogee(f"nvme show {self.disk}")["hosts"]]

    def edit(self, **fields):
        """Puts the record into a state that the API reaches only with a real host's work."""
        values = ", ".join(f"{name}='{value}'" for name, value in fields.items())
        self.cloud.run(f"mariadb cinder -e \"update volumes set {values} where id='{self.id}'\"")

    def check(self, data):
        """The volume must begin with these bytes, and a MiB of zeros."""
        ogee(f"image export {self.disk} copy --format raw")
        with open("copy", "rb") as copy:
            os.remove("copy")
            same(copy.read(len(data) + MIB), data + bytes(MIB))


@functools.cache
def host(number):
    """A guest that runs compute.py."""
    ip = f"{SUBNET}.{number}"
    guest = Linux(name=f"compute{number}", root=system.installed() / "root.img", lan_ip=ip)
    guest.put("/compute.py", Path(__file__).with_name("compute.py").read_text())
    guest.run(f"""echo 127.0.0.1 localhost {guest.name} >/etc/hosts; : >/etc/resolv.conf
        python3 /compute.py &>/dev/console &""")
    wait_for(guest.name, lambda: listens((ip, 8000)), timeout=900)
    guest.nova = ServerProxy(f"http://{ip}:8000")
    guest.connector = guest.nova.properties(ip)
    return guest


class Attachment:
    """Makes the calls that nova-compute makes."""

    def __init__(self, volume, guest, server=None):
        self.cloud, self.guest, self.server = volume.cloud, guest, server or str(uuid.uuid4())
        made = self.cloud.cinder("attachments", {"attachment": {
            "volume_uuid": volume.id, "instance_uuid": self.server, "connector": guest.connector,
        }})["attachment"]
        self.id, self.info = made["id"], {"data": made["connection_info"]}
        self.nova("connect_volume")
        self.device = self.info["data"]["device_path"]
        self.cloud.cinder(f"attachments/{self.id}/action", {"os-complete": None})

    def nova(self, method, *more):
        result, self.info = json.loads(self.guest.nova.call(method, json.dumps([self.info, *more])))
        return result

    def start_write(self, mib=0):
        word = uuid.uuid4().hex
        self.guest.run(f"""printf '{word}%.0s' {{1..2048}} >/data; rm -f /done
            (dd if=/data of={self.device} bs=1M seek={mib} oflag=direct; touch /done) &""")
        return word.encode() * 2048

    def write(self, mib=0):
        data = self.start_write(mib)
        self.guest.run("until [ -e /done ]; do sleep 1; done")
        return data

    def check(self, data, mib=0):
        read = f"dd if={self.device} bs={len(data)} count=1 skip={mib * MIB}B iflag=direct"
        same(self.guest.run(f"{read} status=none | md5sum")[:32], hashlib.md5(data).hexdigest())

    def delete(self):
        self.cloud.cinder(f"attachments/{self.id}", method="DELETE")

    def detach(self):
        self.nova("disconnect_volume")
        self.delete()


def test_control_data_that_changed_behind_cinder_is_noticed(cloud):
    volume = Volume(cloud)
    volume.check(b"")
    ogee(f"volume bench {volume.disk} --rw write --bs 4k --runtime 1 --number-ios 1")
    with pytest.raises(Failure, match="but wanted"):
        volume.check(b"")


def test_images(cloud):
    """The image cache, a new image, a revert, clones and an upload have the right bytes."""
    old, new = os.urandom(5 * MIB) + bytes(MIB) + os.urandom(512), bytes(MIB) + os.urandom(512)
    fields = {"imageRef": cloud.add_image(old), "volume_type": make_type(cloud, "default")}
    first, second = Volume(cloud, 2, **fields), Volume(cloud, **fields)
    first.check(old)
    same(first.info()["size_bytes"], 2 * GIB)
    cached = second.info()["parent"].removeprefix("cinder/volume-")
    same(cloud.cinder(f"volumes/{cached}")["volume"]["name"], f"image-{fields['imageRef']}")
    snapshot = make(cloud, "snapshot", volume_id=second.id)
    second.act("os-reimage", image_id=cloud.add_image(new))
    Volume(cloud, source_volid=second.id).check(new)
    Volume(cloud, 3, snapshot_id=snapshot).check(old)
    second.act("revert", snapshot_id=snapshot)
    action = "os-volume_upload_image"
    image = second.act(action, image_name="copy", disk_format="qcow2")[action]["image_id"]
    same(cloud.call(f"{GLANCE}/v2/images/{image}")["status"], "active")
    Volume(cloud, imageRef=image).check(old)


def test_pools(cloud):
    """Retypes and migrations move a volume inside Ogee, and its limits follow its type."""
    stats = cloud.cinder("scheduler-stats/get_pools?detail=true")["pools"]
    stats = [each for each in stats if "@ogee#" in each["name"]]
    same({each["name"]: each["capabilities"]["total_capacity_gb"] for each in stats},
         {f"both@ogee#{each['name']}": round(each["usable_capacity_bytes"] / GIB, 2)
          for each in ogee("pool ls")})
    data = os.urandom(MIB)
    plain, limited = make_type(cloud, "default"), make_type(cloud, "fast", {"read_iops_sec": "500"})
    volume = Volume(cloud, imageRef=cloud.add_image(data), volume_type=plain)
    snapshot = make(cloud, "snapshot", volume_id=volume.id)
    for kind, *wanted in (limited, "fast", {"read_iops": {"rate": 500}}), (plain, "default", {}):
        volume.act("os-retype", new_type=kind, migration_policy="on-demand")
        for each in volume, Volume(cloud, snapshot_id=snapshot):
            same([each.info()["pool"], each.info()["limits"]], wanted)
            each.check(data)
    # An active-active Cinder ignores the pool in a migration's destination, and goes by the type.
    volume = Volume(cloud, volume_type=plain)
    ogee(f"volume move {volume.disk} --pool fast")
    volume.act("os-migrate_volume", cluster="both@ogee", lock_volume=True)
    same((volume.info()["pool"], volume.record()["migration_status"]), ("default", "success"))


def test_records(cloud):
    """Cinder's records of hosts are stale, mistyped or forgotten. Only the right host may write."""
    def connector(name):
        return {"host": name, "nqn": f"nqn.2026-01.example:{name}"}

    def join(name):
        made = cloud.cinder("attachments", {"attachment": {
            "volume_uuid": volume.id, "instance_uuid": str(uuid.uuid4()),
            "connector": connector(name)}})["attachment"]["id"]
        cloud.cinder(f"attachments/{made}/action", {"os-complete": None})
        return made

    volume = Volume(cloud, volume_type=make_type(cloud, "default", multiattach="<is> True"))
    dead, stale = join("dead"), join("stale")
    volume.refuse(": 500", "os-force_detach", attachment_id=dead, connector=connector("typo"))
    volume.act("os-force_detach", attachment_id=dead)
    join("forgotten")
    cloud.cinder(f"attachments/{stale}", method="DELETE")
    same(volume.hosts(), [connector("forgotten")["nqn"]])
    # That host's queued writes must not land in a restored backup.
    volume.act("os-reset_status", status="available", attach_status="detached")
    volume.edit(status="restoring-backup")
    cloud.cinder(f"volumes/{volume.id}/action",
                 {"os-initialize_connection": {"connector": connector("backup")}})
    same(volume.hosts(), [connector("backup")["nqn"]])


def test_swap(cloud):
    """After a copy between backends, Cinder swaps two records. Only the source is deleted."""
    volume = Volume(cloud)
    for copy in Volume(cloud), Volume(cloud):
        volume.edit(migration_status="migrating", previous_status="available")
        copy.edit(migration_status=f"target:{volume.id}")
        volume.act("os-migrate_volume_completion", new_volume=copy.id)
        wait_for("the deletion", volume.is_gone, pause=1)
        volume.disk = copy.disk
        volume.act("os-extend", new_size=2)
        same(volume.info()["size_bytes"], 2 * GIB)


def test_attach(cloud):
    """A host attaches and grows a volume, and keeps it through a retype and a gateway's death."""
    guest, volume = host(1), Volume(cloud, volume_type=make_type(cloud, "default"))
    disk = Attachment(volume, guest)
    same(guest.run("sort /sys/class/nvme/*/nvme*/ana_state").split(), ["inaccessible", "optimized"])
    first = disk.write()
    volume.act("os-extend", new_size=2)
    same(disk.nova("extend_volume", 2 * GIB), 2 * GIB)
    last = disk.write(2047)
    volume.act("os-retype", new_type=make_type(cloud, "fast"), migration_policy="on-demand")
    same(volume.info()["pool"], "fast")
    disk.check(first)
    owner = ogee(f"nvme show {volume.disk}")["owner"]
    cloud.daemons[owner].kill()
    first = disk.write()
    disk.check(last, 2047)
    cloud.start_gateway(owner)
    disk.detach()
    same((guest.run("ls /sys/class/nvme"), volume.info()["attached"]), ("", False))
    volume.check(first)


def test_sharing(cloud):
    """A host keeps its disk if its other attachment ends, or if another host is refused."""
    volume = Volume(cloud, volume_type=make_type(cloud, "default", multiattach="<is> True"))
    one, two = Attachment(volume, host(1)), Attachment(volume, host(1))
    one.delete()
    outsider = {"host": "other", "nqn": "nqn.2026-01.example:other"}
    for fault, said in ({"multipath": False}, "volume_use_multipath"), ({"nqn": "x"}, ": 500"):
        volume.refuse(said, "os-initialize_connection", connector=outsider | fault)
    volume.check(two.write())
    two.detach()
    same(volume.info()["attached"], False)


def test_migration(cloud):
    """A server migrates back and forth, and is then evacuated from a host that still writes."""
    volume = Volume(cloud)
    destination = Attachment(volume, host(1))
    for number in 2, 1, 2:
        source, destination = destination, Attachment(volume, host(number), destination.server)
        destination.check(source.write())
        source.detach()
    # A host that has returned has another namespace id.
    volume.act("os-extend", new_size=2)
    same(destination.nova("extend_volume", 2 * GIB), 2 * GIB)
    data = destination.write()
    volume.act("os-force_detach", attachment_id=destination.id)
    destination.start_write()
    successor = Attachment(volume, host(1))
    successor.check(data)
    # Cinder forgets this attachment without a word to the driver.
    successor.nova("disconnect_volume")
    volume.act("os-reset_status", status="available", attach_status="detached")
    Attachment(volume, host(2)).detach()
    same(volume.info()["attached"], False)
    volume.check(data)


def test_backup(cloud):
    """cinder-backup, in a guest, saves an attached volume and restores it."""
    guest, volume = host(2), Volume(cloud)
    guest.run("cp -r /usr/local/etc/cinder /etc")
    guest.put("/etc/cinder/cinder.conf", Path("system.root/etc/cinder/cinder.conf").read_text())
    guest.run("/usr/local/bin/cinder-backup &>/dev/console &")
    # Its last line at a start. The API lists the service before the scheduler knows it.
    guest.qemu.wait_to_say("Not migrating encryption keys", timeout=900)
    disk = Attachment(volume, host(1))
    data = disk.write()
    saved = make(cloud, "backup", volume_id=volume.id, force=True)
    disk.write()
    disk.detach()
    Volume(cloud, backup_id=saved).check(data)


def test_crash(cloud):
    """cinder-volume is killed while it copies an image. A second copy works, and so does delete."""
    slow = make_type(cloud, "default", {"write_bytes_sec": "65536"})
    volume, data = Volume(cloud, volume_type=slow), os.urandom(512)
    reimage = {"os-reimage": {"image_id": cloud.add_image(os.urandom(32 * MIB))}}
    cloud.cinder(f"volumes/{volume.id}/action", reimage)
    wait_for("the copy", lambda: volume.info()["attached"], pause=1)
    for name in "cinder-volume1", "cinder-volume2":
        cloud.kill(name)
        cloud.add_volume_service(name)
    volume.act("os-reset_status", status="available")
    volume.act("os-retype", new_type=make_type(cloud, "default"))
    volume.act("os-reimage", image_id=cloud.add_image(data))
    volume.check(data)
    cloud.cinder(f"volumes/{volume.id}", method="DELETE")
    wait_for("the deletion", volume.is_gone, pause=1)


def test_outage(cloud):
    """A cinder-volume that starts before Ogee serves as soon as Ogee does."""
    def capacities():
        stats = cloud.cinder("scheduler-stats/get_pools?detail=true")["pools"]
        return [each["capabilities"]["free_capacity_gb"] for each in stats]

    for name in "cinder-volume1", "cinder-volume2":
        cloud.daemons[name].stop()
    ogee("dev down")
    cloud.add_volume_service("cinder-volume3")
    wait_for("pools without room", lambda: not any(capacities()), pause=2)
    ogee(f"dev up --timeout {TIMEOUT_SECONDS}")
    wait_for("pools with room", lambda: all(capacities()), pause=2)
    Volume(cloud)
