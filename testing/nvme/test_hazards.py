"""Five things that Linux does, and that cost data or a disk unless the target allows for them.

With `faulty`, a relay makes the gateway look like a target that does not. The case must then fail.
"""

import contextlib
import re
import time

import pytest

from harness import MIB
from harness.cli import attempt, ogee
from harness.cluster import DISK_PORT, MDS_PORT
from harness.waiting import wait_for
from nvme import quick
from nvme.relay import CONTROLLER, CONTROLLER_LIMITS, NAMESPACE, Relay
from nvme.rig import HARM_SECONDS, PORT, OUTSIDER, Disk, frozen


def start_stuck_write(disk, owner, port):
    """Returns when the write is in the owner's socket with this port."""
    write = disk.start_write("old")
    wait_for("the write to get stuck", lambda: owner.queued_bytes(port) >= 4096)
    return write


def check_no_late_copy(disk):
    assert disk.wait_for_paths().read() == "new", "the late copy has landed"
    with disk.gateways()[0].ended():
        assert disk.read() == "new", "the late copy has landed after the volume came back"


@quick
def test_late_write_in_a_frozen_gateway(rig):
    """The woken gateway closes its connections. Linux overlooks that while it resets or connects a
    path, and waits 60 s for an answer. So the relay keeps the guest away until then."""
    disk = rig.disk()
    owner, _ = disk.gateways()
    with Relay(owner) as relay:
        # With one queue, the first write opens the connection that the late copy needs.
        disk.connect("--nr-io-queues=1").write("first")
        with frozen(owner.process):
            write = start_stuck_write(disk, owner, PORT)
            relay.is_open = False
            # A keep-alive time-out does the same, but might come before the write.
            relay.hang_up_on_guest()
            write.finish()
            disk.write("new")
        wait_for("the end of its ownership period", lambda: not owner.has_hosts())
        relay.is_open = True
        check_no_late_copy(disk)


def test_late_write_on_its_way_to_a_chunkserver(rig):
    """The old owner must also give up its path: of two usable ones, Linux keeps to the first."""
    disk = rig.disk().connect("--nr-io-queues=1")
    owner, _ = disk.gateways()
    disk.write("first")
    with owner.cut(MDS_PORT, DISK_PORT):
        start_stuck_write(disk, owner, DISK_PORT).finish()
        disk.write("new")
    check_no_late_copy(disk)


@quick
def test_late_write_on_its_way_to_the_gateway(rig, faulty=False):
    """The volume does not move, so no new attach epoch helps."""
    disk = rig.disk(export=f"--shared --nqn {OUTSIDER}")
    owner, _ = disk.gateways()
    with Relay(owner) as relay:
        disk.connect(gateways=[owner])
        relay.holds_next_write = True
        write = disk.start_write("old")
        wait_for("the write", lambda: relay.held)
        if faulty:
            relay.renamed[rig.linux.nqn] = OUTSIDER
        relay.hang_up_on_guest()
        write.finish()
        disk.write("new")
        relay.deliver_held_write()
        time.sleep(HARM_SECONDS)
        assert disk.read() == "new", "the late copy has landed"


@quick
def test_queued_write_after_a_rollback(rig, faulty=False):
    old = rig.disk(export=f"--gateway {rig.gateways[0].name}")
    gateway = rig.gateways[0]
    with Relay(gateway) as relay:
        old.connect(gateways=[gateway]).write("kept")
        ogee(f"snapshot create {old.volume}@before")
        old.write("undone")
        assert attempt(f"snapshot rollback {old.volume}@before").returncode != 0, "a rollback under a host"
        ogee(f"snapshot rollback {old.volume}@before --steal")
        wait_for("the end of the path", lambda: old.controller(gateway)["state"] != "live")
        write = old.start_write("queued")
        new = Disk(rig, old.volume, f"--gateway {gateway.name}")
        if faulty:
            relay.renamed[old.nqn] = new.nqn
        tries = old.failed_reconnects(gateway) + 2
        wait_for("reconnects", lambda: write.exit_code() or old.failed_reconnects(gateway) >= tries)
        old.disconnect()
    assert new.connect(gateways=[gateway]).read() == "kept", "the queued write has landed"
    assert wait_for("the write's end", write.exit_code) != "0", "a lost write was acknowledged"


@quick
def test_long_write_zeroes(rig, faulty=False):
    """One command can name 65,536 sectors."""
    for sector in 512, 4096:
        limit = 65536 * sector
        disk = rig.disk(f"--size {3 * limit} --sector-size {sector}")
        owner, _ = disk.gateways()
        with Relay(owner) as relay:
            if faulty:
                # MDTS and WZSL: no limit.
                relay.identify_edits = [(CONTROLLER, 77, b"\0"), (CONTROLLER_LIMITS, 1, b"\0")]
            disk.connect(gateways=[owner])
            end = 4096 + 2 * limit
            inside, outside = [4096, limit, limit + 4096, end - 4096], [0, end]
            for at in inside + outside:
                disk.write("data", at)
            # Unlike blkdiscard -z, this fails rather than write zeros as data.
            disk.run(f"fallocate --punch-hole --offset 4096 --length {2 * limit} $D")
            assert not any(map(disk.read, inside)), "data is left"
            assert all(map(disk.read, outside)), "too much was zeroed"
            disk.disconnect()


@quick
def test_reconnect_to_a_gateway_without_the_mds(rig, faulty=False):
    gateway = rig.gateways[0]
    disk = rig.disk(export=f"--gateway {gateway.name}")

    def wait_for_failed_reconnects(more):
        tries = disk.failed_reconnects(gateway) + more
        wait_for("reconnects", lambda: disk.failed_reconnects(gateway) >= tries)

    with Relay(gateway) as relay:
        disk.connect(gateways=[gateway])
        relay.refuses_permanently = faulty
        with gateway.cut(MDS_PORT):
            with gateway.ended():
                write = disk.start_write("waited")
                wait_for_failed_reconnects(1)
            gateway.process.wait_to_say("ready")
            wait_for_failed_reconnects(2)
        disk.wait_for_paths(1)
        write.finish()
        assert disk.read() == "waited"


@quick
def test_passive_that_missed_growth(rig, faulty=False):
    disk = rig.disk()
    _, passive = disk.gateways()
    with Relay(passive) as relay:
        if faulty:
            relay.identify_edits = [(NAMESPACE, 0, (64 * MIB // 512).to_bytes(8, "little"))]
        disk.connect()
        with passive.cut(MDS_PORT):
            ogee(f"volume resize {disk.volume} 128M")
            wait_for("the new size", lambda: disk.size() == 128 * MIB)
            disk.reset(passive)
            time.sleep(HARM_SECONDS)
            assert disk.size() == 128 * MIB, "the disk has shrunk"
            disk.write("grown", 127 * MIB)
        disk.wait_for_paths()
        # This returns when the passive gateway tells sizes again.
        disk.run(f"nvme id-ns -n 1 /dev/{disk.controller(passive)['name']}")
        time.sleep(HARM_SECONDS)
        changes = re.findall(r"capacity change from (\d+) to (\d+)", disk.run("dmesg"))
        assert changes and all(int(old) < int(new) for old, new in changes), "the disk has shrunk"
        assert disk.read(127 * MIB) == "grown"


def test_takeover_by_a_passive_that_missed_growth(rig):
    """Linux uses no path whose size differs from the disk's."""
    disk = rig.disk().connect()
    owner, passive = disk.gateways()
    with contextlib.ExitStack() as lasting:
        with passive.cut(MDS_PORT):
            ogee(f"volume resize {disk.volume} 128M")
            wait_for("the new size", lambda: disk.size() == 128 * MIB)
            lasting.enter_context(owner.ended())
            write = disk.start_write("grown", 127 * MIB)
        write.finish()
        assert disk.read(127 * MIB) == "grown"


# What each case must say about a faulty target.
HARMS = {
    test_late_write_on_its_way_to_the_gateway: "the late copy has landed",
    test_queued_write_after_a_rollback: "the queued write has landed",
    test_long_write_zeroes: "data is left",
    test_reconnect_to_a_gateway_without_the_mds: "Linux has removed a path",
    test_passive_that_missed_growth: "the disk has shrunk",
}


@pytest.mark.parametrize("case", HARMS, ids=lambda case: case.__name__.removeprefix("test_"))
def test_control_a_faulty_target_is_noticed(rig, case):
    if case is test_reconnect_to_a_gateway_without_the_mds and rig.suite == "bookworm":
        pytest.skip('Linux 6.1 ignores "do not retry" when it reconnects')
    with pytest.raises(AssertionError) as raised:
        case(rig, faulty=True)
    # pytest adds the values of a failed assertion after the first line.
    assert str(raised.value).splitlines()[0] == HARMS[case]
