"""One fault at a time: `ogee volume why` names it, a slow chunkserver loses its leaders, and
`ogee cluster outage` names the volumes that wait."""

import time

import pytest

from harness.cli import ogee, text
from harness.commands import run
from harness.daemons import begin_faults
from harness.faults import starved
from harness.lan import Guest, cluster, isolate_from_load, leaders
from harness.waiting import say, wait_for


def expect_cause(cause, host=None):
    """The first answer must be right."""
    time.sleep(1)  # A sample starts at the last heartbeat, which must be later than the fault.
    found = ogee("volume why vm1")
    say(found["answer"])
    culprit = found["culprit"] or {}
    assert culprit.get("cause") == cause, found
    assert culprit.get("chunkserver") == (host and host.listed()["id"]), found


def wait_for_even_leaders(hosts):
    wait_for("even leaders", lambda: leaders(hosts) == [2, 2, 2])


# `ogee volume why` must find the one process that the test starves.
@pytest.mark.rig(alone=True)
def test_why_names_each_fault():
    isolate_from_load()
    one, two, three = hosts = cluster(size="2G", copysets=6)
    ogee("volume create vm1 --size 1G")
    ogee("volume create never-written --size 1G")
    assert "No client" in text("volume why vm1")
    guest = Guest("vm1")
    wait_for("an idle guest", lambda: "no IO" in text("volume why vm1 --seconds 1"))
    guest.start()
    wait_for_even_leaders(hosts)
    say(text("volume why vm1"))

    ogee("volume set vm1 --iops 5")
    expect_cause("limits")
    ogee("volume set vm1 --iops none")

    begin_faults()
    # Only what the client sends is slow; replication takes another route.
    run(f"""ip link add slow type veth peer name slow netns {two.name}; ip link set slow up
        ip -n {two.name} link set slow up; ip route add {two.ip} dev slow src 10.0.0.254
        tc qdisc add dev slow root tbf rate 100kbit burst 1600 latency 2s""")
    expect_cause("network", two)
    run("ip link del slow")

    wait_for_even_leaders(hosts)
    with starved(three.disk.process):
        expect_cause("host", three)
        wait_for("no leaders", lambda: three.listed()["leaders"] == 0 and three.listed()["slow"])
        assert "its process reacts" in three.listed()["slow"]
        assert "slower than peers" in text("status")
    wait_for("its leaders to come back", lambda: three.listed()["leaders"] == 2)

    # The two fast disks are a majority: the slow one is reported, but guests do not wait for it.
    two.disk_faults.write_text("sync segment- 0 always delay:150")
    wait_for("no leaders", lambda: two.listed()["leaders"] == 0 and two.listed()["slow"])
    found = ogee("volume why vm1")
    assert found["culprit"] != {"cause": "disk", "chunkserver": two.listed()["id"]}, found
    slow = f"node2:{two.disk.data} is slow: its disk flushes"
    assert any(slow in note for note in found["notes"]), found
    assert ogee("cluster outage") == []
    three.disk.stop()
    assert wait_for("the risk", lambda: ogee("cluster outage"))[0]["state"] == "at-risk"
    # Until the client has found the new leaders, its retries are a second cause.
    wait_for("new leaders", lambda: sum(leaders([one, two])) == 6)
    wait_for("IO without retries", lambda: (causes := ogee("volume why vm1")["causes"])
             and all(found["cause"] != "retries" for found in causes))
    expect_cause("disk", two)
    say(text("volume why vm1"))

    two.disk.stop()
    two.disk_faults.unlink()
    wait_for("the outage", lambda: ogee("status")["copysets_with_leader"] == 0)
    hit = [(v["volume"], v["state"], v["percent"]) for v in ogee("cluster outage")]
    assert hit == [("vm1", "stopped", 100)], hit
    assert "IO is stalled" in text("volume why vm1 --seconds 1")
    two.disk.start()
    guest.stop()
