"""Follows docs/guide/disks.md: drives fail, and the command that status prints replaces them."""

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from harness.commands import capture, run
from harness.daemons import begin_faults
from harness.faults import LoopDisk
from harness.waiting import eventually, say, wait_for
from operations.installed import InstalledHost

# Makes ext4 answer with IO errors (EXT4_IOC_SHUTDOWN), without flushing its journal first.
SHUT_DOWN = "import fcntl, os, sys; fcntl.ioctl(os.open(sys.argv[1], 0), 0x8004587D, b'\\2\\0\\0\\0')"
# Kills the calling command after each call of a tool that it has not made before.
INTERRUPTER = """#!/bin/sh
{tool} "$@" || exit
grep -qxF "{tool} $*" {calls} && exit
echo "{tool} $*" >>{calls}
kill -KILL $PPID
"""


class DriveHost(InstalledHost):
    """A host whose mounts last from one command to the next, and whose disks are block devices."""

    def __init__(self, number):
        super().__init__(number)
        (self.root / "srv/disk1").rmdir()
        (self.root / "etc/fstab").write_text("# the system\n/dev/root / ext4 defaults 0 1\n")
        keeper = subprocess.Popen([*self.in_network, "unshare", "--mount", "--uts", "sh", "-ec", f"""
            echo {self.name} >/proc/sys/kernel/hostname
            for dir in srv var/lib etc; do mount -c --bind {self.name}/$dir /$dir; done
            echo; exec sleep infinity"""], stdout=subprocess.PIPE)
        assert keeper.stdout.readline()
        self.enter = ["nsenter", f"--target={keeper.pid}", "--mount", "--uts", "--net", "--wd"]

    def shell(self, script):
        return run([*self.enter, "sh", "-ec", script])

    def systemctl(self, verb, disk="disk1"):
        self.shell(f"systemctl {verb} ogee-chunkserver@{disk}")

    def disks(self):
        return {disk["id"]: disk for disk in self.ogee("disk ls --drives")}

    def mounts(self):
        """Maps mount points to devices. fstab and the chunkservers' files must agree with that."""
        lines = self.shell("findmnt --raw --noheadings --output TARGET,SOURCE,UUID").splitlines()
        mounted = {line.split()[0]: line.split()[1] for line in lines if line.startswith("/srv/")}
        expected = [f"UUID={run(f'blkid -p -s UUID -o value {device}')} {at} ext4 noatime,nofail 0 2"
                    for at, device in mounted.items()]
        fstab = (self.root / "etc/fstab").read_text().splitlines()
        assert fstab[:2] == ["# the system", "/dev/root / ext4 defaults 0 1"], fstab
        assert sorted(fstab[2:]) == sorted(expected), fstab
        files = (self.root / "etc/ogee/chunkserver").iterdir()
        assert {f"/srv/{file.stem}" for file in files} == set(mounted)
        return mounted

    def problems(self):
        return {problem["kind"]: problem["text"] for problem in self.ogee("status")["problems"]}

    def remedy(self, kind, verb="replace"):
        """Waits for a problem, and returns the command that status prints for this host."""
        text = wait_for(kind, lambda: self.problems().get(kind))
        say(text)
        return re.search(rf"run on {self.name}: ogee (disk {verb} \d+)", text)[1]

    def wait_for_recovery(self):
        def has_recovered():
            status = self.ogee("status")
            is_about_disks = any(it["kind"].startswith("disk-") for it in status["problems"])
            return status["health"] == "served" and not is_about_disks and (
                status["chunkservers"], status["copysets_degraded"]) == (status["chunkservers_up"], 0)
        wait_for("status to recover", has_recovered, pause=1)

    def report_smart(self, disk, passed=True, wear=0):
        """A chunkserver asks smartctl when it starts, and then only once a minute."""
        smart = {"smart_status": {"passed": passed},
                 "nvme_smart_health_information_log": {"percentage_used": wear}}
        Path("smart", Path(self.mounts()[f"/srv/{disk}"]).name).write_text(json.dumps(smart))
        self.systemctl("stop", disk)
        self.systemctl("enable", disk)


@pytest.fixture
def new_drive():
    """Returns a function that creates an empty block device, whose file is in `folder`."""
    os.environ["PATH"] = f"{Path.cwd()}/smart:{Path(__file__).with_name('bin')}:{os.environ['PATH']}"
    run("mount -t tmpfs none /run; mkdir -p /run/systemd/system /run/netns smart")
    Path("smart/smartctl").write_text(f'#!/bin/sh\ncat "{Path.cwd()}/smart/${{5#/dev/}}"\n')
    Path("smart/smartctl").chmod(0o755)
    devices = []

    def create(folder="."):
        file = f"{folder}/drive{len(devices)}.img"
        devices.append(run(f"truncate -s 2G {file}; losetup --find --show --partscan {file}"))
        return devices[-1]

    yield create
    # A device that is still mounted is detached when the test's namespaces end.
    for device in devices:
        capture(f"losetup --detach {device}")


def cluster(devices, replicas, copysets=2):
    """Host N gets the Nth device, and chunkserver N."""
    hosts = [DriveHost(number) for number in range(1, len(devices) + 1)]
    for number, (host, device) in enumerate(zip(hosts, devices), 1):
        token = f"--token {hosts[0].ogee('access invite storage')['token']}" if number > 1 else ""
        host.ogee(f"setup {host.ip} --disk {device} --start {token}")
        wait_for("its disk", lambda: number in hosts[0].disks())
        assert host.mounts() == {"/srv/disk1": device}
    hosts[0].ogee(f"pool create default --copysets {copysets} --replicas {replicas}")
    wait_for("leaders", lambda: hosts[0].ogee("status")["copysets_with_leader"] == copysets)
    return hosts


def run_with_interruptions(host, line):
    """Repeats a command that is killed after each of its steps. Returns the number of runs."""
    folder = Path("interrupting").absolute()
    folder.mkdir()
    (folder / "calls").touch()
    for name in ("systemctl", "wipefs", "sfdisk", "mkfs.ext4", "mount", "umount"):
        (folder / name).write_text(INTERRUPTER.format(tool=shutil.which(name), calls=folder / "calls"))
        (folder / name).chmod(0o755)
    words = [*host.enter, "env", f"PATH={folder}:{os.environ['PATH']}", os.environ["OGEE_BIN"]]
    runs = 1
    while (done := capture([*words, *line.split()])).returncode == -signal.SIGKILL:
        runs += 1
    assert done.returncode == 0, done
    shutil.rmtree(folder)
    return runs


def test_dead_missing_and_lost_drives_are_replaced_at_their_mount_point(new_drive):
    one, _, host = cluster([new_drive() for _ in range(3)], replicas=3)
    one.wait_for_health()
    content = one.fill("data")
    before = one.ogee("status")
    assert before["raw_free_bytes"] / 4 < before["available_bytes"] < before["raw_free_bytes"] / 3
    begin_faults()

    run([*host.enter, "/usr/bin/python3", "-c", SHUT_DOWN, "/srv/disk1"])
    remedy = host.remedy("disk-failed")
    assert one.ogee("status")["raw_capacity_bytes"] * 3 == before["raw_capacity_bytes"] * 2
    assert one.ogee("pool ls")[0]["raw_capacity_bytes"] * 3 == before["raw_capacity_bytes"] * 2
    second = new_drive()
    one.refuses(f"{remedy} {second}", f"on node3; run there: ogee disk replace 3 {second}")
    run(f"mkfs.ext4 -q {second}")
    assert run_with_interruptions(host, f"{remedy} {second} --wipe") > 8
    assert host.ogee(f"{remedy} {second} --wipe")["added"]["chunkservers"] == [4], "it is idempotent"
    assert host.mounts() == {"/srv/disk1": second}
    host.wait_for_recovery()

    # The operator swaps the drive, and mounts the new one by hand.
    host.systemctl("stop")
    host.shell("umount /srv/disk1")
    host.systemctl("enable")
    remedy = host.remedy("disk-missing")
    host.refuses(f"{remedy} {second} --wipe", "chunkserver 4, which the cluster still needs")
    third = new_drive()
    host.shell(f"""mkfs.ext4 -q {third}; mount {third} /srv/disk1
        sed -i "s/^UUID=[^ ]*/UUID=$(blkid -p -s UUID -o value {third})/" /etc/fstab""")
    host.refuses("disk add /srv/disk1", f"ogee {remedy} /srv/disk1")
    host.ogee(f"{remedy} /srv/disk1")
    assert host.mounts() == {"/srv/disk1": third}
    host.wait_for_recovery()

    # Nothing on the second drive is needed any more, so it can replace the third.
    host.systemctl("stop")
    wait_for("its silence", lambda: host.attempt("admin declare-lost 5 --yes").returncode == 0)
    remedy = host.remedy("disk-lost")
    host.refuses(f"{remedy} {second}", "add --wipe")
    say(host.attempt(f"{remedy} {second} --wipe"))
    assert host.mounts() == {"/srv/disk1": second}
    host.wait_for_recovery()
    assert set(one.disks()) == {1, 2, 6}
    one.systemctl("stop")
    assert host.checksum("data") == content


def test_hung_failing_and_drained_drives_are_replaced_while_they_run(new_drive):
    below = LoopDisk("below", 3)
    drives = [new_drive(), new_drive(), new_drive(below.drive)]
    one, two, host = cluster(drives, replicas=3, copysets=3)
    one.wait_for_health()
    content = one.fill("data")
    wait_for("the third disk to lead a copyset", lambda: one.disks()[3]["leaders"])

    with below.hung():
        # The chunkserver's heartbeats now wait until it has stored the new metadata version, so
        # its idle copyset must find another leader without an order from the MDS.
        one.ogee("volume create later --size 1G")
        second = new_drive()
        host.ogee(f"{host.remedy('disk-hung')} {second}")
        host.wait_for_recovery()
    assert host.mounts() == {"/srv/disk2": second}

    host.report_smart("disk2", passed=False)
    third = new_drive()
    host.ogee(f"{host.remedy('disk-failing')} {third}")
    assert list(host.mounts().values()) == [third]
    host.wait_for_recovery()

    # With a spare disk, the cluster drains a failing one by itself.
    spare = new_drive()
    assert two.ogee(f"disk add {spare}")["mount_points"] == ["/srv/disk2"]
    two.refuses("disk rm 2", "first drain it")
    two.report_smart("disk1", passed=False)
    two.ogee(two.remedy("disk-drained", "rm"))
    assert two.mounts() == {"/srv/disk2": spare}
    two.wait_for_recovery()
    one.systemctl("stop")
    assert host.checksum("data") == content


def test_a_drive_with_several_chunkservers_is_added_drained_and_replaced_as_one(new_drive):
    first, fast, second, third = (new_drive() for _ in range(4))
    host, = cluster([first], replicas=1, copysets=4)
    content = host.fill("data")
    begin_faults()

    refusal = host.attempt(f"disk add {fast} --chunkservers 4")
    assert "give a lower number" in refusal.stderr and not run(f"wipefs {fast}"), refusal
    assert run_with_interruptions(host, f"disk replace 1 {fast} --chunkservers 2") > 8
    assert host.mounts() == {"/srv/disk2": f"{fast}p1", "/srv/disk3": f"{fast}p2"}
    assert len({disk["drive"] for disk in host.disks().values()} - {""}) == 1
    for listing in "disk ls", "disk ls --drives":
        assert re.search(r"^ *2,3 ", host.attempt(listing).stdout, re.MULTILINE), listing
    assert [disk["id"] for disk in host.ogee("disk show 3")] == [2, 3]
    host.refuses(f"disk add {fast} --wipe", "in use by chunkserver 2, 3")
    host.refuses(f"disk replace 2 {fast}", "on the drive of chunkserver 2")
    for verb, out in ("drain 3", "asked"), ("undrain 2", ""):
        host.ogee(f"disk {verb}")
        assert [disk["out"] for disk in host.disks().values()] == [out, out]

    # Only one of them notices that the drive fails, and it is not drained onto the other.
    Path("smart", Path(fast).name).write_text(json.dumps({"smart_status": {"passed": False}}))
    host.systemctl("stop", "disk3")
    host.systemctl("enable", "disk3")
    wait_for("the lack of room", lambda: "no other disk" in host.problems().get("disk-failing", ""))
    assert not any(disk["out"] for disk in host.disks().values())
    host.ogee(f"disk add {second} --chunkservers 3")
    remedy = host.remedy("disk-drained", "rm")
    assert [host.disks()[id]["copysets"] for id in (2, 3)] == [0, 0]
    assert host.ogee(remedy)["chunkservers"] == [2, 3]
    assert sorted(host.mounts().values()) == [f"{second}p{number}" for number in (1, 2, 3)]

    # A drive that was divided before is divided anew, and a whole drive can replace a divided one.
    Path("smart", Path(fast).name).unlink()
    host.refuses(f"disk replace 5 {fast}", f"{fast} is not empty")
    assert run_with_interruptions(host, f"disk replace 5 {fast} --wipe --chunkservers 2") > 8
    assert set(host.disks()) == {7, 8}
    assert host.ogee(f"disk replace 7 {third}")["removed"]["chunkservers"] == [7, 8]
    assert list(host.mounts().values()) == [third] and host.checksum("data") == content


def test_a_dead_drive_with_several_chunkservers_is_replaced_at_its_mount_points(new_drive):
    one, _, host = cluster([new_drive() for _ in range(3)], replicas=3, copysets=4)
    one.wait_for_health()
    content = one.fill("data")
    begin_faults()
    host.ogee(f"disk replace 3 {new_drive()} --chunkservers 2")
    host.wait_for_recovery()
    places = set(host.mounts())

    for place in places:
        run([*host.enter, "/usr/bin/python3", "-c", SHUT_DOWN, place])
    wait_for("both to fail", lambda: all(host.disks()[id]["fault"] for id in (4, 5)))
    assert [it["kind"] for it in host.ogee("status")["problems"]].count("disk-failed") == 1
    new = new_drive()
    assert run_with_interruptions(host, f"{host.remedy('disk-failed')} {new} --chunkservers 2") > 8
    assert set(host.mounts()) == places and set(host.disks()) == {1, 2, 6, 7}
    host.wait_for_recovery()
    one.systemctl("stop")
    assert host.checksum("data") == content


def test_one_partition_is_replaced_and_a_copied_table_makes_no_shared_drive(new_drive):
    one, _, host = cluster([new_drive() for _ in range(3)], replicas=3, copysets=4)
    one.wait_for_health()
    content = one.fill("data")
    begin_faults()
    fast, copy = new_drive(), new_drive()
    place = host.ogee(f"disk replace 3 {fast} --chunkservers 2")["added"]["mount_points"][1]
    host.wait_for_recovery()
    host.refuses(f"setup {host.ip} --disk {fast} --chunkservers 3", "--chunkservers 2")

    host.systemctl("stop", Path(place).name)
    host.shell(f"umount {place}; mkfs.ext4 -qF {fast}p2; mount {fast}p2 {place}")
    host.systemctl("enable", Path(place).name)
    wait_for("the empty disk to fail", lambda: host.disks()[5]["state"] == "failed")
    host.refuses(f"disk replace 5 {place}", "ogee admin declare-lost 5")
    eventually(lambda: host.ogee("admin declare-lost 5 --yes"))
    assert host.ogee(f"disk replace 5 {place}")["removed"] == {"chunkservers": [5], "drives": []}
    assert [disk["id"] for disk in host.ogee("disk show 6") if not disk["out"]] in ([4, 6], [6, 4])

    host.shell(f"sfdisk --dump {fast} | sfdisk --quiet {copy}; partx --update {copy}")
    for number in 1, 2:
        host.ogee(f"disk add {copy}p{number}")
    assert sorted(disk["id"] for disk in host.ogee("disk show 7")) == [7, 8]
    host.wait_for_recovery()
    one.systemctl("stop")
    assert host.checksum("data") == content


def test_an_unmounted_drive_is_told_from_a_copy_of_its_table(new_drive):
    first, original, copy = new_drive(), new_drive(), new_drive()
    host, = cluster([first], replicas=1)
    begin_faults()
    host.shell(f"""printf ',900M\\n,900M\\n' | sfdisk --quiet --label gpt {original}
        sfdisk --dump {original} | sfdisk --quiet {copy}
        partx --update {original}; partx --update {copy}""")
    host.ogee(f"disk add {original}p1 --pool spare")
    host.systemctl("stop", "disk2")
    host.shell("umount /srv/disk2")
    for partition in f"{copy}p1", f"{original}p2":
        host.ogee(f"disk add {partition} --pool spare")
    drives = {id: disk["drive"] for id, disk in host.disks().items()}
    assert drives[2] == drives[4] != drives[3], drives


def test_a_refusal_to_erase_a_divided_drive_names_the_drive_and_all_its_chunkservers(new_drive):
    first, fast = new_drive(), new_drive()
    host, = cluster([first], replicas=1, copysets=4)
    begin_faults()
    for place in host.ogee(f"disk replace 1 {fast} --chunkservers 2")["added"]["mount_points"]:
        host.systemctl("stop", Path(place).name)
        host.shell(f"umount {place}; sed -i /{Path(place).name}/d /etc/fstab")
    for words in f"{fast} holds the data of chunkserver 2, 3, which", "declare-lost 2,3 --dry-run":
        host.refuses(f"disk add {fast} --wipe", words)

    other = DriveHost(2)
    other.ogee(f"setup {other.ip} --disk {new_drive()} --start")
    wait_for("its disk", lambda: other.attempt("disk show 1").returncode == 0)
    refusal = other.attempt(f"disk add {fast} --wipe").stderr
    assert "chunkserver 2, 3 of another cluster" in refusal, refusal
    other.shell(refusal.split("erase it yourself: ")[1])
    other.ogee(f"disk add {fast}")


def test_the_only_copy_survives_the_replacement_of_a_worn_drive(new_drive):
    first, second = new_drive(), new_drive()
    host, = cluster([first], replicas=1)
    content = host.fill("data")
    begin_faults()

    host.systemctl("stop")
    host.shell("umount /srv/disk1")
    wait_for("its silence", lambda: host.disks()[1]["state"] == "down")
    host.refuses(f"disk replace 1 {second}", "2 copysets cannot be rebuilt without chunkserver 1")
    for command in ("disk replace 1", "disk add", "setup --disk"):
        host.refuses(f"{command} {first} --wipe", "which the cluster still needs")
    host.shell("systemctl stop ogee-mds")
    host.refuses(f"setup --disk {first} --wipe", "cannot be asked")
    host.shell(f"mount {first} /srv/disk1")
    host.ogee(f"setup --disk {first} --start")

    host.report_smart("disk1", wear=95)
    assert run_with_interruptions(host, f"{host.remedy('disk-worn')} {second}") > 6
    assert host.mounts() == {"/srv/disk2": second}
    assert set(host.disks()) == {2} and "disk-worn" not in host.problems()
    assert host.checksum("data") == content


def test_a_device_that_is_in_use_is_refused_and_other_data_needs_wipe(new_drive):
    first, device = new_drive(), new_drive()
    host, = cluster([first], replicas=1)

    def refuses(words, option="--wipe"):
        for command in ("disk add", "disk replace 1", "setup --disk"):
            host.refuses(f"{command} {device} {option}", words)

    host.refuses(f"disk add {first} --wipe", "in use by chunkserver 1")
    host.refuses(f"disk replace 1 {first} --wipe", "in use by a chunkserver")
    with open(device, "rb"):
        refuses("is open in process")
    above = run(f"losetup --find --show {device}")
    try:
        refuses(f"is part of {above}")
    finally:
        run(f"losetup --detach {above}")
    run(f"mkswap {device}")
    refuses("(it has swap)", option="")

    partition = f"{device}p1"
    run(f"""echo ,1G | sfdisk --quiet --wipe always --label gpt {device}; partx --update {device}
        mkfs.ext4 -q -L retained {partition}; mkdir other; mount {partition} other; echo 1 >other/a""")
    refuses("is mounted in a container")
    run("umount other")
    host.shell(f"mount {partition} other")
    refuses(f"{partition} is mounted at")
    host.shell("umount other; echo 'LABEL=retained /home ext4 defaults 0 2' >>/etc/fstab")
    refuses("/etc/fstab mounts")
    host.shell("sed -i /retained/d /etc/fstab")
    refuses("(it has ext4, gpt", option="")
    assert host.shell(f"mount {partition} other; cat other/a; umount other") == "1"
    assert host.mounts() == {"/srv/disk1": first} and not host.disks()[1]["out"]

    host.ogee(f"disk add {device} --wipe --pool slow --zone shelf2")
    assert host.mounts() == {"/srv/disk1": first, "/srv/disk2": device}
    places = [(disk["pool"], disk["zone"]) for disk in host.disks().values()]
    assert places == [("default", "node1"), ("slow", "shelf2")]
    host.refuses(f"disk replace 1 {device}", "in use by a chunkserver")
    assert not host.ogee("setup")["restarts"], "the first disk keeps its zone"


@pytest.mark.parametrize("disguise", [
    "dd if=/dev/zero of={drive} bs=4k count=1 conv=fsync",
    "debugfs -w -R 'clri <2>' {drive}",
    """mount {drive} /srv/disk1
    (cd /srv/disk1; mkdir -p $(seq 6000) a/b; mv ogee a/b)
    umount /srv/disk1""",
], ids=["no-superblock", "no-root-folder", "among-many-folders"])
def test_the_only_copy_is_not_erased_although_it_cannot_be_seen(new_drive, disguise):
    drive, blank = new_drive(), new_drive()
    host, = cluster([drive], replicas=1)
    host.fill("data")
    begin_faults()
    host.systemctl("stop")
    host.shell("umount /srv/disk1; sed -i /disk1/d /etc/fstab")
    host.shell(disguise.format(drive=drive))
    # The first attempt comes while the MDS still lists the chunkserver as up.
    host.refuses(f"disk add {drive} --wipe", "which the cluster still needs")
    wait_for("its silence", lambda: host.disks()[1]["state"] == "down")
    refusal = host.attempt(f"disk add {drive} --wipe").stderr
    assert "which the cluster still needs" in refusal
    host.ogee(f"disk add {blank}")

    host.shell("systemctl stop ogee-mds")
    host.refuses(f"setup --disk {drive} --wipe", "cannot be asked")
    host.shell("systemctl start ogee-mds")
    # An operator who knows that it is another drive can follow the advice.
    host.shell(refusal.split("erase it yourself: ")[1])
    host.ogee(f"disk add {drive}")
