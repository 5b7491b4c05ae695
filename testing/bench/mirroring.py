#!/usr/bin/env python3
"""Measures a sync of mirroring beside rbd-mirror in snapshot mode. `make bench ONLY=mirror`.

Each site is a network namespace with a whole cluster. docs/internals/copying.md has the method.
The run fails if a copy is wrong, or if Ogee sends more than its targets allow.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import statistics
import sys
import time
from pathlib import Path
from typing import NamedTuple

from harness import Failure
from harness.cli import binary, use_binary
from harness.commands import capture, run
from harness.daemons import Daemon
from harness.debian import bootstrap
from harness.namespaces import (SUBNET, add_host, is_isolated, isolate_in_scratch_folder, make_lan,
                                on_host)
from harness.waiting import eventually, wait_for
from layouts import link_bytes
from testbed import CACHE, HERE, WORK

CHROOT = CACHE / "trixie-mirror"
PACKAGES = ["ceph-mon", "ceph-mgr", "ceph-osd", "rbd-mirror", "fio", "iproute2"]
IN_CHROOT = ["chroot", CHROOT, "env", "-i", "PATH=/usr/sbin:/usr/bin"]
SOURCE, SECONDARY = SITES = 1, 2
PAGE, WRITES = 4096, 1000
SIZES = {"1GiB": 1 << 30, "1TiB": 1 << 40}
# Each volume starts with so many pages, evenly spread. So every GiB has data.
FIRST_PAGES = 1024
RATIO_MAX = 1.5
# During a sync, the sites may exchange their catalogs a few times more or less.
IDLE_NOISE_BYTES = 4096
# Both systems clean up after a sync. That must not count for the next one.
SETTLE_SECONDS = 5
TIMEOUT_SECONDS = 900


class Round(NamedTuple):
    link_bytes: float
    seconds: float


def fio(options):
    """Writes single pages that do not compress."""
    run([*on_host(SOURCE), *IN_CHROOT, f"CEPH_CONF={WORK}/ceph{SOURCE}/ceph.conf", "fio",
         *f"--name=load --bs={PAGE} --iodepth=8 --refill_buffers --end_fsync=1 {options}".split()],
        timeout=TIMEOUT_SECONDS)


class Ogee:
    def __init__(self, cleanup):
        self.name = run([binary(), "--version"])
        for site in SITES:
            self.ask(site, "dev up --tls --timeout 180")
            cleanup.callback(self.ask, site, "dev down")
            # The snapclone of a dev cluster listens only on loopback.
            settings = Path(f"ogee{site}/snapclone-1/snapclone.toml").read_text()
            listen = f'mirror_listen = "{SUBNET}.{site}:7400"'
            Path(f"site{site}.toml").write_text(re.sub("mirror_listen = .*", listen, settings))
            snapclone = self.command(site, f"daemon snapclone --config site{site}.toml")
            cleanup.enter_context(Daemon(f"snapclone{site}", snapclone))
        token = self.ask(SOURCE, f"peer invite b --advertise {SUBNET}.{SOURCE}")["token"]
        self.ask(SECONDARY, f"peer add a {token} --advertise {SUBNET}.{SECONDARY}")

    def command(self, site, line):
        return [*on_host(site), "env", "-i", f"OGEE_DIR={WORK}/ogee{site}", binary(), *line.split()]

    def ask(self, site, line):
        return json.loads(run(self.command(site, f"--json {line}"), timeout=TIMEOUT_SECONDS))

    def create(self, volume):
        self.ask(SOURCE, f"volume create {volume} --size {SIZES[volume]}")
        self.ask(SOURCE, f"policy create {volume} --mirror-to b --volume {volume} --mirror-every 24h")
        eventually(lambda: self.sync(volume))

    def write(self, volume, options):
        serve = self.command(SOURCE, f"daemon nbd {volume} --socket {WORK}/nbd")
        with Daemon("nbd", serve) as server:
            server.wait_to_say("ready:")
            fio(f"--ioengine=nbd --uri=nbd+unix:///{volume}?socket={WORK}/nbd {options}")
            server.stop()

    def round(self, volume):
        self.ask(SECONDARY, f"mirror sync {volume}")

    def checksum(self, site, volume):
        return self.ask(site, f"volume verify --sha256 {volume}")["sha256"]


class Ceph:
    def __init__(self, cleanup):
        script = shutil.copy(HERE / "ceph.sh", WORK)
        for site in SITES:
            manage = f"OGEE_BENCH_IP={SUBNET}.{site} OGEE_BENCH_OSD_GIB=1 {script}"
            cleanup.callback(self.ask, site, f"{manage} purge {WORK}/ceph{site}")
            self.ask(site, f"{manage} up {WORK}/ceph{site}")
            self.ask(site, f"rbd mirror pool enable rbd image --site-name site{site}")
        self.name = "rbd-mirror " + self.ask(SOURCE, "rbd --version").split()[2]
        bootstrap_peer = "rbd mirror pool peer bootstrap"
        self.ask(SOURCE, f"{bootstrap_peer} create rbd >{WORK}/token")
        self.ask(SECONDARY, f"{bootstrap_peer} import --direction rx-only rbd {WORK}/token")
        cleanup.enter_context(Daemon("rbd-mirror", self.command(SECONDARY, "exec rbd-mirror -d")))

    def command(self, site, line):
        return [*on_host(site), *IN_CHROOT, f"CEPH_CONF={WORK}/ceph{site}/ceph.conf",
                "bash", "-eo", "pipefail", "-c", line]

    def ask(self, site, line):
        return run(self.command(site, line), timeout=TIMEOUT_SECONDS)

    def create(self, volume):
        self.ask(SOURCE, f"rbd create {volume} --size {SIZES[volume] >> 20}M")
        self.ask(SOURCE, f"rbd mirror image enable {volume} snapshot")
        eventually(lambda: self.ask(SECONDARY, f"rbd info {volume}"), timeout=TIMEOUT_SECONDS)

    def write(self, volume, options):
        fio(f"--ioengine=rbd --pool=rbd --rbdname={volume} {options}")

    def round(self, volume):
        taken = int(self.ask(SOURCE, f"rbd mirror image snapshot {volume}").split()[-1])

        def has_arrived():
            listed = json.loads(self.ask(SECONDARY, f"rbd snap ls --all --format json {volume}"))
            states = [snapshot["namespace"] for snapshot in listed]
            return any(s.get("primary_snap_id") == taken and s["complete"] for s in states)
        wait_for("rbd-mirror's sync", has_arrived, pause=0.2, timeout=TIMEOUT_SECONDS)

    def checksum(self, site, volume):
        return self.ask(site, f"rbd export --no-progress {volume} - | sha256sum")


def measure_sync(system, volume):
    time.sleep(SETTLE_SECONDS)
    before, began = link_bytes([SECONDARY]), time.monotonic()
    system.sync(volume)
    return Round(link_bytes([SECONDARY]) - before, time.monotonic() - began)


def measure(system, syncs):
    """Returns the median Sync by volume and number of writes, and prints them as a table."""
    for volume, size in SIZES.items():
        system.create(volume)
        system.write(volume, f"--rw=write:{size // FIRST_PAGES - PAGE} --number_ios={FIRST_PAGES}")
        system.sync(volume)
    results = {}
    for writes in 0, WRITES:
        for volume in SIZES:
            measured = []
            for seed in range(1, syncs + 1):
                if writes:
                    system.write(volume, f"--rw=randwrite --number_ios={writes} --randseed={seed}")
                measured.append(measure_sync(system, volume))
            median = results[volume, writes] = Round(*map(statistics.median, zip(*measured)))
            ratio = f"{median.link_bytes / (writes * PAGE):.2f}" if writes else ""
            print(f"| {system.name} | {volume} | {writes:,} | {median.link_bytes / 1024:,.0f} "
                  f"| {ratio} | {median.seconds:.1f} |", flush=True)
    if system.checksum(SOURCE, "1GiB") != system.checksum(SECONDARY, "1GiB"):
        raise Failure(f"the secondary of {system.name} differs from its source")
    return results


def check_targets(results):
    for volume in SIZES:
        ratio = results[volume, WRITES].link_bytes / (WRITES * PAGE)
        if not 1 <= ratio <= RATIO_MAX:
            raise Failure(f"a sync of {volume} sent {ratio:.2f} times the changed bytes")
    if results["1TiB", 0].link_bytes > results["1GiB", 0].link_bytes + IDLE_NOISE_BYTES:
        raise Failure("an unchanged volume costs by its size")


def set_up():
    run(f"mount -t tmpfs none /run; mkdir {WORK}; mount --bind . {WORK}")
    os.chdir(WORK)
    make_lan()
    for site in SITES:
        add_host(site)
        # Without offloads, the counters include the headers of every packet.
        run(f"""ip link set node{site} master lan
            ip -n node{site} link set eth0 gso_max_segs 1""")
    for folder in "dev", "proc", "sys", "run":
        run(["mount", "--rbind", f"/{folder}", CHROOT / folder])


def main():
    systems = {"ogee": Ogee, "ceph": Ceph}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=systems, default=list(systems))
    parser.add_argument("--syncs", type=int, default=5, help="for each line of the table")
    options = parser.parse_args()
    if os.geteuid() != 0 or "OGEE_BIN" not in os.environ:
        sys.exit("bench: this needs root and OGEE_BIN; type `make bench ONLY=mirror`")
    if options.syncs < 1:
        sys.exit("bench: give at least --syncs 1")
    use_binary(binary())
    if not is_isolated() and not CHROOT.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        bootstrap(CHROOT, "trixie", PACKAGES)
    # Ceph's daemons leave their parents.
    isolate_in_scratch_folder(reap=True)
    set_up()
    print("| system | volume | writes | KiB on the link | per changed byte | seconds |\n"
          "| --- | --- | --: | --: | --: | --: |", flush=True)
    try:
        for name in options.only:
            with contextlib.ExitStack() as cleanup:
                results = measure(systems[name](cleanup), options.syncs)
            if name == "ogee":
                check_targets(results)
    except Failure as error:
        sys.exit(f"{capture('tail -n 8 *.log ogee*/snapclone-1/log').stdout}\nbench: {error}")


if __name__ == "__main__":
    main()
