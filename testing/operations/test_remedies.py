"""Each test causes problems, follows the remedies that `ogee status` prints, and sees them end.

These tests share a cluster of three hosts, so each must leave it as it was. Those that change their
cluster permanently are in test_remedies_lasting.py.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness import MIB
from harness.cli import attempt, command, ogee, text
from harness.cluster import DISK_PORT
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.lan import PREFILL, Guest
from harness.waiting import wait_for
from operations.managed import make_repository, managed_hosts, set_up, start_snapclone
from operations.remedies import Chosen, problem, problems, wait_for_no_problems

pytestmark = pytest.mark.rig(isolation="module")

START = "ogee setup --start"
MARK = b"the page that is damaged"


@pytest.fixture(scope="module")
def shared_hosts():
    hosts = set_up(managed_hosts(3))
    make_repository()
    ogee("tenant create acme")
    begin_faults()
    return hosts


@pytest.fixture
def hosts(shared_hosts):
    """The shared hosts. Afterwards status must be clean, and all volumes are deleted."""
    yield shared_hosts
    wait_for_no_problems()
    for entry in ogee("volume ls --recursive"):
        if not entry["folder"]:
            ogee(f"volume rm {entry['path']} --now --force --with-snapshots")


@contextlib.contextmanager
def writing_guest(volume, *options):
    """No write of the guest may fail or get lost."""
    ogee(f"volume create {volume} --size 32M")
    guest = Guest(volume, *options).start(iops=10)
    yield guest
    guest.stop(reread=True)
    guest.server.stop()


def join(who, folder):
    """Returns the options with which a command acts as this new member."""
    ogee(f"access join {ogee(f'access invite {who}')['token']} --out {folder}")
    return ["--tls-dir", folder]


def test_a_stopped_chunkserver(hosts):
    hosts[2].stop()
    with problem("copysets-at-risk") as effect:
        effect.run("ogee cluster moves")
        effect.says("the disks, hosts or links that status names")
        with problem("chunkserver-silent", "on node3") as remedy:
            remedy.run(START, on=hosts[2].enter)


def test_two_stopped_chunkservers(hosts):
    ogee("volume create acme/web --size 32M")
    tenant = Guest("acme/web", *join("operator bob --tenant acme", "bob")).start(iops=10)
    with writing_guest("vm1"):
        for host in hosts[1:]:
            host.stop()
        with problem("io-waits") as waits, problem("tenant-client-trouble", "IO waits") as trouble:
            assert "stalled" in trouble.run("ogee volume why VOLUME", VOLUME="acme/web")
            assert "stalled" in waits.run_printed("ogee volume why vm1")
            waits.says("the other problems first")
            with problem("copysets-stopped") as remedy:
                listed = remedy.run("ogee disk ls")
                for host in hosts:
                    if re.search(f" down .* {host.name} ", listed):
                        remedy.run(START, on=host.enter)
    tenant.stop(reread=True)
    tenant.server.stop()


def test_a_chunkserver_whose_port_is_taken(hosts):
    host = hosts[2]
    host.stop()
    listen = f"import socket; s = socket.create_server(('{host.ip}', {DISK_PORT})); print('ready')"
    squatter = [*host.in_network, sys.executable, "-uc", f"{listen}; input()"]
    with Daemon("squatter", squatter, stdin=subprocess.PIPE) as squatter:
        squatter.wait_to_say("ready")
        host.start_units()
        with problem("chunkserver-failed", "on node3", "in use") as remedy:
            remedy.says("what its message names")
            squatter.kill()
            squatter.wait()
            remedy.run(START, on=host.enter)


def test_a_chunkserver_that_keeps_crashing(hosts):
    host, log = hosts[2], Path("node3-ogee-chunkserver@disk1.log")
    for _ in range(5):
        starts = log.read_text().count("chunkserver serves")
        host.kill()
        host.start_units()
        wait_for("its start", lambda: log.read_text().count("chunkserver serves") > starts)
        wait_for("its heartbeat", lambda: attempt("cluster ok-to-stop 2").returncode == 0)
    with problem("disk-flapping") as remedy:
        remedy.run("ogee disk undrain ID", ID=3)


def test_a_replica_that_its_leader_cannot_reach(hosts):
    # It still reaches the MDS and the guest.
    rules = [f"to 10.0.0.0/30 {port} {DISK_PORT} blackhole" for port in ("sport", "dport")]
    with writing_guest("vm1"):
        for rule in rules:
            run(f"ip -n node3 rule add {rule}")
        with problem("replicas-stuck", "on node3") as remedy:
            remedy.says("check that chunkserver's disk and links")
            for rule in rules:
                run(f"ip -n node3 rule del {rule}")


def test_a_stopped_mds_node(hosts):
    leader = next(node["id"] for node in ogee("status")["mds"] if node["leader"])
    host = hosts[leader - 1]
    host.stop("ogee-mds")
    with problem("mds-at-risk", host.ip) as remedy:
        remedy.run("systemctl start ogee-mds", on=host.enter)


def test_a_host_in_maintenance(hosts):
    wait_for("the maintenance", lambda: attempt("host maintenance start node2").returncode == 0)
    with problem("maintenance", "ogee host maintenance end node2") as remedy:
        remedy.run("ogee host maintenance end HOST", HOST="node2")


def test_a_job_that_cannot_write_its_file(hosts):
    copy = hosts[2].data / "metadata-copy"

    def is_in_the_way():
        copy.unlink(missing_ok=True)
        with contextlib.suppress(FileExistsError):
            copy.mkdir()
        return copy.is_dir()

    wait_for("a folder in place of the file", is_in_the_way)
    ogee("volume create news --size 1M")
    with problem("job-failing", "on node3", "/srv/disk1/ogee/metadata-copy") as remedy:
        remedy.says("Remove the cause that the error names")
        copy.rmdir()


def fill_until(kind, hosts, percent):
    """A chunkserver frees what it can, so the other program must keep writing."""
    def is_reported():
        for host in hosts:
            host.fill_disk(percent)
        return any(found["kind"] == kind for found in problems(()) or [])

    wait_for(f"the problem {kind}", is_reported)


@pytest.mark.parametrize("kind, count, percent", [
    ("disk-low", 1, 83), ("disk-nearly-full", 1, 90), ("disk-full-degraded", 1, 99),
    ("disk-full", 3, 99)])
def test_disks_that_another_program_fills(hosts, kind, count, percent):
    with writing_guest("vm1"):
        fill_until(kind, hosts[-count:], percent)
        with problem(kind, "on node3:/srv/disk1", "other files take") as remedy:
            remedy.says("move them away")
            for host in hosts[-count:]:
                host.remove_other_files()


def test_a_disk_that_the_trash_fills(hosts):
    ogee("volume create junk --size 128M")
    ogee(f"volume bench junk {PREFILL}")
    ogee("volume rm junk")
    fill_until("disk-low", hosts[-1:], 83)
    with problem("disk-low") as remedy:
        remedy.run("ogee trash ls")
        remedy.run("ogee trash rm", "junk")
    hosts[-1].remove_other_files()


def import_marked_volume(name):
    """Returns its content, whose first page `damage_marked_page` finds on a disk."""
    content = MARK + os.urandom(MIB - len(MARK))
    Path("image").write_bytes(content)
    ogee(f"image import image {name} --format raw")
    # It waits until every replica has the data.
    wait_for("three replicas", lambda: attempt(f"volume verify {name}").returncode == 0)
    return content


def damage_marked_page(host):
    """The chunkserver must have stopped cleanly, so that the page is no longer in its log."""
    for blocks in (host.data / "blocks").iterdir():
        with blocks.open("r+b") as file:
            for found in re.finditer(MARK, file.read()):
                os.pwrite(file.fileno(), b"corruption", found.start())


def test_a_page_whose_only_good_copy_is_down(hosts):
    import_marked_volume("vm1")
    checksum = ogee("volume verify --sha256 vm1")["sha256"]
    for host in hosts:
        host.stop()
    for host in hosts[:2]:
        damage_marked_page(host)
        host.start_units()
    with Daemon("reader", command("volume verify --sha256 vm1")) as reader:
        with problem("pages-damaged", "vm1") as remedy:
            assert re.search(" down .* node3 ", remedy.run("ogee disk ls"))
            remedy.run(START, on=hosts[2].enter)
        assert reader.wait() == 0 and checksum in reader.said()


def test_a_page_that_is_damaged_on_every_replica(hosts):
    content = import_marked_volume("photos")
    ogee("backup create photos --repo main")
    ogee("snapshot create photos@monday")
    for host in hosts:
        host.stop()
    for host in hosts:
        damage_marked_page(host)
        host.start_units()
    assert attempt("volume verify --sha256 photos").returncode != 0
    with problem("pages-lost", "photos@monday", "of photos,") as remedy:
        remedy.run("ogee volume verify VOLUME", VOLUME="photos", exit_code=1)
        remedy.run("ogee backup restore VOLUME NEW-NAME --repo REPOSITORY",
                   VOLUME="photos", NEW_NAME=Chosen("restored"), REPOSITORY=Chosen("main"))
        text("image export restored restored.raw")
        assert Path("restored.raw").read_bytes() == content
        # A file system writes the copy elsewhere, and fstrim discards the pages of the old file.
        remedy.says("`fstrim -a` in the guest")
        guest = Guest("photos")
        guest.qemu_io(["discard 0 4k"])
        guest.server.stop()
        remedy.run("ogee snapshot rm SNAPSHOT", SNAPSHOT="photos@monday")


def test_a_guest_that_writes_faster_than_its_link(hosts):
    ogee("volume create vm1 --size 32M")
    for host in hosts:
        run(f"tc qdisc add dev {host.name} root tbf rate 4mbit burst 16k latency 100ms")
    bench = "volume bench vm1 --rw randwrite --bs 256k --iodepth 64 --runtime 3600"
    with Daemon("load", command(bench)) as load:
        with problem("io-slow", "ogee volume why vm1") as remedy:
            # The first IOs on the newly thin link are retried, and a sample of those blames that.
            wait_for("the diagnosis", lambda: "link" in remedy.run("ogee volume why VOLUME", VOLUME="vm1"))
            for host in hosts:
                run(f"tc qdisc del dev {host.name} root")
        load.terminate()
        load.wait()


def test_a_client_that_has_died(hosts):
    ogee("volume create vm1 --size 32M")
    Guest("vm1").server.kill()
    with problem("client-silent", "ogee volume detach vm1") as remedy:
        remedy.run("ogee volume detach VOLUME", VOLUME="vm1")

    host = hosts[1]
    control = "--control /var/lib/host.control"
    run([*host.enter, "systemctl", "start", "ogee-host"])
    wait_for("the attach", lambda: host.attempt(f"volume attach vm1 {control}").returncode == 0)
    host.kill("ogee-host")
    with problem("client-silent", "node2") as remedy:
        remedy.run("systemctl start ogee-host", on=host.enter)
    host.ogee(f"volume detach --local vm1 {control}")
    host.stop("ogee-host")


def test_stopped_nvme_gateways(hosts):
    gateways = hosts[:2]
    for host in gateways:
        host.ogee(f"setup --nvme-gateway {host.ip} --start")
    wait_for("the gateways", lambda: len(ogee("nvme gateway ls")) == 2)
    ogee("volume create db --size 1M")
    ogee("nvme create db --nqn nqn.2014-08.org.example:web1")
    for host in gateways:
        host.stop("ogee-host")
    with problem("nvme-unserved") as remedy:
        remedy.run("ogee nvme show VOLUME", VOLUME="db")
        remedy.run("systemctl start ogee-host", on=hosts[0].enter)
    with problem("nvme-path-down", "gateway node2") as remedy:
        remedy.run("systemctl start ogee-host", on=hosts[1].enter)
    hosts[1].stop("ogee-host")
    with problem("nvme-path-down", "gateway node2") as remedy:
        remedy.run("ogee nvme gateway rm NAME", NAME="node2")
    ogee("nvme rm db")
    hosts[0].stop("ogee-host")
    for host in gateways:
        host.ogee("setup --no-nvme-gateway")


@pytest.mark.parametrize("kind, policy", [
    ("backups-failing", "nightly"), ("tenant-backups-failing", "acme/nightly")])
def test_a_policy_whose_repository_was_not_mounted(hosts, kind, policy):
    ogee("volume create acme/db --size 1M")
    ogee(f"policy create {policy} --all --cron @yearly --repo main --keep last=2")
    os.rename("backups", "unmounted")
    with start_snapclone() as snapclone:
        assert attempt(f"policy run {policy}").returncode != 0
        with problem(kind) as remedy:
            assert "backups" in remedy.run("ogee policy ls")
            os.rename("unmounted", "backups")
            remedy.run("ogee policy run POLICY", POLICY=policy)
        ogee(f"policy rm {policy} --yes")
        snapclone.stop()


def test_volumes_without_an_active_policy(hosts):
    for name in ("db", "wiki"):
        ogee(f"volume create {name} --size 1M")
    ogee("policy create yearly --volume db --cron @yearly --keep-snapshots last=2")
    with problem("volumes-uncovered", "wiki") as remedy:
        remedy.run("ogee policy volumes --uncovered")
        remedy.run("ogee policy ls")
        remedy.run("ogee policy set POLICY --volume VOLUME", POLICY="yearly", VOLUME="wiki")
    ogee("policy pause yearly")
    with problem("volumes-uncovered", "db, wiki") as remedy:
        remedy.run("ogee policy ls")
        remedy.run("ogee policy resume POLICY", POLICY="yearly")
    ogee("policy rm yearly --yes")


def test_a_backup_whose_index_is_damaged(hosts):
    ogee("volume create mail --size 1M")
    backup = ogee("backup create mail --repo main")["backup"]
    Path("backups/index", backup).write_bytes(os.urandom(500))
    with start_snapclone() as snapclone:
        with problem("backup-damaged") as remedy:
            values = {"ID": backup, "REPOSITORY": "main"}
            remedy.run("ogee backup verify ID --repo REPOSITORY", exit_code=1, **values)
            remedy.says("make a new backup with `--full`")
            ogee("backup create mail --repo main --full")
            remedy.run("ogee backup rm ID --repo REPOSITORY --background", **values)
        snapclone.stop()


def test_a_lazy_restore_from_a_damaged_backup(hosts):
    import_marked_volume("logs")
    backup = ogee("backup create logs --repo main")["backup"]
    shutil.copytree("backups", "copy")
    ogee("backup restore logs lazy --lazy --repo main")
    for block in Path("backups/blocks").rglob("*"):
        if block.is_file():
            block.write_bytes(bytes(block.stat().st_size))
    guest = Guest("lazy")
    assert subprocess.run(["qemu-io", "-f", "raw", "-cread 0 4k", guest.uri]).returncode != 0
    with problem("reads-fail", "lazy") as remedy:
        assert backup in guest.server.said()
        remedy.run("ogee volume show VOLUME", VOLUME="lazy")
        remedy.run("ogee backup verify ID --repo REPOSITORY", ID=backup, REPOSITORY="main",
                   exit_code=1)
        remedy.says("Put the damaged objects back")
        shutil.copytree("copy", "backups", dirs_exist_ok=True)
        guest.qemu_io(["read 0 1M"])
    guest.server.stop()
