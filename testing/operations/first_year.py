"""The first year of a cluster, under a guest that verifies what it writes.

It begins with the program in OGEE_OLD_BIN, if that is set. With --bars, on a quiet machine, the
guest's p99 must stay within three times that of the quiet cluster, and no write may take 5 s.
"""

import os
import signal
import sys
import time

from hosts import OGEE, Guest, Host, attempt, cluster, ogee, say, scenario, sh, text, wait_for

OLD = os.environ.get("OGEE_OLD_BIN") or OGEE
BARS = "--bars" in sys.argv
MIB = 1 << 20
UNKNOWN_QUESTION, NO = 2, 4  # Exit codes of ok-to-stop.


def may_stop(host):
    done = attempt(f"cluster ok-to-stop --host {host.name}")
    if done.returncode != UNKNOWN_QUESTION:
        return done.returncode == 0
    status = ogee("status")  # The old MDS does not know the question.
    return status["copysets_with_leader"] == status["copysets"] and not status["copysets_degraded"]


def change_version(hosts, program):
    for host in hosts:
        wait_for(f"leave to stop {host.name}", lambda: may_stop(host))
        host.stop()
        host.start(program)
        wait_for("its replicas", lambda: 0 < host.listed()["free_bytes"])
        if attempt("cluster ok-to-stop 1").returncode == UNKNOWN_QUESTION:
            time.sleep(2)  # The old MDS cannot tell whether a replica has caught up.


def shares():
    """Waits until nothing moves. Returns the replicas of each disk."""
    def look():
        balance = ogee("cluster rebalance")
        busy = balance["moves"] + balance["running"] + balance["waiting"]
        return not (busy or balance["waits"]) and sorted(d["replicas"] for d in balance["disks"])
    return wait_for("the balance", look, 400)


def grow(hosts):
    ogee("cluster rebalance --pause --limit 4MiB")
    hosts.append(Host(4, 3).start())
    plan = wait_for("a plan", lambda: ogee("cluster rebalance")["plan"])
    assert [move["to"] for move in plan] == [hosts[3].listed()["id"]] * 7, plan
    assert hosts[3].listed()["copysets"] == 0, "it was paused"
    wait_for("counted sizes", lambda: ogee("cluster rebalance")["bytes_left"] < 1024 * MIB)
    began, planned = time.monotonic(), ogee("cluster rebalance --resume")["bytes_left"]
    wait_for("an estimate", lambda: "ETA" in text("cluster rebalance"))
    say(text("cluster rebalance"))
    time.sleep(15)
    moved = planned - ogee("cluster rebalance")["bytes_left"]
    # Short bursts exceed the limit, and sizes are counted only now and then.
    assert moved < 4 * MIB * (time.monotonic() - began) + 48 * MIB, (planned, moved)
    ogee("cluster rebalance --limit 0 --watch")
    assert shares() == [7, 7, 8, 8]
    hosts.append(Host(5, 3).start())
    hosts[4].listed()
    assert shares() == [6] * 5
    wait_for("leaders on the new hosts", lambda: all(h.listed()["leaders"] for h in hosts))


def story():
    hosts = cluster(mds_nodes=3, program=OLD, copysets=10)
    ogee("volume create vm1 --size 512M")
    ogee("volume create archive --size 320M")
    ogee("bench archive --prefill --rw read --bs 1M --runtime 1")
    archive = ogee("checksum archive")["sha256"]
    guest = Guest("vm1").start()
    time.sleep(30 if BARS else 5)
    _, quiet, _ = guest.stop()
    guest.start()

    for program, what in [(OGEE, "upgraded"), (OLD, "went back"), (OGEE, "upgraded again")]:
        change_version(hosts, program)
        say(what)
    assert attempt("cluster ok-to-stop 1 2 3").returncode == NO, "a new MDS leader says yes"
    wait_for("finalising", lambda: attempt("cluster upgrade --finalize").returncode == 0)
    assert wait_for("the client", lambda: ogee("cluster upgrade")["clients"])[0]["version"]
    grow(hosts)
    say("grew to five hosts")

    broken, disk = hosts[1].listed()["id"], hosts[1].disk
    disk.stop(signal.SIGKILL)
    sh(f"rm -r {disk.data}")
    ogee(f"cluster out {broken}")
    disk.start(OGEE, "--new-disk")
    wait_for("the new disk", lambda: hosts[1].listed()["id"] != broken)
    assert shares() == [0] + [6] * 5
    ogee(f"cluster rm {broken}")
    say("replaced a disk")

    retired = hosts[3].listed()["id"]
    ogee(f"cluster out {retired}")
    assert shares() == [0, 7, 7, 8, 8]
    hosts[3].stop()
    ogee(f"cluster rm {retired}")
    say("retired a host")

    writes, p99, longest = guest.stop()
    say(f"{writes} writes: p99 {p99:.1f} ms (quiet: {quiet:.1f} ms), longest {longest:.0f} ms")
    guest.reread(writes)
    assert ogee("checksum archive")["sha256"] == archive
    text("verify volume vm1")
    assert ogee("status")["health"] == "served"
    assert (p99 <= 3 * quiet and longest < 5000) or not BARS


scenario(story)
