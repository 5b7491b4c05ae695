"""A disk hangs under a chunkserver that keeps running. Guests continue, and status says so."""

from harness.cli import attempt, ogee
from harness.faults import LoopDisk
from harness.lan import Guest, LanHost
from harness.waiting import say, wait_for


def use_every_copyset(guest, pattern, verbs=("write", "read")):
    """The watchdog ends the test if this hangs. Writes of 1 MiB bypass the log."""
    ranges = [f"{16 * chunk}M 1M" for chunk in range(12)] + ["200M 4k"]
    guest.qemu_io(f"{verb} -P {pattern} {where}" for verb in verbs for where in ranges)


def test_guests_go_on_while_a_disk_hangs():
    hosts = [LanHost(number, 1) for number in (1, 2, 3)]
    disks = {host: LoopDisk(host.disk.data, 2) for host in hosts}
    for host in hosts:
        host.start().listed()
    ogee("pool create default --copysets 3")
    ogee("volume create vm1 --size 1G")
    guest = Guest("vm1")
    use_every_copyset(guest, 1)
    victim = wait_for("a leader", lambda: [host for host in hosts if host.listed()["leaders"]])[-1]
    other = hosts[2] if victim == hosts[1] else hosts[1]

    with disks[victim].hung():
        use_every_copyset(guest, 2)
        wait_for("status to notice", lambda: ogee("status")["copysets_degraded"] == 3)
        say(attempt("status").stdout)
        assert attempt(f"cluster ok-to-stop --host {other.name}").returncode == 4
        use_every_copyset(guest, 3)

    may_stop = f"cluster ok-to-stop --host {other.name}"
    wait_for("the disk to catch up", lambda: attempt(may_stop).returncode == 0)
    other.disk.stop()
    use_every_copyset(guest, 3, ["read"])
    use_every_copyset(guest, 4)
