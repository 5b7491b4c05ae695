"""Follows docs/guide/two-hosts.md, under a writer that knows what each page must hold.

The pauses and bytes are printed, not judged.
"""

import shutil
import time
from pathlib import Path

import pytest

from harness import MIB
from harness.cli import command
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.faults import dropped
from harness.waiting import say, wait_for
from harness.writer import Volume, Writer
from operations.installed import InstalledHost, add


class Guest(Writer):
    """Fills a new volume through a host's NBD server, and then keeps rewriting it."""

    def __init__(self, host, volume, mib):
        host.ogee(f"volume create {volume} --size {mib}M")
        socket = str(Path(f"{volume}.sock").absolute())
        self.server = Daemon(volume, host.command(f"daemon nbd {volume} --socket {socket}"))
        self.server.wait_to_say("ready:")
        disk = Volume(volume, bytearray(mib * MIB)).connect(f"nbd+unix:///{volume}?socket={socket}")
        disk.sweep("write")
        super().__init__(disk, writes_per_second=50)

    def detach(self):
        self.goes_on()
        self.stop()
        self.volume.disconnect()
        self.server.terminate()
        self.server.wait()


def wait_for_status(host, *words):
    def says():
        lines = host.attempt("status").stdout
        return all(word in lines for word in words) and lines
    return wait_for(f"a status with {words}", says, pause=1)


def wait_for_health(host):
    return wait_for_status(host, "OK: all guests", "1 more may fail", "2 of 2 up")


def add_arbiter(arbiter, to):
    token = to.ogee("access invite storage")["token"]
    units = arbiter.ogee(f"setup {arbiter.ip} --arbiter --token {token}")["units"]
    assert units == ["ogee-mds", "ogee-renew.timer"], units
    arbiter.start_mds()


def pull_plug(host):
    """Its peers get no reset, only silence."""
    run(f"ip link set {host.name} nomaster")
    host.power_off()


def plug_in(host):
    run(f"ip link set {host.name} master lan")
    host.boot()


def received(host):
    """The bytes that the bridge has sent to a host."""
    lines = Path("/proc/self/net/dev").read_text().splitlines()
    return next(int(line.split()[9]) for line in lines if f"{host.name}:" in line)


def install(one, two, arbiter, hypervisor):
    one.ogee(one.setup)
    one.boot()
    add([two], to=one)
    assert "--replicas 2" in one.attempt("pool create default").stderr
    one.ogee("pool create default --replicas 2 --copysets 4")
    wait_for_status(one, "AT RISK: no arbiter")
    add_arbiter(arbiter, to=one)
    wait_for_health(one)
    hypervisor.ogee(f"access join {one.ogee('access invite admin hypervisor')['token']}")


def dies_and_returns(victim, survivor, guest):
    pull_plug(victim)
    pause = guest.goes_on()
    wait_for_status(survivor, "AT RISK: pool default has only one copy")
    before = received(victim)
    plug_in(victim)
    wait_for_health(survivor)
    say(f"{victim.name} died: IO paused for {pause:.1f} s; it returned and received "
        f"{(received(victim) - before) / MIB:.1f} MiB, with a pause of {guest.goes_on():.1f} s")


def the_stale_host_returns_alone(stale, current, guest):
    pull_plug(stale)
    guest.goes_on()
    pull_plug(current)
    plug_in(stale)
    writes = guest.writes
    say(wait_for_status(stale, "the only current copy is on", "IO of vm1 has waited"))
    assert guest.writes <= writes + 1, "a stale replica serves"
    plug_in(current)
    guest.goes_on()
    wait_for_health(current)


def the_hosts_lose_each_other(one, two, guest):
    """The guest on the host that loses needs the arbiter as a relay."""
    local = [Guest(host, f"on-{host.name}", 1) for host in (one, two)]
    with dropped(one, f"ip saddr {two.ip}"), dropped(two, f"ip saddr {one.ip}"):
        pauses = [round(writer.goes_on(), 1) for writer in (guest, *local)]
        say(f"the link was cut: IO paused for {pauses} s")
        say(wait_for_status(two, "AT RISK: pool default has only one copy"))
    wait_for_health(one)
    for writer in local:
        writer.detach()


def a_host_has_a_wrong_mtu(victim, survivor, guest):
    with dropped(victim, "ip length > 1400"):
        say(f"{victim.name} lost large packets: IO paused for {guest.goes_on():.1f} s")
        wait_for_status(survivor, "pool default has only one copy")
    wait_for_health(survivor)


def the_survivor_restarts(victim, survivor, guest):
    pull_plug(victim)
    guest.goes_on()
    survivor.power_off()
    survivor.boot()
    say(f"the survivor restarted: IO paused for {guest.goes_on():.1f} s")
    plug_in(victim)
    wait_for_health(survivor)


def the_guest_is_faster_than_the_link(victim, survivor):
    survivor.ogee("volume create busy --size 32M")
    pull_plug(victim)
    bench = command("volume bench busy --rw randwrite --bs 128k --runtime 3600")
    load = Daemon("load", [*survivor.enter, *bench])
    wait_for_status(survivor, "AT RISK: pool default has only one copy", "1 of 2 up")
    wait_for("the load", lambda: survivor.ogee("volume why busy --seconds 1")["causes"])
    run(f"tc qdisc add dev {victim.name} root tbf rate 20mbit burst 64k latency 20ms")
    plug_in(victim)
    began = time.monotonic()
    wait_for_health(survivor)
    assert load.poll() is None, "the load has ended"
    say(f"under load, the catch-up took {time.monotonic() - began:.0f} s")
    load.terminate()
    load.wait()
    run(f"tc qdisc del dev {victim.name} root")
    wait_for_health(survivor)


def grow_to_three_hosts(one, arbiter, guest):
    arbiter.ogee("setup --disk /srv/disk1")
    arbiter.start_disk().wait_to_say("chunkserver serves")
    one.ogee("pool set default --replicas 3")
    one.wait_for_health()
    say(f"the pool grew: IO paused for {guest.goes_on():.1f} s")


def replace_the_arbiter(arbiter, host):
    begin_faults()
    arbiter.mds.kill()
    wait_for_status(host, "no arbiter")
    arbiter.install()
    add_arbiter(arbiter, to=host)
    wait_for("the new node", lambda: len(host.ogee("admin mds ls")) == 4)
    host.ogee("admin mds rm 3")
    wait_for_health(host)


def replace_the_second_host(one, two, guest):
    two.reinstall()
    shutil.rmtree(two.data)
    guest.goes_on()
    one.ogee("disk drain 2")
    two.join([one])
    two.start_mds()
    two.start_disk("--new-disk").wait_to_say("chunkserver serves")
    wait_for("the rebuild", lambda: one.attempt("disk rm --forget 2").returncode == 0, pause=1)
    one.ogee("admin mds rm 2")
    wait_for_health(one)


@pytest.mark.parametrize("deaths", [
    1, pytest.param(20, marks=pytest.mark.rig(suites="two-hosts", strict_logs=False))])
def test_two_hosts_fail_over_after_one_of_them_and_the_arbiter_were_replaced(deaths):
    one, two, arbiter, hypervisor = (InstalledHost(number) for number in (1, 2, 3, 4))
    install(one, two, arbiter, hypervisor)
    guest = Guest(hypervisor, "vm1", 32 if deaths == 1 else 256)
    # Only the suite two-hosts has time for these.
    if deaths > 1:
        the_stale_host_returns_alone(one, two, guest)
        the_hosts_lose_each_other(one, two, guest)
        a_host_has_a_wrong_mtu(one, two, guest)
        a_host_has_a_wrong_mtu(two, one, guest)
        the_survivor_restarts(one, two, guest)
        the_guest_is_faster_than_the_link(two, one)
    replace_the_arbiter(arbiter, one)
    replace_the_second_host(one, two, guest)
    guest.goes_on()
    for death in range(deaths):
        dies_and_returns(*((two, one) if death % 2 else (one, two)), guest)
    wait_for("a yes", lambda: one.attempt("cluster ok-to-stop node2").returncode == 0)
    if deaths > 1:
        grow_to_three_hosts(one, arbiter, guest)
    guest.stop()
    one.ogee("volume verify vm1")


def test_after_a_planned_shutdown_the_host_that_stopped_first_starts_alone():
    one, two, arbiter, hypervisor = (InstalledHost(number) for number in (1, 2, 3, 4))
    install(one, two, arbiter, hypervisor)
    guest = Guest(hypervisor, "vm1", 1)
    shutdown = "host maintenance start --all"
    one.refuses(shutdown, "volumes are still attached")
    guest.detach()
    content = one.checksum("vm1")

    begin_faults()
    wait_for("the shutdown", lambda: one.attempt(shutdown).returncode == 0, pause=1)
    one.disk.stop()
    one.mds.stop()
    # The MDS calls a chunkserver down only after the time in which it would fail over.
    wait_for_status(two, "1 of 2 up", "have no leader", "maintenance end --all")
    for daemon in (two.disk, two.mds, arbiter.mds):
        daemon.stop()

    arbiter.start_mds()
    one.boot()
    wait_for_status(one, "AT RISK: pool default has only one copy")
    assert one.checksum("vm1") == content
    newer = one.fill("vm2")
    one.refuses(shutdown, "not all replicas of pool default are current")
    two.boot()
    wait_for_health(one)
    assert all(host["maintenance_seconds_left"] is None for host in one.ogee("host ls"))
    assert two.checksum("vm2") == newer
