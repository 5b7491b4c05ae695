"""A test restore: one policy protects a fleet, ransomware strikes, and one command brings the site back.

The suite `operations-long` runs it with a few clones, and `lost-site` with --clones for --days.
A day is one run of the policy. The bucket is on MinIO, versioned and locked, and its users have
the policies of the guide. Checksums are compared with a model, not with the lost cluster.
"""

import hashlib
import json
import os
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path
from uuid import UUID

import pytest

from harness import MIB, ROOT, TIMEOUT_SECONDS
from harness.cli import attempt, command, ogee, text
from harness.cluster import mds
from harness.commands import run
from harness.daemons import Daemon
from harness.lan import Guest, cluster
from harness.s3 import LockedBucket
from harness.waiting import say, wait_for

PAGE, REPLICAS, SPACE_RATIO_MAX = 4096, 3, 1.2
BUCKET, PREFIX = "backup", "ogee"
SETTINGS = "size_bytes sector_bytes pool tenant labels limits parent owner".split()
# The disks of the first VM. They are never renamed or deleted.
BOOT_DISK, DATA_DISK = "vms/vm0", "vms/vm1"
GUEST_IMAGE = Path(os.environ.get("OGEE_CACHE", Path.home() / ".cache/ogee-vm"), "image")
rng = random.Random(73)


class Scale:
    """The size of the site. A test has its own process, and sets these first."""

    clones, days = 9, 3

    @classmethod
    def is_large(cls):
        return cls.clones >= 1000

    @classmethod
    def step_seconds(cls):
        """The limit for one step that visits all backups."""
        return TIMEOUT_SECONDS + cls.clones * cls.days


def in_parallel(work, items):
    with ThreadPoolExecutor(4) as threads:
        return list(threads.map(work, items))


def long_step(line):
    say(f"ogee {line}")
    print(run(command(line), timeout=Scale.step_seconds())[-1000:])


def new_page():
    """Unlike any other, and small in the bucket."""
    return rng.randbytes(16) * (PAGE // 16)


@dataclass
class Disk:
    """What a volume must hold: its template, and the pages that were written, by offset."""

    template: str
    pages: dict = field(default_factory=dict)


class Fleet:
    """Changes the cluster's volumes, and keeps a model of them."""

    def __init__(self):
        self.images = {"linux": (GUEST_IMAGE / "golden.raw").read_bytes()}
        for name in ("web", "db"):
            self.images[name] = b"".join(new_page() for _ in range(2 * MIB // PAGE))
        for name, image in self.images.items():
            Path("image").write_bytes(image)
            text(f"image import image templates/{name} --format raw")
            text(f"snapshot create templates/{name}@v1")
            text(f"snapshot share templates/{name}@v1")
        text(f"tenant create acme --volumes {2 * Scale.clones} --size 1T")
        self.disks, self.made = {}, 0
        for _ in range(Scale.clones):
            self.clone()
        self.write(list(self.disks))

    def clone(self, name=None):
        number, self.made = self.made, self.made + 1
        name = name or f"{'acme' if number % 3 == 2 else 'vms'}/vm{number}"
        template = "linux" if number % 100 == 0 else ("web", "db")[number % 2]
        text(f"volume clone templates/{template}@v1 {name} --label number={number}")
        if number % 5 == 1:
            text(f"volume set {name} --iops {5000 + number}")
        if number % 30 < 6 and name == f"vms/vm{number}":  # Some VMs, with two disks each.
            text(f"volume hand-over {name} --to-vm {UUID(int=number // 3, version=4)}")
        self.disks[name] = Disk(template)

    def write(self, names):
        """Writes a few pages of each, into the gap before the first partition."""
        for first in range(0, len(names), 32):
            batch = names[first:first + 32]
            with Daemon("nbd", command(["daemon", "nbd", "--socket", "nbd.sock", *batch])) as server:
                server.wait_to_say("ready:")
                for name in batch:
                    pages = {at: new_page() for at in rng.sample(range(PAGE, MIB, PAGE), 3)}
                    for at, page in pages.items():
                        Path(f"page-{at}").write_bytes(page)
                    writes = (f"-cwrite -s page-{at} {at} {PAGE}" for at in pages)
                    run(["qemu-io", "-f", "raw", *writes, f"nbd+unix:///{name}?socket=nbd.sock"])
                    self.disks[name].pages |= pages
                server.stop()

    def live_a_day(self, day):
        """All volumes must have a backup of their present content."""
        count = max(1, Scale.clones // 200)
        chosen = rng.sample(sorted(self.disks.keys() - {BOOT_DISK, DATA_DISK}), 4 * count)
        for renamed, damaged, reused, deleted in zip(*[iter(chosen)] * 4):
            text(f"volume rename {renamed} {renamed}-{day}")
            self.disks[f"{renamed}-{day}"] = self.disks.pop(renamed)
            self.damage_and_restore(damaged)
            text(f"volume rm {reused} --now")
            self.clone(reused)
            text(f"volume rm {deleted}")
            del self.disks[deleted]
            self.clone()
        self.write(rng.sample(sorted(self.disks), max(4, Scale.clones // 10)))

    def damage_and_restore(self, name):
        good, disk_id = dict(self.disks[name].pages), ogee(f"volume show {name}")["disk_id"]
        self.write([name])
        text(f"backup restore {disk_id} {name} --replace --repo main")
        self.disks[name].pages = good
        assert ogee(f"volume show {name}")["disk_id"] == disk_id

    def back_up_half_a_vm(self):
        """The restore must pass over this backup, and take both disks from the policy's group."""
        of_group = dict(self.disks[DATA_DISK].pages)
        self.write([DATA_DISK])
        text(f"backup create {DATA_DISK} --repo main")
        self.disks[DATA_DISK].pages = of_group

    def check_content(self):
        def check(item):
            name, disk = item
            content = bytearray(self.images[disk.template])
            for at, page in disk.pages.items():
                content[at:at + PAGE] = page
            assert ogee(f"volume verify --sha256 {name}")["sha256"] == hashlib.sha256(content).hexdigest(), name

        templates = {f"templates/{name}@v1": Disk(name) for name in self.images}
        in_parallel(check, (self.disks | templates).items())


def iam_policy(name):
    return json.loads((ROOT / f"docs/guide/s3-policies/{name}.json").read_text())


def new_site(bucket):
    """Starts an empty cluster. It knows the bucket as `main`, with the keys for backups."""
    hosts = cluster(size="4G")
    Path("snapclone.toml").write_text(f"""mds = {json.dumps(mds().split(","))}
        tls.dir = "{os.environ["OGEE_TLS_DIR"]}"
        tasks = 8
        [[repository]]
        name = "main"
        url = "s3://{BUCKET}/{PREFIX}"
        endpoint = "http://{bucket.address}"
        key_file = "{Path.cwd()}/repository.key"
        credentials = "{Path.cwd()}/backup.keys"
        """)
    os.environ["OGEE_REPO_CONFIG"] = os.path.abspath("snapclone.toml")
    return hosts


def start_snapclone():
    return Daemon("snapclone", command("daemon snapclone --config snapclone.toml"))


def back_up(bucket, day):
    """S3 fails every third day. Once, in a large test restore, for longer than any request waits."""
    with Daemon("run", command("policy run fleet")) as policy_run:
        if day % 3 == 2:
            time.sleep(Scale.clones / 500 if Scale.is_large() else 0)
            with bucket.outage():
                time.sleep(150 if Scale.is_large() and day == 2 else 2)
        assert policy_run.wait(Scale.step_seconds()) == 0, policy_run.said()
    say(f"day {day}: {policy_run.said().strip().splitlines()[-1]}")


def maintenance(bucket, *steps):
    """What another host does, with other keys."""
    for step in steps:
        long_step(f"backup {step} --repo s3://{BUCKET}/{PREFIX} --endpoint http://{bucket.address} "
                  "--key-file repository.key --credentials maintenance.keys")


def volumes():
    return {volume["path"]: volume for volume in ogee("volume ls -r") if not volume["folder"]}


def backups():
    return json.loads(run(command("--json backup ls --repo main"), timeout=Scale.step_seconds()))


def settings():
    of_volumes = {path: [volume[key] for key in SETTINGS] for path, volume in volumes().items()}
    return of_volumes | {tenant["name"]: tenant["quota"] for tenant in ogee("tenant ls")}


def used_bytes():
    """What volumes and snapshots take, by a count that the disks make from now on."""
    began = time.monotonic()

    def count():
        waited_ms = (time.monotonic() - began) * 1000
        space = json.loads(attempt("--json status").stdout)["space"]
        is_new = space["disks_counted"] == REPLICAS and space["counted_ms_ago"] < waited_ms
        return is_new and space["volume_bytes"] + space["snapshot_bytes"]

    return wait_for("a new count of the space", count)


def attack(intruder):
    """Backs up a ruined disk, and then overwrites and removes all that the keys allow."""
    def ruin(batch):
        assert not intruder.delete_many({"Key": key, "VersionId": version} for key, version in batch)
        overwritten = sum(intruder.attempt("PUT", key, body=b"pay")[0] == 200 for key, _ in batch)
        return overwritten, intruder.delete_many({"Key": key} for key, _ in batch[::2])

    guest = Guest(BOOT_DISK)
    guest.qemu_io(["write -P 66 0 64k"])
    guest.server.stop()
    text(f"backup create {BOOT_DISK} --repo main")
    versions = list(intruder.versions(f"{PREFIX}/"))
    outcomes = in_parallel(ruin, (versions[at:at + 500] for at in range(0, len(versions), 500)))
    overwritten, deleted = map(sum, zip(*outcomes))
    say(f"of {len(versions)} versions, {overwritten} are overwritten and {deleted} marked deleted")
    assert overwritten and deleted and attempt("backup ls --repo main").returncode != 0


def destroy(hosts):
    """Only the bucket and the keys are left."""
    for host in hosts:
        for server in host.servers:
            server.stop(signal.SIGKILL)
        run(f"umount {host.disk.data}; ip link delete {host.name}; ip netns delete {host.name}")
        for folder in (host.tls, *(server.data for server in host.servers)):
            shutil.rmtree(folder)
    run("rm -r ca client")


def boot(name):
    """The guest's writes go to a temporary file, so that the checksum stays."""
    guest = Guest(name)
    qemu = f"""qemu-system-x86_64 -nodefaults -display none -serial stdio -m 256 -no-reboot
        -M q35,graphics=off -accel tcg -drive file={guest.uri},format=raw,if=virtio,snapshot=on"""
    with Daemon("guest", qemu.split()) as machine:
        machine.wait_to_say("OGEE-GUEST-DATA-OK")
    guest.server.stop()


def lazy_volumes():
    """Each has one hydrate task."""
    return len(ogee("task ls --open"))


def restore_site(as_of):
    long_step(f"backup restore --all --lazy --as-of {as_of} --repo main")
    # A small site would be copied before any guest has booted.
    snapclone = Scale.is_large() and start_snapclone()
    boot(BOOT_DISK)
    assert (left := lazy_volumes()) > 0
    say(f"a guest has booted, and {left} volumes are still to be copied")
    with snapclone or start_snapclone():
        wait_for("the copy", lambda: not lazy_volumes(), 5 * Scale.is_large(), Scale.step_seconds())
    say("the copy has ended")


def lose_and_restore_the_site():
    bucket = LockedBucket(BUCKET)
    bucket.user("backup", iam_policy("backup"))
    bucket.user("maintenance", iam_policy("maintenance"))
    # More than the keys for backups may do: only the locks stop the intruder.
    rights = {"Effect": "Allow", "Resource": "arn:aws:s3:::*",
              "Action": ["s3:List*", "s3:PutObject", "s3:DeleteObject", "s3:DeleteObjectVersion"]}
    intruder = bucket.user("intruder", {"Version": "2012-10-17", "Statement": [rights]})
    run(f"umask 077; echo {rng.randbytes(32).hex()} >repository.key")
    maintenance(bucket, "init")
    hosts = new_site(bucket)
    text(["policy", "create", "fleet", "--all", "--cron", "0 0 29 2 *", "--repo", "main",
          "--keep", f"last={max(2, Scale.days // 4)}", "--parallel", "8"])
    fleet = Fleet()
    say(f"{Scale.clones} clones of three templates")
    with start_snapclone():
        for day in range(1, Scale.days + 1):
            if day > 1:
                fleet.live_a_day(day)
            back_up(bucket, day)
            if day % 10 == 0 or day == Scale.days:
                maintenance(bucket, "prune --grace 0", "gc --grace 0")
            if day == min(10, Scale.days):  # The locks outlast all shortened days.
                maintenance(bucket, "lock --for 2d")
    fleet.back_up_half_a_vm()
    as_of = datetime.now(timezone.utc).isoformat()
    old_settings, old_bytes, old_backups = settings(), used_bytes(), backups()
    old_ids = {path: volume["disk_id"] for path, volume in volumes().items()}

    attack(intruder)
    destroy(hosts)
    new_site(bucket)
    restore_site(as_of)

    with bucket.outage():  # No volume needs it any more.
        fleet.check_content()
    new_settings, new_bytes = settings(), used_bytes()
    for name in old_settings | new_settings:
        old, new = old_settings.get(name), new_settings.get(name)
        assert old == new, f"{name} was {old}, and is {new}"
    assert ogee(f"volume show {DATA_DISK}")["owner"]["kind"] == "vm"
    assert ogee("policy show fleet")["spec"]["paused"]
    say(f"every checksum is equal; {new_bytes / MIB:.1f} MiB for {old_bytes / MIB:.1f} MiB before")
    assert new_bytes <= SPACE_RATIO_MAX * old_bytes
    long_step("volume adopt --all")
    assert {path: volume["disk_id"] for path, volume in volumes().items()} == old_ids

    maintenance(bucket, f"rewind {as_of}")
    assert backups() == old_backups
    say(f"the same {len(old_backups)} backups are listed as before the attack")
    with start_snapclone():
        back_up(bucket, 1)
    text(f"backup verify {BOOT_DISK} --repo main")


def make_guest_image(_config):
    run([ROOT / "vm-tests/scripts/mkimage.sh", GUEST_IMAGE])


@pytest.mark.rig(suites="operations-long", downloads=[make_guest_image])
def test_a_site_comes_back_from_minio_after_ransomware():
    lose_and_restore_the_site()


# One step can take longer than the watchdog allows.
@pytest.mark.rig(suites="lost-site", downloads=[make_guest_image], watchdog=False,
                 strict_logs=False)
def test_a_large_site_comes_back(pytestconfig):
    Scale.clones, Scale.days = pytestconfig.getoption("clones"), pytestconfig.getoption("days")
    lose_and_restore_the_site()
