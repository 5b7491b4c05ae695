"""The first year of a cluster, under a guest that verifies what it writes.

The hosts restart one by one, two hosts join, a disk is replaced, and a host is retired.
"""

import signal

import pytest

from harness.cli import attempt, ogee, text
from harness.commands import run
from harness.lan import PREFILL, Guest, LanHost, cluster, leaders, wait_for_balance
from harness.waiting import say, wait_for

NOT_OK_TO_STOP = 4  # An exit code.


def rolling_restart(hosts):
    for host in hosts:
        question = f"cluster ok-to-stop --host {host.name}"
        wait_for(question, lambda: attempt(question).returncode == 0)
        host.stop()
        host.start()
        wait_for("its heartbeat", lambda: host.listed()["free_bytes"])


def grow(hosts):
    ogee("cluster rebalance --pause --bandwidth 4MiB")
    hosts.append(LanHost(4, 3).start())
    targets = [hosts[3].listed()["id"]] * 7
    wait_for("the plan", lambda: [m["to"] for m in ogee("cluster rebalance")["plan"]] == targets)
    assert hosts[3].listed()["copysets"] == 0, "it was paused"
    wait_for("counted sizes", lambda: ogee("cluster rebalance")["bytes_left"] < 1 << 30)
    ogee("cluster rebalance --resume")
    wait_for("an estimate", lambda: "ETA" in text("cluster rebalance"))
    say(text("cluster rebalance"))
    ogee("cluster rebalance --bandwidth 0")
    wait_for_balance([7, 7, 8, 8])
    hosts.append(LanHost(5, 3).start())
    hosts[4].listed()
    wait_for_balance([6] * 5)
    wait_for("leaders on the new hosts", lambda: all(leaders(hosts)))


@pytest.mark.rig(suites="operations-long")
def test_a_first_year_of_maintenance_loses_no_write():
    hosts = cluster(mds_nodes=3, copysets=10)
    ogee("volume create vm1 --size 512M")
    ogee("volume create archive --size 320M")
    ogee(f"volume bench archive {PREFILL}")
    archive = ogee("volume verify --sha256 archive")["sha256"]
    guest = Guest("vm1").start()

    rolling_restart(hosts)
    say("restarted every host")
    assert attempt("cluster ok-to-stop 1 2 3").returncode == NOT_OK_TO_STOP
    wait_for("finalising", lambda: attempt("cluster upgrade --finalize").returncode == 0)
    assert wait_for("the client", lambda: ogee("cluster upgrade")["clients"])[0]["version"]
    grow(hosts)
    say("grew to five hosts")

    broken = hosts[1].listed()["id"]
    disk = hosts[1].disk
    disk.stop(signal.SIGKILL)
    run(f"rm -r {disk.data}")
    ogee(f"disk drain {broken}")
    disk.start("--new-disk")
    wait_for("the new disk", lambda: hosts[1].listed()["id"] != broken)
    wait_for_balance([0] + [6] * 5)
    ogee(f"disk rm --forget {broken}")
    say("replaced a disk")

    retired = hosts[3].listed()["id"]
    ogee(f"disk drain {retired}")
    wait_for_balance([0, 7, 7, 8, 8])
    hosts[3].stop()
    ogee(f"disk rm --forget {retired}")
    say("retired a host")

    guest.stop(reread=True)
    assert ogee("volume verify --sha256 archive")["sha256"] == archive
    text("volume verify vm1")
    wait_for("a healthy cluster", lambda: ogee("status")["health"] == "served")
