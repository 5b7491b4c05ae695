"""A disk that other files fill gives replicas away before it is full, and a full cluster takes
writes again when it gets new hosts."""

from harness.cli import attempt, ogee, text
from harness.lan import PREFILL, LanHost, cluster, wait_for_balance
from harness.waiting import say, wait_for

# As on a disk of real size, the disk is low (88 %) only after it is nearly full (85 %).
RESERVE = 30 << 20


def complaints():
    """On a busy machine a disk may really be slow."""
    return [p for p in ogee("status")["problems"] if p["kind"] != "disk-slow"]


def test_full_disks_give_replicas_to_new_hosts():
    hosts = cluster(size="1G", copysets=8, reserve=RESERVE)
    ogee("volume create data --size 384M")
    ogee(f"volume bench data {PREFILL}")
    content = ogee("volume verify --sha256 data")["sha256"]

    def is_all_full():
        for host in hosts:
            # The rest and the spare blocks are less than the reserve.
            host.fill(99.1)  # Again and again: a full chunkserver frees what it can.
        states = [volume["state"] for volume in ogee("cluster outage")]
        return ogee("status")["chunkservers_full"] == 3 and states == ["full"]

    wait_for("full disks and a full volume", is_all_full)
    ogee("volume create more --size 16M")
    write = f"volume bench more {PREFILL}"
    assert attempt(write).returncode != 0

    hosts += [LanHost(number, 1, "1G", RESERVE).start() for number in (4, 5)]
    wait_for("space everywhere", lambda: not complaints())
    wait_for_balance()
    ogee(write)

    # Both new hosts may have got the same copysets. Then only an old one can take a replica.
    for host in hosts[:3]:
        for foreign in host.disk.data.glob("foreign*"):
            foreign.unlink()
    wait_for_balance([4, 5, 5, 5, 5])

    before = hosts[3].listed()["copysets"]
    percents = iter(range(85, 98))

    def has_given_away():
        disk = hosts[3].listed()
        if disk["copysets"] < before:
            return True
        # The blocks of a replica that has just left are free, but the file system does not know.
        if disk["free_bytes"] > 0.14 * disk["capacity_bytes"]:
            hosts[3].fill(next(percents, 97))
        return False

    # A heartbeat must report each percent before the next one comes.
    wait_for("a replica to move away", has_given_away, pause=0.5)
    say(text("cluster rebalance --wait"))
    assert ogee("volume verify --sha256 data")["sha256"] == content
