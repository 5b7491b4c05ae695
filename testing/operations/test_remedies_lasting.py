"""Like test_remedies.py, for problems and remedies that need a cluster of their own."""

import os
import re
import shutil
from pathlib import Path

import pytest

from harness import TIMEOUT_SECONDS
from harness.cli import attempt, command, ogee, text
from harness.cluster import dev_up, listed, second_site
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.faults import dropped
from harness.lan import PREFILL, Guest, LanHost, cluster, wait_for_balance
from harness.namespaces import OWN_IP
from harness.waiting import wait_for
from operations.managed import become_admin, make_repository, managed_hosts, set_up
from operations.remedies import Chosen, problem, wait_for_no_problems

START = "ogee setup --start"
# The words before a command at the site of `mirrored_sites` that has the secondaries.
WEST = ["env", "OGEE_DIR=west"]


def test_a_new_cluster_grows_from_no_disk_to_three_hosts():
    one, two, three = hosts = managed_hosts(3)
    # Its only disk could not start, and was removed again.
    one.ogee(one.setup)
    one.ogee("setup --remove-disk /srv/disk1")
    run([*one.enter, "systemctl", "start", "ogee-mds"])
    become_admin(hosts)
    with problem("no-disks") as remedy:
        remedy.run("ogee disk add DEVICE", on=one.enter, DEVICE=Chosen("/srv/disk1"))
    two.join_and_start()
    three.join_and_start()
    with problem("no-copysets", "no pool") as remedy:
        remedy.run("ogee pool create default")
    wait_for_no_problems()


def test_a_cluster_on_one_host_gets_two_more():
    one, two, three = hosts = managed_hosts(3)
    disks = " ".join(f"--disk {one.mount_disk(f'disk{number}')}" for number in (2, 3))
    one.ogee(f"{one.setup} {disks} --one-host --start")
    become_admin(hosts)
    wait_for("the pool", lambda: attempt("pool create default --copysets 2").returncode == 0)
    content = one.fill("data")
    begin_faults()
    with problem("shared-failure-domain", "host node1") as remedy:
        remedy.says("add hosts")
        two.join_and_start()
        three.join_and_start()
        remedy.run("ogee cluster rebalance --resume")
        remedy.run_printed("ogee disk ls")
        for disk in (2, 3):
            remedy.run("ogee disk drain ID", ID=disk)
        remedy.run("ogee cluster moves --wait")
        remedy.run("ogee setup --zone NAME --start", on=one.enter, NAME="node1")
        for disk in (2, 3):
            remedy.run("ogee disk undrain ID", ID=disk)
    wait_for_balance()
    wait_for_no_problems()
    assert three.checksum("data") == content


def test_one_of_five_hosts_stops():
    hosts = set_up(managed_hosts(5), "--copysets 1 --replicas 5")
    wait_for("five voters", lambda: ogee("status")["mds_may_fail"] == 2)
    hosts[4].stop("ogee-mds")
    with problem("mds-node-silent", hosts[4].ip) as remedy:
        remedy.run("systemctl start ogee-mds", on=hosts[4].enter)
    hosts[4].stop()
    with problem("copysets-degraded") as effect:
        effect.says("the disks, hosts or links that status names")
        with problem("chunkserver-silent", "on node5") as remedy:
            remedy.run(START, on=hosts[4].enter)
        effect.run("ogee cluster moves --wait")
    wait_for_no_problems()


def test_two_hosts_lack_an_arbiter_and_then_each_other():
    one, two, arbiter = managed_hosts(3)
    set_up([one, two], pool=None)
    ogee("pool create default --replicas 2 --copysets 2")
    with problem("no-arbiter") as remedy:
        token = re.search(r"ogee1\.\S+", remedy.run("ogee access invite storage"))[0]
        remedy.run("ogee setup ADDRESS --arbiter --start --token TOKEN", on=arbiter.enter,
                   ADDRESS=Chosen(arbiter.ip), TOKEN=token)
    wait_for_no_problems()
    arbiter.stop("ogee-mds")
    with problem("no-arbiter") as remedy:
        wait_for("its silence", lambda: re.search(f"{arbiter.ip}.* down", remedy.run("ogee admin mds ls")))
        remedy.run("systemctl start ogee-mds", on=arbiter.enter)

    ogee("volume create vm1 --size 32M")
    guest = Guest("vm1").start(iops=10)
    two.stop()
    with problem("one-copy", "2 of its 2 copysets, on chunkserver 1") as single:
        guest.writer.goes_on()
        single.run(START, on=two.enter)
    wait_for_no_problems()

    two.stop()
    with problem("one-copy", "2 of its 2 copysets"):
        guest.writer.goes_on()
        one.stop()
        two.start_units()
    with problem("only-copy-down", "on node1") as remedy:
        remedy.run(START, on=one.enter)
    wait_for_no_problems()
    guest.stop(reread=True)


def test_no_chunkserver_reaches_the_mds():
    mds, *hosts = (LanHost(number, mds_nodes=1) for number in (1, 2, 3, 4))
    mds.mds.start()
    listed([host.start() for host in hosts])
    ogee("pool create default --copysets 2")
    ogee("volume create vm1 --size 32M")
    guest = Guest("vm1").start(iops=10)
    with dropped(mds, f"ip saddr != {OWN_IP}") as repair, problem("copysets-unknown") as remedy:
        remedy.says("can reach the MDS")
        repair()
    wait_for_no_problems()
    guest.stop(reread=True)


def test_a_nearly_full_disk_gets_a_neighbour():
    hosts = set_up(managed_hosts(3))
    ogee("volume create data --size 256M")
    ogee(f"volume bench data {PREFILL}")
    hosts[2].fill_disk(88)
    with problem("disk-low", "on node3"), problem("disk-nearly-full", "on node3") as remedy:
        # A new cluster plans no moves until its disks have been up for a while.
        wait_for("its plan", lambda: "balanced" in remedy.run("ogee cluster rebalance"))
        remedy.run("ogee disk add DEVICE", on=hosts[2].enter,
                   DEVICE=Chosen(hosts[2].mount_disk("disk2")))
    wait_for_no_problems()


def test_a_slow_disk_is_replaced():
    hosts = managed_hosts(3)
    slow, faults = hosts[2], Path("faults").absolute()  # server/disk/src/fault_file.rs
    healthy = slow.enter
    slow.enter = ["env", f"OGEE_DISK_FAULTS={faults}", *healthy]
    set_up(hosts)
    slow.enter = healthy
    ogee("volume create vm1 --size 32M")
    guest = Guest("vm1").start(iops=20)
    begin_faults()
    faults.write_text("sync disk1/ogee 0 always delay:500")
    with problem("disk-slow", "on node3", "its disk flushes") as remedy:
        assert "its disk flushes" in remedy.run("ogee disk ls")
        remedy.run("ogee disk replace ID DEVICE", on=slow.enter,
                   ID=3, DEVICE=Chosen(slow.mount_disk("disk2")))
    guest.stop(reread=True)


def test_the_only_replica_of_a_volume_is_lost():
    hosts = set_up(managed_hosts(3))
    make_repository()
    hosts[2].ogee(f"setup --disk {hosts[2].mount_disk('disk2')} --pool scratch --start")
    wait_for("the pool", lambda: attempt("pool create scratch --replicas 1 --copysets 1")
             .returncode == 0)
    ogee("volume create cache --size 2M --pool scratch")
    ogee(f"volume bench cache {PREFILL}")
    content = ogee("volume verify --sha256 cache")["sha256"]
    ogee("backup create cache --repo main")
    ogee("snapshot create cache@monday")
    hosts[2].kill("ogee-chunkserver@disk2")
    wait_for("its silence", lambda: attempt("admin declare-lost 4 --yes").returncode == 0)
    with problem("data-lost") as remedy:
        remedy.run("ogee backup restore VOLUME NEW-NAME --repo REPOSITORY",
                   VOLUME="cache", NEW_NAME=Chosen("restored"), REPOSITORY=Chosen("main"))
        remedy.run("ogee volume rm VOLUME --with-snapshots", VOLUME="cache")
    assert ogee("volume verify --sha256 restored")["sha256"] == content
    with problem("no-copysets", "pool scratch") as remedy:
        remedy.run("ogee disk add DEVICE --pool NAME", on=hosts[2].enter,
                   DEVICE=Chosen(hosts[2].mount_disk("disk3")), NAME="scratch")
    wait_for_no_problems()


def test_the_metadata_goes_back_in_time():
    one, two, three = hosts = cluster(copysets=1)
    ogee("volume create data --size 2M")
    ogee(f"volume bench data {PREFILL}")
    content = ogee("volume verify --sha256 data")["sha256"]
    one.mds.stop()
    shutil.copytree(one.mds.data, "yesterday")
    one.mds.start()
    copies = {host: (host.disk.data / "metadata-copy") for host in hosts}
    wait_for("the MDS", lambda: attempt("volume create today --size 1M").returncode == 0)
    wait_for("newer copies", lambda: all(
        path.exists() and b"today" in path.read_bytes() for path in copies.values()))
    one.mds.stop()
    shutil.rmtree(one.mds.data)
    os.rename("yesterday", one.mds.data)
    one.mds.start()
    with problem("metadata-outdated") as remedy:
        remedy.run("ogee admin mds recover --dry-run")
        remedy.run("ogee admin mds recover")
    wait_for_no_problems()
    assert ogee("volume verify --sha256 data")["sha256"] == content


def test_a_disk_returns_after_a_recovery_without_it():
    """The recovered metadata lacks the newest pool, whose only replica is on that disk."""
    one, two = (LanHost(number, mds_nodes=1) for number in (1, 2))
    two.disk.configure('pool = "scratch"')
    # One after the other, so that their ids are 1 and 2.
    listed([one.start()])
    listed([one, two.start()])
    copy = one.disk.data / "metadata-copy"
    ogee("tenant create marker")
    wait_for("a copy of the metadata", lambda: copy.exists() and b"marker" in copy.read_bytes())
    one.disk.stop()
    ogee("pool create scratch --replicas 1 --copysets 1")
    wait_for("the replica", lambda: ogee("status")["copysets_with_leader"] == 1)
    two.stop()
    one.mds.stop()
    shutil.rmtree(one.mds.data)
    one.start()
    wait_for("the recovery", lambda: attempt("admin mds recover --without 2").returncode == 0)
    two.start()
    with problem("orphans") as remedy:
        disk, replica, _ = remedy.run("ogee admin orphans").splitlines()[1].split()
        remedy.run("ogee admin orphans --delete CHUNKSERVER:REPLICA",
                   CHUNKSERVER=disk, REPLICA=replica)


def test_an_upgrade_is_not_finished():
    os.environ["OGEE_TEST_LEVEL"] = "1"
    one, *others = cluster(copysets=1)
    del os.environ["OGEE_TEST_LEVEL"]
    one.stop()
    one.start()
    with problem("upgrading", "2 daemons are older") as remedy:
        remedy.run("ogee cluster upgrade")
        remedy.says("restart them one after the other")
        for host in others:
            host.stop()
            host.start().listed()
        wait_for("their reports", lambda: "--finalize" in remedy.run("ogee cluster upgrade"))
        remedy.run("ogee cluster upgrade --finalize")
    wait_for_no_problems()


@pytest.mark.rig(suites="operations-long")
def test_a_daemon_cannot_store_its_renewed_certificate():
    cluster(copysets=1)
    ogee("volume create vm1 --size 1M")
    text("access tls member admin:hv1 --authority ca --out hv1 --life 3m")
    read_only = ["unshare", "--mount", "sh", "-ec", 'mount -o bind,ro hv1 hv1; exec "$@"', "sh"]
    begin_faults()
    serve = command("daemon nbd vm1 --socket vm1.sock --tls-dir hv1")
    daemon = Daemon("vm1", [*read_only, *serve])
    with problem("certificate-expiring", "admin:hv1") as remedy:
        remedy.run("ogee access renew", on=["env", "OGEE_TLS_DIR=hv1"])
    daemon.check_running()
    wait_for_no_problems()


def mirrored_sites(west_failpoints=""):
    """This process uses east, which mirrors its volume `db` to west. Returns `ogee` for west."""
    dev_up("east", "--chunkservers", 1, "--mds-nodes", 1)
    os.environ["FAILPOINTS"] = west_failpoints
    west = second_site("west")
    del os.environ["FAILPOINTS"]
    west(f"peer add east {ogee('peer invite west')['token']} --timeout 2m")
    ogee("volume create db --size 2M")
    ogee(f"volume bench db {PREFILL}")
    ogee("policy create dr --mirror-to west --volume db --mirror-every 10s")
    wait_for("the secondary", lambda: west("mirror status"))
    return west


def test_mirrors_differ_conflict_and_lack_a_disk():
    Path("triggers").mkdir()
    Path("triggers/next").touch()
    west = mirrored_sites(f"copy-loses-batch=return(trigger:{Path.cwd()}/triggers)")
    with problem("mirror-differs"), problem("mirror-differs", at=WEST) as remedy:
        remedy.run("ogee mirror status")
        remedy.run_printed("ogee mirror resync db")
    assert west("volume verify --sha256 db")["sha256"] == ogee("volume verify --sha256 db")["sha256"]

    ogee("volume create log --size 1M")
    host = Daemon("host", command("daemon host --control host.control"))
    for volume in ("db", "log"):
        attach = f"volume attach {volume} --owner vm1 --control host.control"
        wait_for("the attach", lambda: attempt(attach).returncode == 0)
        ogee(f"volume detach --local {volume} --control host.control")
    host.stop()
    with problem("mirror-incomplete", at=WEST), problem("mirror-incomplete") as remedy:
        remedy.run("ogee policy ls")
        remedy.run("ogee policy set POLICY --volume VOLUME", POLICY="dr", VOLUME="log")

    west(f"mirror sync --timeout {TIMEOUT_SECONDS}")
    west("mirror promote db --force")
    for site in (ogee, west):
        site("volume bench db --rw randwrite --number-ios 4")
    with problem("mirror-conflict", at=WEST), problem("mirror-conflict") as remedy:
        # The promotion has included log, so all of this site's primaries are in conflict.
        resync = "ogee mirror resync --peer west"
        wait_for("a split brain", lambda: resync in remedy.run("ogee mirror status"))
        remedy.run_printed("ogee mirror demote --peer west")
        remedy.run_printed(resync)
    ogee("mirror sync db")
    assert ogee("volume verify --sha256 db")["sha256"] == west("volume verify --sha256 db")["sha256"]


@pytest.mark.rig(suites="operations-long")
def test_a_mirror_whose_other_site_is_down():
    west = mirrored_sites()
    west("mirror sync db")
    text("dev down")
    with problem("mirror-late", at=WEST) as remedy:
        assert "east" in remedy.run("ogee mirror status")
        text(f"dev up --timeout {TIMEOUT_SECONDS}")
    text("dev down")
    west("mirror promote db --force")
    with problem("mirror-late", at=WEST) as remedy:
        remedy.run_printed("ogee mirror stop --peer east")
