#!/usr/bin/python3 -B
"""Runs the Debian package for hours, under guests and faults: docs/internals/soak.md."""

import argparse
import csv
import os
import random
import re
import shutil
import signal
import sys
import threading
import time
import traceback
from collections import Counter
from pathlib import Path

import faults
import loads
import record
import systems
from harness import TIMEOUT_SECONDS
from harness.commands import run
from harness.containers import Container, set_up_cluster
from harness.namespaces import interrupt_on, make_lan, run_isolated, try_lock
from harness.waiting import wait_for

# The file systems of each host's disks.
DISKS = [["ext4"], ["xfs", "ext4"], ["xfs"]]
FAULT_SECONDS = 25
# What no fault excuses: a panic, or a unit that fails other than by our SIGKILL.
BAD_LINE = re.compile(r"panicked at|Main process exited(?!.*status=9/KILL)|timed out\. Killing")


def say(text):
    """With the time of day, as in the hosts' journals."""
    print(time.strftime("%H:%M:%S"), text, flush=True)


class Activities:
    """Threads that each repeat one step. The first failure ends the run."""

    def __init__(self):
        self.over, self.threads, self.failures, self.steps = threading.Event(), [], [], Counter()

    def repeat(self, name, period, step):
        def loop():
            due = 0
            try:
                while not self.over.wait(max(0, due - time.monotonic())):
                    due = time.monotonic() + period
                    step()
                    self.steps[name] += 1
            except Exception:
                self.failures.append(f"{name}: {traceback.format_exc()}")
                self.over.set()

        self.threads.append(threading.Thread(target=loop, name=name, daemon=True))
        self.threads[-1].start()

    def finish(self):
        self.over.set()
        for thread in self.threads:
            wait_for(f"the end of {thread.name}", lambda: self.failures or not thread.is_alive())
        assert not self.failures, self.failures[0]


def wait_until_whole(host):
    """Waits until the last fault has healed. Moves may run: the next fault should meet them."""
    def is_whole():
        # On a busy machine a disk may really be slow.
        problems = [p for p in host.ogee("status")["problems"] if p["kind"] != "disk-slow"]
        with open("problems.log", "a") as log:
            print(time.strftime("%H:%M:%S"), problems, file=log)
        # Our own faults add up against a disk.
        for disk in host.ogee("cluster chunkservers") if problems else []:
            if disk["disk_error"].startswith(("its process has crashed", "it has failed")):
                host.ogee(f"cluster in {disk['id']}")
        return not problems

    wait_for("a whole cluster; see problems.log", is_whole, pause=1)


def soak(args, hosts):
    first, rng, activities = hosts[0], random.Random(args.seed), Activities()
    guests = {"postgres": first, "files": hosts[1]}
    guests = {load: loads.Guest(host, load, args.dir) for load, host in guests.items()}
    volume = loads.full_volume(first, "model")
    daemons = list(record.daemons_of(first))
    latencies, pending_faults = [], []
    began = time.monotonic()

    def sample():
        taken = [latencies.pop() for _ in range(len(latencies))]
        second = round(time.monotonic() - began)
        with open("samples.csv", "a") as file:
            for quantity, subject, value in record.measure(hosts, daemons, taken):
                csv.writer(file).writerow([second, quantity, subject, round(value, 2)])

    def fault():
        if not pending_faults:
            pending_faults.extend(rng.sample(faults.ALL, len(faults.ALL)))
        kind = pending_faults.pop()
        wait_until_whole(first)
        with kind(hosts, rng) as victim:
            say(f"minute {(time.monotonic() - began) / 60:.0f}: {kind.__name__} {victim}")
            time.sleep(FAULT_SECONDS)
            # The fault stays until IO has shown that it goes on in spite of it.
            goal = activities.steps["IOs"] + 100
            wait_for(f"IO during {kind.__name__}",
                     lambda: activities.steps["IOs"] > goal or activities.over.is_set())

    for load, guest in guests.items():
        activities.repeat(f"rounds of {load}", 0, guest.step)
    activities.repeat("IOs", 0.025, lambda: latencies.append(volume.step()))
    # These periods drift against the faults, so that a fault meets each phase of the work.
    activities.repeat("clones", 47, lambda: loads.clone(volume))
    activities.repeat("group snapshots", 131, lambda: loads.snapshot_guests(first))
    activities.repeat("backups and lazy restores", 193, lambda: loads.back_up_and_restore(volume))
    activities.repeat("scrubs", 431, lambda: first.run("ogee scrub start"))
    activities.repeat("drained disks", 557, lambda: loads.move_replicas(first, hosts[1]))
    activities.repeat("faults", 60, fault)
    activities.repeat("samples", 10, sample)
    activities.over.wait(60 * args.minutes)
    activities.finish()

    say("checking all data")
    wait_until_whole(first)
    signal.alarm(TIMEOUT_SECONDS)
    volume.compare_all()
    signal.alarm(0)
    first.run("ogee cluster rebalance --watch")
    say(first.run("ogee scrub start --watch"))
    for name in ("model", *guests):
        first.run(f"ogee verify volume {name}")
    say(", ".join(f"{count:,} {name}" for name, count in activities.steps.items()))
    bad = [line for host in hosts for line in host.journal().splitlines() if BAD_LINE.search(line)]
    assert not bad, "\n".join(bad)
    growing = record.report("samples.csv", "soak.svg")
    if 60 * args.minutes < record.JUDGED_FROM_SECONDS:
        say(f"passed, but too short to judge growth; still growing: {growing}")
    else:
        assert not growing, f"still growing: {growing}"
        say("passed")


def run_in_namespaces(args):
    interrupt_on(signal.SIGTERM, signal.SIGHUP, signal.SIGALRM)
    run("mount -t tmpfs none /run")
    hosts = []
    try:
        make_lan()
        layers = [Path("package").absolute(), args.dir / "base"]
        hosts = [Container(number, layers, disks) for number, disks in enumerate(DISKS, 1)]
        set_up_cluster(hosts)
        loads.prepare(hosts)
        soak(args, hosts)
    except Exception:
        say(f"FAILED: {traceback.format_exc()}")
        if args.hold:
            say("the hosts keep running until Ctrl-C")
            signal.pause()
        sys.exit(1)
    finally:
        # A process that waits for a frozen disk could not even be killed.
        run("for drive in *.drive; do fsfreeze --unfreeze $drive || true; done")
        for host in hosts:
            Path(f"{host.name}-journal.log").write_text(host.journal())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("package", type=Path, help="the file that `make deb` made")
    parser.add_argument("--minutes", type=int, default=120)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="of the faults")
    parser.add_argument("--dir", type=Path, default="/var/tmp/ogee-soak", help="needs 30 GB")
    parser.add_argument("--hold", action="store_true", help="keep the hosts after a failure")
    parser.add_argument("--stage", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.dir, args.package = args.dir.resolve(), args.package.resolve()
    work = args.dir / "last-run"
    if args.stage == "prepare":
        return systems.prepare(args.dir, work, args.package)
    if args.stage == "run":
        os.chdir(work)
        say(f"seed {args.seed}")
        return run_in_namespaces(args)
    if os.geteuid() != 0 or not args.package.is_file() or args.minutes < 1:
        parser.error("it needs root, a package and at least a minute; type: make soak")
    if not try_lock(args.dir):
        parser.error(f"another run uses {args.dir}; wait for its end")
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    say(f"installing Debian and the package; logs, samples and plots go to {work}")
    # Ctrl-C reaches the stage too, which must get the time to thaw its disks.
    signal.signal(signal.SIGINT, lambda *_: None)
    for stage in "prepare", "run":
        if code := run_isolated("--stage", stage, own_network=stage == "run", tied=False):
            sys.exit(code)
    for image in work.glob("*.img"):
        image.unlink()


if __name__ == "__main__":
    main()
