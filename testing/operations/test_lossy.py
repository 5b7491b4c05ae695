"""Status and `why` name a link that loses packets, and leaders leave it. A full link is neither
called lossy, nor blamed on the wrong end."""

import sys

from harness.cli import attempt, ogee
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.faults import dropped
from harness.lan import Guest, cluster, isolate_from_load, leaders
from harness.waiting import say, wait_for
from operations.remedies import problem

# Sends 3.8 Mbit/s.
FLOOD = """import socket, sys, time
udp, due = socket.socket(type=socket.SOCK_DGRAM), time.monotonic()
while True:
    udp.sendto(bytes(1400), (sys.argv[1], 9))
    due += 0.003
    time.sleep(max(0, due - time.monotonic()))"""


def wait_for_line(command, *words):
    def matching():
        lines = attempt(command).stdout.splitlines()
        return [line for line in lines if all(word in line for word in words)]
    say(wait_for(f"{words} in {command}", matching)[0])


def full_link(guest):
    """The guest writes to one chunk, and so to one leader, through its own thin link."""
    run("tc qdisc add dev lan root tbf rate 2mbit burst 4k latency 30ms")
    fio = Daemon("fio", f"""fio --name=bulk --ioengine=nbd --uri={guest.uri} --thread --rw=write
        --bs=64k --size=8M --iodepth=8 --time_based --runtime=1h""".split())
    wait_for_line("volume why vm1", "IO waits", "the client's network link")
    fio.kill()
    run("tc qdisc del dev lan root")


def flooded_link(source, target):
    """Foreign traffic overflows a switch port, which drops about as much as the lossy link did."""
    run(f"tc qdisc add dev {target.name} root tbf rate 4mbit burst 8k latency 15ms")
    flood = Daemon("flood", [*source.in_network, sys.executable, "-c", FLOOD, target.ip])
    with problem("link-full", f"the link of {target.name}") as remedy:
        remedy.run("ogee cluster moves")
        assert "tbf" in remedy.run("tc qdisc")
        remedy.says("look for other traffic")
        flood.kill()


def test_a_lossy_link_is_named_and_avoided():
    isolate_from_load()
    hosts = cluster(mds_nodes=3, copysets=3)
    ogee("volume create vm1 --size 64M")
    guest = Guest("vm1")
    guest.qemu_io(["write 0 4k"])
    begin_faults()
    full_link(guest)

    def mds_leader():
        return next(hosts[node["id"] - 1] for node in ogee("status")["mds"] if node["leader"])

    guest.start(iops=20)
    wait_for("a leader on each host", lambda: all(leaders(hosts)))
    victim = mds_leader()
    link = f"the link of {victim.name} at {victim.ip} loses"
    with dropped(victim, "numgen random mod 100 < 10") as repair:
        wait_for_line("status", link, "packets to it")
        wait_for("its leaders to leave", lambda: mds_leader() != victim
                 and sum(leaders([host for host in hosts if host != victim])) == 3)
        # Now every write needs the lossy link.
        other = next(host for host in hosts if host != victim)
        other.disk.stop()
        wait_for_line("volume why vm1", "IO waits for lost packets", link)
        other.disk.start()
        with problem("link-lossy", link) as remedy:
            remedy.run("ip -s link", on=victim.in_network)
            assert "drop" in remedy.run("nft list ruleset", on=victim.in_network)
            repair()
    wait_for("the end of all problems", lambda: not ogee("status")["problems"])
    flooded_link(victim, other)
    guest.stop()
