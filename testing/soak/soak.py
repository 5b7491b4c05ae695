#!/usr/bin/python3 -B
"""Runs the Debian package for hours, under guests and faults: docs/internals/soak.md."""

import argparse
import csv
import fcntl
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections import Counter
from pathlib import Path

import cluster
import faults
import loads
import record
import systems
from cluster import WATCHDOG_SECONDS, wait_for

FAULT_SECONDS = 25
# What no fault excuses: a panic, or a unit that fails other than by our SIGKILL.
BAD_LINE = re.compile(r"panicked at|Main process exited(?!.*status=9/KILL)|timed out\. Killing")


def say(text):
    print(time.strftime("%H:%M:%S"), text, flush=True)


class Activities:
    """Threads that each repeat one step. The first failure ends the run."""

    def __init__(self):
        self.over, self.threads, self.failures, self.steps = threading.Event(), [], [], Counter()

    def repeat(self, name, period, step):
        def run():
            due = 0
            try:
                while not self.over.wait(max(0, due - time.monotonic())):
                    due = time.monotonic() + period
                    step()
                    self.steps[name] += 1
            except Exception:
                self.failures.append(f"{name}: {traceback.format_exc()}")
                self.over.set()

        self.threads.append(threading.Thread(target=run, name=name, daemon=True))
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
        return not problems

    wait_for("a whole cluster; see problems.log", is_whole)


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
    signal.alarm(WATCHDOG_SECONDS)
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
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGALRM):
        signal.signal(number, signal.default_int_handler)
    systems.sh("mount -t tmpfs none /run")
    hosts = []
    try:
        hosts = cluster.start(args.dir / "base")
        soak(args, hosts)
    except Exception:
        say(f"FAILED: {traceback.format_exc()}")
        if args.hold:
            say("the hosts keep running until Ctrl-C")
            signal.pause()
        sys.exit(1)
    finally:
        # A process that waits for a frozen disk could not even be killed.
        systems.sh("for drive in *.drive; do fsfreeze --unfreeze $drive || true; done")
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
    run = args.dir / "last-run"
    if args.stage == "prepare":
        return systems.prepare(args.dir, run, args.package)
    if args.stage == "run":
        os.chdir(run)
        say(f"seed {args.seed}")
        return run_in_namespaces(args)
    if os.geteuid() != 0 or not args.package.is_file() or args.minutes < 1:
        parser.error("it needs root, a package and at least a minute; type: make soak")
    run.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(args.dir, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        parser.error(f"another run uses {args.dir}; wait for its end")
    shutil.rmtree(run)
    run.mkdir()
    say(f"installing Debian and the package; logs, samples and plots go to {run}")
    # Ctrl-C reaches the stage too, which must get the time to thaw its disks.
    signal.signal(signal.SIGINT, lambda *_: None)
    for stage, namespaces in ("prepare", "--mount"), ("run", "--net --pid --fork --mount-proc"):
        command = ["unshare", *namespaces.split(), sys.executable, "-B", *sys.argv]
        if code := subprocess.run([*command, "--stage", stage]).returncode:
            sys.exit(code)
    for image in run.glob("*.img"):
        image.unlink()


if __name__ == "__main__":
    main()
