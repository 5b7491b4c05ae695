#!/usr/bin/env python3
"""Measures Ogee beside Ceph. BENCHMARKS.md explains the method.

Only a complete run with the default sizes replaces docs/bench/results.json. Trials and failed runs
leave their figures beside the logs, in ~/.cache/ogee-bench/logs.
"""

import argparse
import contextlib
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

import rounds
import testbed
from harness import Failure
from harness.cli import use_binary
from harness.commands import run
from harness.debian import bootstrap
from harness.namespaces import is_isolated, run_isolated, try_lock
from harness.waiting import eventually
from render import DATA
from systems import SOCKET, Ceph, LocalFile, Ogee
from testbed import CACHE, CHROOT, IN_CHROOT, LOGS, PACKAGES, WORK, disk_read_bytes

SECONDS = 12
SIZE_MIB = 2048
SETTLE_SECONDS = 10
# Each system, and the variants in which it serves its volume.
SYSTEMS = {Ogee: ["ogee"], Ceph: ["ceph", "ceph-cache"], LocalFile: ["file"]}


class Load(NamedTuple):
    title: str
    rw: str
    bs: str
    depth: int
    cache: str = ""
    delayed: bool = False
    scattered: bool = False
    variants: tuple = ("ogee", "ceph")


LOADS = {
    "read-cached": Load("4 KiB random reads, depth 32, cached", "randread", "4k", 32, "warm"),
    "read-disk": Load("4 KiB random reads, depth 32, from disk", "randread", "4k", 32, "cold"),
    "write-1m": Load("1 MiB sequential writes, depth 16", "write", "1M", 16),
    "write-single": Load("4 KiB random writes, depth 1", "randwrite", "4k", 1,
                         variants=("ogee", "ceph", "ceph-cache", "file")),
    "write-single-1ms": Load("4 KiB random writes, depth 1, hosts 1 ms apart",
                             "randwrite", "4k", 1, delayed=True),
    "write-4k": Load("4 KiB random writes, depth 32", "randwrite", "4k", 32),
    "write-4k-1ms": Load("4 KiB random writes, depth 32, hosts 1 ms apart",
                         "randwrite", "4k", 32, delayed=True),
    "read-scattered": Load("1 MiB sequential reads, depth 16, scattered, from disk",
                           "read", "1M", 16, "cold", scattered=True),
}


def disk_written_bytes():
    """Asks the device, because /proc counts a whole folio for one dirty page."""
    source = run(["findmnt", "-nvo", "SOURCE", "--target", CACHE]).split()[-1]
    path = Path("/sys/class/block", Path(source).resolve().name, "stat")
    if not path.exists():
        raise Failure(f"{CACHE} is not on a block device; link it to a folder that is")
    return int(path.read_text().split()[6]) * 512


def counters():
    cpu = [int(n) / os.sysconf("SC_CLK_TCK") for n in Path("/proc/stat").read_text().split()[1:9]]
    user, nice, system, _idle, _iowait, irq, softirq, steal = cpu
    return {"cpu_seconds": user + nice + system + irq + softirq, "stolen_seconds": steal,
            "disk_read_bytes": disk_read_bytes(), "disk_written_bytes": disk_written_bytes()}


def since(before):
    return {name: round(value - before[name], 2) for name, value in counters().items()}


def settle():
    """Waits for a second in which the machine is idle. Returns the state in the last second."""
    run(["sync", "--file-system", WORK])
    for _ in range(SETTLE_SECONDS):
        before = counters()
        time.sleep(1)
        used = since(before)
        disk_bytes = used["disk_read_bytes"] + used["disk_written_bytes"]
        state = {"idle_cpu_share": used["cpu_seconds"] / os.cpu_count(),
                 "idle_disk_mib": round(disk_bytes / 2**20, 2)}
        if rounds.is_idle(state):
            break
    return state


def probe():
    """The speed of the machine itself, between two loads. It shows drift."""
    def per_second(step):
        count = 0
        start = time.monotonic()
        while time.monotonic() < start + 0.5:
            step()
            count += 1
        return round(count / (time.monotonic() - start))

    data = os.urandom(1 << 20)
    file = os.open(WORK / "probe", os.O_CREAT | os.O_WRONLY | os.O_DSYNC)
    flushes = per_second(lambda: os.pwrite(file, data[:4096], 0))
    os.close(file)
    return {"flushes_per_second": flushes,
            "sha256_mib_per_second": per_second(lambda: hashlib.sha256(data))}


def describe(options):
    def version(package):
        return run([*IN_CHROOT, "dpkg-query", "-Wf", "${source:Upstream-Version}", package])

    cpu = run(["env", "LC_ALL=C", "lscpu"])
    return {
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "cpu": re.search(r"Model name:\s*(.*)", cpu)[1],
        "cores": os.cpu_count(),
        "virtual": "Hypervisor vendor" in cpu,
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
        "kernel": os.uname().release,
        "disk": " on ".join(run(["findmnt", "-nvo", "FSTYPE,SOURCE", "-T", CACHE]).split()[-2:]),
        "ogee": run([options.ogee, "--version"]).split()[1],
        "build": options.build,
        "binary_sha256": run(["sha256sum", options.ogee]).split()[0],
        "ceph": version("ceph-osd").split("+")[0],
        "qemu": version("qemu-block-extra").split("+")[0],
        "rounds": options.rounds,
        "seconds": options.seconds,
        "size_mib": options.size_mib,
    }


def generate(options, arguments):
    """Runs the load generator, which fails if any IO does."""
    return json.loads(run([options.ogee, "--json", "volume", "bench", "--vhost-socket", SOCKET, "--ramp", 0,
                           *arguments.split()], timeout=options.seconds + 600))


def transfer(options, rw, io_kib, depth, total_mib):
    ios = total_mib * 1024 // io_kib
    generate(options, f"--rw {rw} --bs {io_kib}k --iodepth {depth} --number-ios {ios} --runtime 1d")


def warm_up(options):
    """One pass may not be enough: a new leader has a cold cache. render.py reports what is left."""
    for _ in range(5):
        before = disk_read_bytes()
        transfer(options, "read", 1024, 16, options.size_mib)
        if disk_read_bytes() - before < (options.size_mib << 20) / 100:
            return


def measure(options, systems, name, variant, number):
    load, system = LOADS[name], systems[variant]
    seed = 100 * number + list(LOADS).index(name)
    with system.serve(variant):
        if load.cache == "warm":
            warm_up(options)
        if load.scattered:
            # Ogee's cleaner has put in order what the round before has read.
            generate(options, f"--rw randwrite --bs 4k --iodepth 32 --runtime {options.seconds} "
                              f"--seed {seed}")
        idle = settle()
        with contextlib.ExitStack() as conditions:
            if load.cache == "cold":
                conditions.enter_context(system.uncached())
            if load.delayed:
                conditions.enter_context(testbed.delayed())
            round_trip_ms = testbed.round_trip_ms()
            before = counters()
            report = generate(options, f"--rw {load.rw} --bs {load.bs} --iodepth {load.depth} "
                                       f"--runtime {options.seconds} --seed {seed}")
            stolen_share = since(before)["stolen_seconds"] / report["seconds"] / os.cpu_count()
            # Work that a system has put off belongs to the cost of its writes.
            if "write" in load.rw:
                settle()
            costs = since(before)
    eventually(system.check_health)
    delay_ms = 2000 * testbed.ONE_WAY_SECONDS if load.delayed else 0
    kept = "block_bytes ios seconds iops mean_us p50_us p99_us p999_us max_us errors".split()
    return {**{key: report[key] for key in kept}, **costs, **idle,
            "stolen_share": round(stolen_share, 4), "round_trip_ms": round_trip_ms,
            "extra_round_trip_ms": round(round_trip_ms - delay_ms, 3)}


def start_systems(options, cleanup):
    """Returns the system of each variant that the loads need, with its volume fully written."""
    needed = {variant for name in options.only for variant in LOADS[name].variants}
    systems = {}
    for kind, variants in SYSTEMS.items():
        if needed.isdisjoint(variants):
            continue
        system = kind(options, cleanup)
        with system.serve(variants[0]):
            if kind is Ogee:
                # A log fills each new file with zeros until it has 1 GiB.
                transfer(options, "write", 32, 64, options.size_mib * 5 // 8)
            transfer(options, "write", 1024, 16, options.size_mib)
        systems |= dict.fromkeys(variants, system)
    return systems


def measure_all(options):
    def elapsed():
        return time.monotonic() - started

    started = time.monotonic()
    is_full = ((options.only, options.rounds, options.seconds, options.size_mib)
               == (list(LOADS), rounds.ROUNDS, SECONDS, SIZE_MIB))
    use_binary(options.ogee)
    testbed.set_up()
    if is_full and not rounds.is_idle(settle()):
        raise Failure("the machine is busy; stop the other work, or make a trial with --seconds 5")
    loads = {name: {**LOADS[name]._asdict(), "rounds": []} for name in options.only}
    data = {"run": describe(options), "probes": [probe()], "loads": loads}
    results = LOGS / DATA.name
    try:
        with contextlib.ExitStack() as cleanup:
            systems = start_systems(options, cleanup)
            for name, load in loads.items():
                one = partial(measure, options, systems, name)
                for round_ in rounds.alternate(load["variants"], options.rounds, one, elapsed):
                    load["rounds"].append(round_)
                    rates = ", ".join(f"{v} {row['iops']:,.0f}" for v, row in round_.items())
                    note = "; disturbed" if rounds.is_disturbed(round_) else ""
                    print(f"{elapsed():5.0f} s  {name:17}{rates} IOPS{note}", flush=True)
                data["probes"].append(probe())
    finally:
        results.write_text(json.dumps(data, indent=1) + "\n")
    if is_full:
        # The checkout's owner must be able to write the plots, also after sudo.
        DATA.parent.mkdir(exist_ok=True)
        results = shutil.copy(results, DATA)
        run(["chown", f"--reference={testbed.HERE}", DATA.parent, DATA])
    print(f"bench: the figures are in {results}")


def run_in_namespaces():
    if not try_lock(CACHE):
        sys.exit(f"bench: another run uses {CACHE}; wait for its end")
    if not CHROOT.exists():
        bootstrap(CHROOT, "trixie", PACKAGES)
    for folder in CACHE / "work", LOGS:
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
    try:
        # Ceph's daemons leave their parents.
        return run_isolated(reap=True)
    finally:
        shutil.rmtree(CACHE / "work", ignore_errors=True)


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ogee", type=os.path.abspath, required=True, help="the binary")
    parser.add_argument("--build", required=True, help="its commit and profile, for the record")
    parser.add_argument("--only", nargs="+", choices=LOADS, default=list(LOADS), metavar="LOAD",
                        help=", ".join(LOADS))
    parser.add_argument("--seconds", type=int, default=SECONDS, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=rounds.ROUNDS, help="for each load")
    parser.add_argument("--size-mib", type=int, default=SIZE_MIB, help="size of the volume")
    options = parser.parse_args()
    if not options.build:
        sys.exit("bench: say how the binary was built: add BENCH_BUILD='commit, profile'")
    if not shutil.which(options.ogee):
        sys.exit(f"bench: {options.ogee} is not a program; build one with `make build`")
    if options.rounds < 1 or options.seconds < 1 or options.size_mib < 16:
        sys.exit("bench: give at least --rounds 1, --seconds 1 and --size-mib 16")
    if os.geteuid() != 0:
        sys.exit("bench: namespaces need root; type `make bench`, which uses sudo")
    return options


def main():
    options = parse_options()
    try:
        return measure_all(options) if is_isolated() else run_in_namespaces()
    except (Failure, subprocess.TimeoutExpired) as error:
        return f"bench: {error} (logs: {LOGS})"
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
