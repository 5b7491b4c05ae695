"""Half-broken networks: guests continue, status and `why` name the link, and `ok-to-stop` is right.

The simulation checks how long this takes. Here the kernel drops the packets.
"""

from harness.cli import attempt, ogee, text
from harness.cluster import DISK_PORT
from harness.faults import dropped
from harness.lan import Guest, cluster, leaders
from harness.namespaces import OWN_IP
from harness.waiting import say, wait_for
from operations.remedies import problem


def use_every_copyset(guest, segment):
    """A new segment also needs the MDS. The watchdog ends the test if this hangs."""
    offsets = [f"{1024 * segment + 16 * chunk}M" for chunk in range(12)]
    guest.qemu_io(f"{verb} -P 7 {offset} 64k" for verb in ("write", "read") for offset in offsets)


def wait_for_words(command, *words):
    def matching():
        lines = attempt(command).stdout.splitlines()
        return [line for line in lines if all(word in line for word in words)]
    say(wait_for(f"{words} in {command}", matching)[0])


def test_guests_go_on_over_half_broken_links():
    hosts = cluster(mds_nodes=3, copysets=3)
    ogee("volume create vm1 --size 4G")
    guest = Guest("vm1")
    use_every_copyset(guest, 0)

    def busiest():
        wait_for_words("status", "OK: all guests are served")
        return max(hosts, key=lambda host: host.listed()["leaders"])

    wait_for("a leader on each host", lambda: all(leaders(hosts)))
    victim = next(hosts[node["id"] - 1] for node in ogee("status")["mds"] if node["leader"])
    with dropped(victim, f"ip saddr {OWN_IP}") as repair:
        use_every_copyset(guest, 1)
        wait_for_words("status", "client", "cannot reach", victim.ip, "uses a relay")
        wait_for_words("volume why vm1 --seconds 1", "A link is broken", victim.ip)
        assert [volume["volume"] for volume in ogee("cluster outage")] == ["vm1"]
        assert "using a relay" in guest.server.said()
        with problem("link-broken", victim.ip) as remedy:
            remedy.run("ip route get ADDRESS", ADDRESS=victim.ip)
            assert f"{OWN_IP} drop" in remedy.run("nft list ruleset", on=victim.in_network)
            repair()

    victim = busiest()
    with dropped(victim, "ip length > 1400"):
        use_every_copyset(guest, 2)
        wait_for_words("status", victim.name, "small packets pass, but large ones do not")

    victim = busiest()
    first, second = (host for host in hosts if host != victim)
    with dropped(victim, f"tcp dport {DISK_PORT}"):
        refused = attempt(f"cluster ok-to-stop --host {first.name}")
        assert refused.returncode == 4, refused
        say(refused.stderr)
        use_every_copyset(guest, 3)
        wait_for_words("status", "cannot reach", f"{victim.ip}:{DISK_PORT}")
        wait_for_words(f"cluster ok-to-stop --host {victim.name}", "ok: all guests are served")
        victim.stop()
    use_every_copyset(guest, 0)

    changes = {(event["kind"], event["change"]) for event in ogee("events -n 1000")}
    assert {("link-broken", "began"), ("link-broken", "ended")} <= changes, changes
    say(text("events"))

    first.mds.stop()
    error = wait_for("no status", lambda: attempt("status").stderr)
    assert "no majority" in error and first.ip in error and victim.ip in error, error
    assert second.ip not in error, error
