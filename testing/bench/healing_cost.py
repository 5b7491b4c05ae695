"""A benchmark: what a catch-up and a rebuild send, counted on the receiver's link with TLS.

Usage: healing_cost.py [MIB]. The volume has that size, 1024 by default. `make bench ONLY=healing`.
"""

import json
import random
import signal
import sys
import time

from harness.cli import attempt, ogee
from harness.commands import run
from harness.daemons import Daemon
from harness.lan import PREFILL, Guest, LanHost, cluster, run_script
from harness.waiting import say, wait_for

MIB, PAGE = 1 << 20, 4096
SIZE = int(sys.argv[1] if len(sys.argv) > 1 else 1024) * MIB
MISSED_PAGES = 10_000
CATCH_UP_RATIO_MAX, REBUILD_RATIO_MAX = 3, 1.3


def received_bytes(host):
    """What the bridge has sent to a host."""
    return json.loads(run(f"ip -s -j link show {host.name}"))[0]["stats64"]["tx"]["bytes"]


def wait_for_health():
    wait_for("a healthy cluster", lambda: attempt("status").stdout.startswith("OK"), pause=0.5)


def report(what, sent, useful, began):
    seconds = time.monotonic() - began
    say(f"{what}: {sent / MIB:.1f} MiB for {useful / MIB:.1f} MiB, ratio {sent / useful:.2f}, "
        f"{seconds:.1f} s")
    return sent / useful


def catch_up(hosts, guest):
    away = hosts[2]
    away.disk.stop(signal.SIGKILL)
    # The log cannot supply a large write that was overwritten, once a restart empties its cache.
    guest.qemu_io(["write -P 1 0 64k", "write -P 2 0 64k"])
    pages = random.sample(range(SIZE // PAGE), MISSED_PAGES)
    guest.qemu_io(f"write -q {page * PAGE} {PAGE}" for page in pages)
    for host in hosts[:2]:
        host.disk.stop()
        host.disk.start()
    guest.qemu_io(["write 0 4k"])
    before, began = received_bytes(away), time.monotonic()
    away.disk.start().wait_to_say("raft snapshot installed")
    wait_for_health()
    return report("catch-up", received_bytes(away) - before, MISSED_PAGES * PAGE, began)


def rebuild(hosts, guest):
    ogee("cluster rebalance --pause")
    new = LanHost(4, 1).start()
    new.listed()
    lost = hosts[2].listed()["id"]
    hosts[2].disk.stop(signal.SIGKILL)
    load = Daemon("fio", f"""fio --name=guest --ioengine=nbd --uri={guest.uri} --thread --bs=4k
        --rw=randwrite --rate_iops=2000 --time_based --runtime=1h --verify=crc32c --verify_fatal=1
        --verify_state_save=0 --verify_backlog=16""".split())
    wait_for("the guest's IO", lambda: ogee("volume why data --seconds 1")["causes"])

    def new_writes():
        """The follower gets each of them once. The leader also gets requests."""
        return [received_bytes(host) for host in hosts[:2]]

    before, began = new_writes(), time.monotonic()
    ogee(f"disk drain {lost}")
    ogee("cluster moves --wait")
    written = min(now - then for now, then in zip(new_writes(), before))
    what = f"rebuild, beside {written / MIB:.1f} MiB of new writes"
    ratio = report(what, received_bytes(new) - written, SIZE, began)
    load.check_running()
    load.kill()
    ogee("volume verify data")
    return ratio


def story():
    hosts = cluster(copysets=1)
    ogee(f"volume create data --size {SIZE}")
    ogee(f"volume bench data {PREFILL}")
    guest = Guest("data")
    wait_for_health()
    ratios = catch_up(hosts, guest), rebuild(hosts, guest)
    assert ratios[0] <= CATCH_UP_RATIO_MAX and ratios[1] <= REBUILD_RATIO_MAX, ratios


run_script(story)
