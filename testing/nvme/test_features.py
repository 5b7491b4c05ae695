"""What docs/guide/nvme.md promises, tried with nvme-cli and the kernel."""

import json
import time

import pytest

from harness import MIB
from harness.cli import attempt, ogee
from harness.cluster import DISK_PORT, MDS_PORT
from harness.linux import Linux
from harness.namespaces import SUBNET
from harness.waiting import wait_for
from nvme import quick
from nvme.rig import HARM_SECONDS, PORT, OUTSIDER, Disk, frozen

AS_OUTSIDER = f"--hostnqn={OUTSIDER} --hostid=11111111-2222-4333-8444-555555555555"
# Twice the kernel's time-out for IO, and a little.
LONG_STALL_SECONDS = 70


def write_all_sizes(disk, sector=512):
    """Writes that fit into a capsule, that need R2T, and that Linux must split."""
    disk.run(f"""for size in {sector} 4096 65536 {65536 + sector} {2 * MIB + sector}; do
            head -c $size /dev/urandom >/run/data
            dd if=/run/data of=$D bs=$size seek=1 oflag=direct,dsync conv=nocreat
            dd if=$D bs=$size skip=1 count=1 iflag=direct | cmp - /run/data
        done""")
    disk.compare_with_cluster()


@quick
def test_discovery_and_allowed_hosts(rig):
    disk = rig.disk()
    portal = f"-t tcp -a {rig.gateways[0].ip} -s {PORT}"

    def discovered(options=""):
        records = json.loads(disk.run(f"nvme discover {portal} -o json {options}"))["records"]
        return {(r["subnqn"], r["traddr"]) for r in records if r["subtype"] == "nvme subsystem"}

    assert discovered() == {(disk.nqn, gateway.ip) for gateway in rig.gateways}
    assert not discovered(AS_OUTSIDER)
    for gateway in rig.gateways:
        assert rig.linux.attempt(disk.connect_line(gateway, AS_OUTSIDER)).returncode != 0
    assert "is not allowed" in disk.run("dmesg")
    disk.run(f"nvme connect-all {portal}")
    disk.wait_for_paths().write("found")
    assert disk.read() == "found"


@quick
def test_digests_and_discard(rig):
    disk = rig.disk("--size 6M").connect("--hdr-digest --data-digest")
    write_all_sizes(disk)
    for at in 2 * MIB - 4096, 4 * MIB:
        disk.write("kept", at)
    disk.run("""blkdiscard -f --offset 2M --length 2M $D
        dd if=$D bs=2M skip=1 count=1 iflag=direct | cmp -n 2M - /dev/zero""")
    assert disk.read(2 * MIB - 4096) == disk.read(4 * MIB) == "kept"


@quick
def test_read_only_snapshot(rig):
    disk = rig.disk().connect()
    disk.write("then")
    ogee(f"snapshot create {disk.volume}@then")
    disk.write("now")
    snapshot = Disk(rig, f"{disk.volume}@then").connect()
    assert snapshot.run("blockdev --getro $D") == "1"
    # These pass the kernel's own check.
    for line in "write -z 512 -d /dev/zero", "write-zeroes", "dsm --ad --blocks 8":
        said = snapshot.run(f"! nvme {line} -s {MIB // 512} $D")
        assert "Write Protected" in said, said
    assert (snapshot.read(), disk.read()) == ("then", "now")


def test_snapshot_path_that_is_cut_from_the_cluster(rig):
    disk = rig.disk().connect()
    disk.write("then")
    ogee(f"snapshot create {disk.volume}@then")
    snapshot = Disk(rig, f"{disk.volume}@then").connect()
    with snapshot.gateways()[0].cut(MDS_PORT, DISK_PORT):
        assert snapshot.read() == "then"
    snapshot.wait_for_paths()


@quick
def test_chap(rig):
    if rig.suite == "bookworm":
        pytest.skip("Debian builds this kernel without DH-HMAC-CHAP")
    disk = rig.disk(export="--chap")
    owner, _ = disk.gateways()
    host, controller = disk.printed["secret"], disk.printed["controller_secret"]
    # The last one is Linux's refusal of a gateway that cannot prove itself.
    wrong = disk.run("nvme gen-dhchap-key")
    for options in "", f"-S {wrong} -C {controller}", f"-S {host} -C {wrong}":
        assert rig.linux.attempt(disk.connect_line(owner, options)).returncode != 0, options
    disk.connect(f"-S {host} --hdr-digest --data-digest", [owner]).write("secret")
    disk.disconnect()
    disk.run("dmesg --clear")
    assert disk.connect_as_printed().read() == "secret"
    assert "controller authenticated" in disk.run("dmesg")


def test_chap_again_on_a_live_path(rig):
    if rig.suite == "bookworm":
        pytest.skip("Debian builds this kernel without DH-HMAC-CHAP")
    disk = rig.disk(export="--chap").connect_as_printed()
    owner, _ = disk.gateways()
    file = f"/sys/class/nvme/{disk.controller(owner)['name']}/dhchap_secret"
    disk.run(f"dmesg --clear; printf %s {disk.printed['secret']} >{file}")
    wait_for("the authentication", lambda: "controller authenticated" in disk.run("dmesg"))
    disk.write("again")
    assert "fail" not in disk.run("dmesg")
    with owner.ended():
        assert disk.read() == "again"
    disk.wait_for_paths()


def test_sector_sizes_and_queue_options(rig):
    for sector, options in [(4096, ""), (512, "--hdr-digest --queue-size=16 --nr-io-queues=1"),
                            (4096, "--data-digest --nr-write-queues=2 --nr-poll-queues=1"),
                            (512, "--disable-sqflow --queue-size=1024")]:
        disk = rig.disk(f"--size 6M --sector-size {sector}").connect(options)
        assert disk.run("blockdev --getss --getpbsz $D").split() == [str(sector), "4096"]
        write_all_sizes(disk, sector)


def test_everyday_commands(rig):
    disk = rig.disk().connect_as_printed()
    disk.write("kept")
    # Boot scripts and people repeat the line.
    disk.connect_as_printed()
    [listed] = json.loads(disk.run("nvme list -o json"))["Devices"]
    assert disk.device[len("/dev/"):] in json.dumps(listed), listed
    disk.run("nvme list-subsys $D; nvme flush $D")
    for controller in disk.controllers().values():
        for line in ("id-ctrl", "id-ns -n 1", "list-ns", "ns-descs -n 1", "smart-log", "error-log",
                     "fw-log", "ana-log", "effects-log", "get-feature -f 7", "ns-rescan", "reset"):
            disk.run(f"nvme {line} /dev/{controller['name']}")
    disk.wait_for_paths()
    for line in "format --force", "resv-report", f"read -z 512 -s {64 * MIB // 512}":
        disk.run(f"! nvme {line} $D")
    assert disk.read() == "kept"


def test_growth_and_rename_under_ext4(rig):
    disk = rig.disk().connect_as_printed()
    disk.run("mkfs.ext4 -q -b 4096 $D; mount $D /mnt; cp /bin/bash /mnt")
    ogee(f"volume rename {disk.volume} {disk.volume}-renamed")
    disk.volume += "-renamed"
    ogee(f"volume resize {disk.volume} 512M")
    wait_for("the new size", lambda: disk.size() == 512 * MIB)
    disk.run("""resize2fs $D; fallocate -l 200M /mnt/large; fstrim /mnt; umount /mnt
        e2fsck -fn $D; mount $D /mnt; cmp /bin/bash /mnt/bash; umount /mnt""")


def test_shared_disk_and_a_removed_host(rig):
    first = rig.disk().connect_as_printed()
    with Linux(rig.suite, "second", lan_ip=f"{SUBNET}.22") as linux:
        assert attempt(f"nvme allow {first.volume} --nqn {linux.nqn}").returncode != 0
        second = Disk(rig, first.volume, "--exist-ok --shared", linux).connect_as_printed()
        first.write("first")
        assert second.read() == "first"
        second.write("second")
        assert first.read() == "second"

        assert attempt(f"nvme disallow {first.volume} --nqn {OUTSIDER}").returncode != 0, "a typo"

        # The owner still hears the host, but not that it was removed.
        second.start(f"while dd of=$D bs=4k seek={MIB}B conv=sync oflag=direct <<<on; do :; done")
        wait_for("its writes", lambda: first.read() == "on")
        with first.gateways()[0].cut(MDS_PORT):
            ogee(f"nvme disallow {first.volume} --nqn {linux.nqn}")
            first.write("alone")
            time.sleep(HARM_SECONDS)
            assert first.read() == "alone", "a removed host has written"
        assert first.wait_for_paths().read() == "alone", "a removed host has written"


def test_host_that_reaches_only_the_passive(rig):
    disk = rig.disk()
    disk.connect(gateways=disk.gateways()[1:]).write("moved")
    assert disk.read() == "moved"


def test_printed_line_while_a_gateway_is_down(rig):
    disk = rig.disk()
    with rig.gateways[0].ended():
        disk.type_printed_line()
        disk.wait_for_paths(1).write("one")
    rig.wait_for_gateways()
    wait_for("the export", lambda: ogee(f"nvme show {disk.volume}")["serving"])
    disk.type_printed_line()
    assert disk.wait_for_paths().read() == "one"


def test_io_and_reconnects_without_the_mds(rig):
    disk = rig.disk().connect_as_printed()
    gateways = disk.gateways()
    disk.write("before")
    with frozen(rig.mds.process):
        for gateway in gateways:
            disk.reset(gateway)
        end = time.monotonic() + LONG_STALL_SECONDS
        while (now := time.monotonic()) < end:
            disk.write(now)
            assert disk.read() == str(now)
            time.sleep(1)
    disk.wait_for_paths()


def test_full_pool(rig):
    """A write waits past the kernel's time-out. Reads continue, and no path is reset."""
    disk = rig.disk().connect()
    disk.write("old")

    def is_full():
        for host in rig.hosts:
            host.fill(99.5)
        return ogee("status")["chunkservers_full"] == len(rig.hosts)

    wait_for("full disks", is_full)
    # If Linux counted the answers as errors, the second one would now fail the write.
    retries = "/sys/module/nvme_core/parameters/max_retries"
    usual = disk.run(f"cat {retries}; echo 1 >{retries}; dmesg --clear")
    write = disk.start_write("new", 32 * MIB)
    end = time.monotonic() + LONG_STALL_SECONDS
    while time.monotonic() < end:
        assert disk.read() == "old"
        assert not write.exit_code(), "the write did not wait"
        time.sleep(2)
    for host in rig.hosts:
        for file in host.disk.data.glob("foreign*"):
            file.unlink()
    write.finish()
    assert disk.read(32 * MIB) == "new"
    assert "error recovery" not in disk.run(f"echo {usual} >{retries}; dmesg")
