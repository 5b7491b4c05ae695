"""Where the ownership of exports meets other features and odd faults."""

import contextlib
import itertools
import signal
import time
from pathlib import Path

from harness import MIB
from harness.cli import attempt, command, ogee
from harness.cluster import DISK_PORT, MDS_PORT, certify, listed, second_site
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.lan import PREFILL, LanHost
from harness.waiting import eventually, say, wait_for
from nvme.rig import PORT, SNAPCLONE_CONFIG, OUTSIDER, Disk, frozen, numbers
from nvme.writer import Writer

REPOSITORY = f"--repo main --repo-config {SNAPCLONE_CONFIG}"
spare_hosts = itertools.count(31)


def snapclone():
    tls = certify(Path.cwd(), "service:snapclone", "snapclone-tls")
    return Daemon("snapclone", command(f"daemon snapclone --config {SNAPCLONE_CONFIG} --tls-dir {tls}"))


@contextlib.contextmanager
def takeover(writer, freeze=False):
    """The block begins as the owner dies or freezes. That lasts until the writer continues."""
    disk = writer.disk
    owner, _ = disk.gateways()
    with frozen(owner.process) if freeze else owner.ended():
        yield
        say(f"  the writer continued after {writer.goes_on():.1f} s")
    disk.rig.wait_for_gateways()
    disk.wait_for_paths()


def check_crashed_ext4(disk):
    disk.run("mount $D /mnt; test -s /mnt/pages0; umount /mnt; e2fsck -fn $D")


@contextlib.contextmanager
def pool_of_two_replicas():
    """Yields the hosts of the pool `pair`."""
    hosts = [LanHost(next(spare_hosts), 1, "1G", 30 * MIB) for _ in range(2)]
    for host in hosts:
        host.disk.configure('pool = "pair"')
        host.start()
    listed(hosts)
    ogee("pool create pair --replicas 2 --copysets 2")
    yield hosts
    eventually(lambda: ogee("pool rm pair"))
    for host in hosts:
        ogee(f"host drain {host.name}")
        host.stop()
        eventually(lambda host=host: ogee(f"host rm {host.name}"))


def test_move_to_two_replicas_and_back(rig):
    disk = rig.disk().connect_as_printed()
    writer = Writer(disk)
    with snapclone(), pool_of_two_replicas() as pair:
        ogee(f"volume move {disk.volume} --pool pair --bandwidth 1M --no-wait")
        with takeover(writer):
            assert ogee(f"volume show {disk.volume}")["pool"] == "default"
        wait_for("the move", lambda: ogee(f"volume show {disk.volume}")["pool"] == "pair")
        # As when one of two hosts dies, with its gateway.
        with takeover(writer):
            pair[0].disk.stop(signal.SIGKILL)
        pair[0].start()
        # This owner wakes up with writes for the old pool.
        with takeover(writer, freeze=True):
            ogee(f"volume move {disk.volume} --pool default")
        writer.finish()


def test_policy_and_lazy_restore(rig):
    disk = rig.disk().connect_as_printed()
    writer = Writer(disk)
    if not Path("repository").exists():
        ogee(f"backup init {REPOSITORY}")
    with snapclone():
        ogee(f"""policy create often --volume {disk.volume} --cron @yearly --repo main
            --keep last=1 --keep-snapshots last=1""")
        for freeze in False, True:
            with takeover(writer, freeze):
                ogee("policy run often")
        ogee("policy rm often --yes")
        writer.finish()

        restored = f"{disk.volume}-lazy"
        ogee(f"backup restore {disk.volume} {restored} --lazy --no-hydrate {REPOSITORY}")
        lazy = Disk(rig, restored).connect_as_printed()
        with lazy.gateways()[0].ended():
            check_crashed_ext4(lazy)
        writer = Writer(lazy.wait_for_paths())
        with takeover(writer, freeze=True):
            ogee(f"task watch {ogee(f'volume hydrate {restored}')['task']}")
        run("mv repository away")
        with takeover(writer):
            pass
        writer.finish()
        run("mv away repository")


def test_flatten_of_a_tenants_clone(rig):
    tenant = f"tenant{next(numbers)}"
    golden, clone = f"{tenant}-golden", f"{tenant}/clone"
    ogee(f"tenant create {tenant} --size 1G --iops 500")
    token = ogee(f"access invite operator {tenant}-bob --tenant {tenant}")["token"]
    ogee(f"access join {token} --out {tenant}-tls")
    as_tenant = f"--tls-dir {tenant}-tls"
    ogee(f"volume create {golden} --size 64M")
    ogee(f"volume bench {golden} {PREFILL}")
    ogee(f"snapshot create {golden}@v1")
    ogee(f"snapshot share {golden}@v1")
    ogee(f"volume clone {golden}@v1 {clone} {as_tenant}")
    disk = Disk(rig, clone, as_tenant).connect_as_printed()
    assert disk.nqn not in disk.run(f"nvme discover -t tcp -a {rig.gateways[0].ip} -s {PORT}")
    writer = Writer(disk)
    # The writer leaves the end of the disk alone.
    end = "dd if=$D bs=1M skip=60 count=3 iflag=direct status=none | sha256sum"
    inherited = disk.run(end)
    with takeover(writer, freeze=True):
        ogee(f"volume flatten {clone} --wait {as_tenant}")
    with takeover(writer):
        ogee(f"volume rm {golden} --with-snapshots --now")
    assert disk.run(end) == inherited
    writer.finish()


def test_rekey_that_the_passive_cannot_follow(rig):
    key = f"key{next(numbers)}"

    def give_key(gateway):
        run(f"cp -p keys/{key}.key {gateway.keys}")

    ogee(f"key create {key}")
    for gateway in rig.gateways:
        give_key(gateway)
    disk = rig.disk(f"--size 64M --encrypt {key}").connect_as_printed()
    writer = Writer(disk)
    owner, passive = disk.gateways()
    ogee(f"key rotate {key}")
    give_key(owner)
    ogee(f"volume rekey --from-key {key}")
    wait_for("a warning", lambda: key in ogee(f"nvme show {disk.volume}")["problem"])
    writer.goes_on()
    with takeover(writer):
        wait_for("the outage", lambda: not ogee(f"nvme show {disk.volume}")["serving"])
        give_key(passive)
    ogee(f"key rotate {key}")
    for gateway in rig.gateways:
        give_key(gateway)
    with takeover(writer, freeze=True):
        ogee(f"volume rekey --from-key {key} --now")
    writer.finish()


def test_mirror_that_fails_over_and_back(rig):
    disk = rig.disk().connect_as_printed()
    volume, peer = disk.volume, f"west{next(numbers)}"
    writer = Writer(disk)
    west = second_site(peer)
    with snapclone():
        west(f"peer add east {ogee(f'peer invite {peer}')['token']}")
        ogee(f"policy create {peer} --mirror-to {peer} --volume {volume} --mirror-every 10s")
        wait_for("the secondary", lambda: west("mirror status"))
        for freeze in False, True:
            with takeover(writer, freeze):
                west(f"mirror sync {volume}")
        writer.finish()

        assert "ogee nvme rm" in attempt(f"mirror demote {volume}").stderr
        disk.write("last")
        # The owner does not hear of the demotion, and its host continues writing.
        with disk.gateways()[0].cut(MDS_PORT):
            ogee(f"mirror demote {volume} --force")
            west(f"mirror promote {volume}")
            write = disk.start_write("stale")
            assert west(f"volume verify --sha256 {volume}")["sha256"] == ogee(f"volume verify --sha256 {volume}")["sha256"]
        assert attempt(f"nvme create {volume}").returncode != 0, "a secondary was exported"
        ogee(f"mirror sync {volume}")
        west(f"mirror demote {volume}")
        ogee(f"mirror promote {volume}")
        rig.wait_for_gateways()
        assert Disk(rig, volume).connect_as_printed().read() == "last"
        disk.disconnect()
        assert wait_for("the write's end", write.exit_code) != "0", "a lost write was acknowledged"
        ogee(f"policy rm {peer} --yes")
    west("dev down")


def test_host_that_returns_to_a_shared_disk(rig):
    disk = rig.disk(export=f"--shared --nqn {OUTSIDER}").connect()
    disk.write("kept")
    ogee(f"nvme disallow {disk.volume} --nqn {rig.linux.nqn}")
    write = disk.start_write("stale")
    time.sleep(2)
    ogee(f"nvme allow {disk.volume} --nqn {rig.linux.nqn}")
    assert wait_for("the old write", write.exit_code) != "0", "the old write has landed"
    disk.disconnect()
    assert disk.connect().read() == "kept"
    with disk.gateways()[0].ended():
        disk.write("new")
    assert disk.read() == "new"


def test_owner_that_reaches_only_a_minority(rig):
    """The MDS hears everybody, and the one chunkserver within reach cannot relay."""
    disk = rig.disk().connect()
    disk.write("before")
    owner, passive = disk.gateways()
    near, *far = reversed(rig.hosts)
    ips = ", ".join(host.ip for host in far)
    begin_faults()
    for side in owner, near:
        run([*side.in_network, "nft", f"""add table ip cut
            add chain ip cut out {{ type filter hook output priority 0; }}
            add rule ip cut out ip daddr {{ {ips} }} tcp dport {DISK_PORT} drop
            add rule ip cut out ip daddr {{ {ips} }} tcp sport {DISK_PORT} drop"""])
    disk.start_write("after").finish()
    assert disk.gateways()[0] is passive and disk.read() == "after"
    for side in owner, near:
        run([*side.in_network, "nft", "delete table ip cut"])


def test_recovery_from_before_a_takeover(rig):
    disk = rig.disk().connect()
    disk.write("first")
    rig.mds.stop()
    run(["cp", "-a", rig.mds.data, "old-mds"])
    rig.mds.start()
    listed(rig.hosts)
    time.sleep(5)
    # The chunkservers now know that copy as outdated. Their own must miss the takeover too.
    nft = [*rig.hosts[0].in_network, "nft"]
    ips = ", ".join(host.ip for host in rig.hosts)
    run([*nft, f"""add table ip cut
        add chain ip cut in {{ type filter hook input priority 0; }}
        add rule ip cut in ip saddr {{ {ips} }} tcp dport {MDS_PORT} drop"""])
    with disk.gateways()[0].ended():
        disk.write("second")
        rig.mds.stop()
        run([*nft, "delete table ip cut"])
        run(f"rm -r {rig.mds.data}; mv old-mds {rig.mds.data}")
        rig.mds.start()
        wait_for("the recovery", lambda: attempt("admin mds recover --dry-run").returncode == 0)
        assert "a newer client" in str(ogee("admin mds recover"))
        wait_for("the export", lambda: ogee(f"nvme show {disk.volume}")["serving"])
        assert disk.read() == "second"
        disk.write("third")
    assert disk.wait_for_paths().read() == "third"
