#!/usr/bin/env python3
"""Compares two builds of Ogee on thin links, beside a neighbour, and in their use of CPU.

The builds take turns, each time with a new cluster. The table shows the medians of all rounds.
docs/internals/network-benchmark.md explains the rows.
"""

import argparse
import contextlib
import fnmatch
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Callable, NamedTuple

from costs import Usage
from harness import MIB, TIMEOUT_SECONDS, Failure
from harness.cli import text, use_binary
from harness.commands import capture, run
from harness.daemons import Daemon
from harness.namespaces import SUBNET, interrupt_on, is_isolated, on_host, run_isolated
from harness.waiting import eventually, listens, wait_for
from layouts import (APART, DIVIDED, FAST, HOSTS, ONE_HOST, S3_HOST, THREE_HOSTS, Cluster, Layout,
                     link_bytes, make_network, shaped)
from testbed import CLIENT, STORAGE_HOSTS, disk_read_bytes, uncached

MOTO = Path(os.environ.get("OGEE_MOTO", Path.home() / ".cache/ogee-moto"), "bin/moto_server")
THIN_QUEUE_MS, LAN_QUEUE_MS = 50, 4
BACKUPS = 4
WARM_UP_SECONDS = 1


class Load(NamedTuple):
    rw: str
    kib: int
    depth: int

    def __str__(self):
        return f"--rw {self.rw} --bs {self.kib}k --iodepth {self.depth}"

    def moved_bytes(self, report, ramp=0):
        """The report omits the warm-up, and the requests in flight at the end."""
        return (report["iops"] * ramp + report["ios"] + self.depth) * self.kib * 1024


def generate(cluster, arguments, seconds, ramp=0, may_fail=False):
    """Returns the report of `ogee volume bench`."""
    line = f"--json volume bench {arguments} --runtime {seconds} --ramp {ramp}"
    done = capture(cluster.client(line), timeout=2 * seconds + TIMEOUT_SECONDS)
    if not done.stdout or (done.returncode != 0 and not may_fail):
        raise Failure(f"ogee {line}: {done.stderr.strip()}")
    return json.loads(done.stdout)


def speed(report):
    return {"iops": report["iops"], "p50_ms": report["p50_us"] / 1000,
            "p99_ms": report["p99_us"] / 1000}


def link_seconds(mib, mbit):
    return mib * MIB * 8 / (mbit * 1e6)


def time_limit(mib, mbit):
    """The seconds after which a copy counts as failed."""
    return 5 + round(2 * link_seconds(mib, mbit))


def thin_io(rw, cluster, options):
    mib, mbit = options.copy_mib, options.thin_mbit
    seconds = time_limit(mib, mbit)
    arguments = f"{cluster.volume('thin', mib)} {Load(rw, 1024, 32)} --number-ios {mib}"
    with shaped([CLIENT], mbit, THIN_QUEUE_MS):
        before = link_bytes([CLIENT])
        report = generate(cluster, f"{arguments} --io-timeout {seconds}", seconds, may_fail=True)
        return {"link_share": link_seconds(report["iops"], mbit),
                "sent_per_byte": (link_bytes([CLIENT]) - before) / (mib * MIB),
                "failed": mib - report["ios"]}


def copy(cluster, lines, host, mbit):
    """Runs commands at the same time. Together they move --copy-mib over the link of a host."""
    mib = cluster.options.copy_mib
    with shaped([host], mbit, THIN_QUEUE_MS):
        before, began = link_bytes([host]), time.monotonic()
        commands = [cluster.start("copy", line) for line in lines]
        for command in commands:
            with command, contextlib.suppress(subprocess.TimeoutExpired):
                command.wait(max(0, began + time_limit(mib, mbit) - time.monotonic()))
        seconds = time.monotonic() - began
        failed = sum(command.returncode != 0 for command in commands)
        return {"link_share": link_seconds(mib * (1 - failed / len(lines)), mbit) / seconds,
                "sent_per_byte": (link_bytes([host]) - before) / (mib * MIB), "failed": failed}


def thin_restore(cluster, options):
    repository = f"--repo file://{cluster.home}/repository"
    cluster.import_noise("source", options.copy_mib)
    text(f"backup init {repository}")
    text(f"backup create source {repository}")
    return copy(cluster, [f"backup restore source restored {repository}"], CLIENT, options.thin_mbit)


def uplink_backups(cluster, options):
    ip, port = f"{SUBNET}.{S3_HOST}", 9000
    repository = f"--repo s3://backups/bench --endpoint http://{ip}:{port}"
    for n in range(BACKUPS):
        cluster.import_noise(f"vm{n}", options.copy_mib // BACKUPS)
    with Daemon("moto", [*on_host(S3_HOST), MOTO, "-H", ip, "-p", port]) as moto:
        wait_for("the S3 server", lambda: moto.check_running() or listens((ip, port)))
        urllib.request.urlopen(urllib.request.Request(f"http://{ip}:{port}/backups", method="PUT"))
        text(f"backup init {repository}")
        lines = [f"backup create vm{n} {repository}" for n in range(BACKUPS)]
        return copy(cluster, lines, S3_HOST, options.uplink_mbit)


def on_lan(load, cluster, options):
    volume = cluster.volume("large" if load.kib > 4 else "small", options.size_mib)
    with shaped(STORAGE_HOSTS, options.lan_mbit, LAN_QUEUE_MS):
        generate(cluster, f"{volume} {load}", WARM_UP_SECONDS)
        before = link_bytes(HOSTS, ["rx"])
        report = generate(cluster, f"{volume} {load}", options.seconds)
        sent = link_bytes(HOSTS, ["rx"]) - before
    return speed(report) | {"sent_per_byte": sent / load.moved_bytes(report)}


def beside(load, neighbour, cluster, options):
    small = f"{cluster.volume('small', options.size_mib)} {load}"
    large = f"{cluster.volume('large', options.size_mib)} {neighbour}"
    measure = partial(generate, cluster, seconds=options.seconds, ramp=2 * WARM_UP_SECONDS)
    with shaped(STORAGE_HOSTS, options.lan_mbit, LAN_QUEUE_MS), ThreadPoolExecutor() as pool:
        alone = measure(large)
        # The small load ends first. Else its last moments, alone, would make up most of its IOs.
        running = pool.submit(measure, small)
        time.sleep(0.2)
        kept = measure(large)["bytes_per_second"]
        report = running.result()
    return speed(report) | {"neighbour_mib_s": kept / MIB,
                            "neighbour_keeps": kept / max(alone["bytes_per_second"], 1)}


def unlimited(load, cluster, options, is_cold=False):
    volume = cluster.volume("data", options.size_mib)
    is_read = "read" in load.rw
    if is_read and not is_cold:
        # Large reads may bypass the cache.
        ios = options.size_mib * 1024 // load.kib
        generate(cluster, f"{volume} {load._replace(depth=32)} --number-ios {2 * ios}", 600)
    with uncached(cluster.home) if is_cold else contextlib.nullcontext():
        before = disk_read_bytes()
        report = generate(cluster, f"{volume} {load}", options.seconds, WARM_UP_SECONDS)
        from_disk = (disk_read_bytes() - before) / load.moved_bytes(report, WARM_UP_SECONDS)
    costs = {"cpu_us": report["cpu_us_per_io"].get("total"), "foreign_cpu": report["foreign_cpu"]}
    return speed(report) | costs | ({"disk_per_byte": from_disk} if is_read else {})


def with_costs(cluster, arguments, seconds):
    """Runs a load, and adds what a request has cost the chunkservers and the host daemon."""
    disks, daemon = Usage([disk.process.pid for disk in cluster.disks]), Usage([cluster.daemon.pid])
    report = generate(cluster, arguments, seconds)
    figures = speed(report)
    for name, usage in ("disks", disks), ("daemon", daemon):
        figures |= {f"{name}_{key}": value for key, value in usage.per_request(report["ios"]).items()}
    return figures


def in_memory(load, cluster, options, is_cold=False):
    volume = cluster.volume("data", options.size_mib)
    twice = 2 * options.size_mib * 1024 // load.kib
    if "read" not in load.rw:
        # A young log fills each new file with zeros, so age it.
        generate(cluster, f"{volume} {Load('randwrite', 32, 16)} --number-ios 8000", 600)
    elif not is_cold:
        generate(cluster, f"{volume} {load._replace(depth=32)} --number-ios {twice}", 600)
    with uncached(cluster.home) if is_cold else contextlib.nullcontext():
        return with_costs(cluster, f"{volume} {load}", options.seconds)


def scattered(cluster, options):
    """Cold sequential reads after random writes have moved most pages."""
    volume = cluster.volume("data", options.size_mib)
    generate(cluster, f"{volume} {WRITE_D32} --number-ios {options.size_mib * 256}", 600)
    return in_memory(READ_1M, cluster, options, is_cold=True)


def uncached_rows(cluster, options):
    """Repeats writes that are spread so thinly that each has an index row of its own."""
    volume = cluster.volume("wide", 1 << 18, is_full=False)
    writes = f"{volume} {WRITE_D32} --number-ios 15000 --seed 1"
    generate(cluster, writes, 600)
    cluster.restart_disks()
    generate(cluster, f"{volume} {WRITE_D32} --number-ios 500 --seed 2", 600)
    without, cached = with_costs(cluster, writes, 600), with_costs(cluster, writes, 600)
    return without | {"over_cached": without["disks_us"] / cached["disks_us"]}


class Row(NamedTuple):
    layout: Layout
    measure: Callable
    # By figure: a bound on the new build's value, or with "x" on its ratio to the old one's.
    targets: dict = {}


cold = partial(unlimited, is_cold=True)
READ_1M, WRITE_1M = Load("read", 1024, 16), Load("write", 1024, 16)
READ_D1, READ_D32 = Load("randread", 4, 1), Load("randread", 4, 32)
WRITE_D1, WRITE_D32 = Load("randwrite", 4, 1), Load("randwrite", 4, 32)
FULL_LINK, LESS_CPU, NO_LOSS = {"link_share": ">= 0.85"}, {"cpu_us": "<= 0.75x"}, {"iops": ">= 1x"}
# Rows with the same first word share a cluster. Reads come before writes scatter the data.
# A copy comes last, because the cluster stays at risk if it is killed.
ROWS = {
    "thin-read": Row(APART, partial(thin_io, "read"), FULL_LINK),
    "thin-write": Row(APART, partial(thin_io, "write"), FULL_LINK),
    "thin-restore": Row(APART, thin_restore, FULL_LINK),
    "uplink-backups": Row(APART, uplink_backups, FULL_LINK),
    "three-read-1m": Row(THREE_HOSTS, partial(on_lan, READ_1M),
                         {"iops": ">= 6x", "sent_per_byte": "<= 0.05"}),
    "three-read-d32": Row(THREE_HOSTS, partial(on_lan, READ_D32), NO_LOSS),
    "three-read-d1": Row(THREE_HOSTS, partial(on_lan, READ_D1), NO_LOSS),
    "three-read-beside-reader": Row(THREE_HOSTS, partial(beside, READ_D1, READ_1M)),
    "three-read-beside-writer": Row(THREE_HOSTS, partial(beside, READ_D1, WRITE_1M)),
    "three-write-1m": Row(THREE_HOSTS, partial(on_lan, WRITE_1M)),
    "three-write-d1": Row(THREE_HOSTS, partial(on_lan, WRITE_D1), NO_LOSS),
    "three-write-beside-writer": Row(
        THREE_HOSTS, partial(beside, WRITE_D1, WRITE_1M),
        {"iops": ">= 8x", "p99_ms": "<= 0.1x", "neighbour_keeps": ">= 0.8"}),
    "apart-cold-1m": Row(APART, partial(cold, READ_1M), LESS_CPU),
    "apart-read-d32": Row(APART, partial(unlimited, READ_D32), NO_LOSS),
    "apart-read-d1": Row(APART, partial(unlimited, READ_D1), NO_LOSS),
    "apart-write-1m": Row(APART, partial(unlimited, WRITE_1M), LESS_CPU),
    "apart-write-d1": Row(APART, partial(unlimited, WRITE_D1), NO_LOSS),
    "apart-write-d32": Row(APART, partial(unlimited, WRITE_D32), NO_LOSS),
    "fast-read-d1": Row(FAST, partial(in_memory, READ_D1), {"iops": ">= 1.5x"}),
    "fast-cold-d32": Row(FAST, partial(in_memory, READ_D32, is_cold=True)),
    "fast-cold-1m": Row(FAST, partial(in_memory, READ_1M, is_cold=True), {"iops": ">= 1.3x"}),
    "fast-write-1m": Row(FAST, partial(in_memory, WRITE_1M), {"iops": ">= 1.4x"}),
    "fast-write-d1": Row(FAST, partial(in_memory, WRITE_D1),
                         {"iops": ">= 1.4x", "p99_ms": "<= 0.5x"}),
    "fast-write-d32": Row(FAST, partial(in_memory, WRITE_D32), {"iops": ">= 1.4x"}),
    "fast-scattered-1m": Row(FAST, scattered, {"iops": ">= 1.5x"}),
    "fast-uncached-rows": Row(FAST, uncached_rows, {"over_cached": "<= 1.25"}),
    "divided-cold-d32": Row(DIVIDED, partial(in_memory, READ_D32, is_cold=True)),
    "divided-write-1m": Row(DIVIDED, partial(in_memory, WRITE_1M)),
    "divided-write-d32": Row(DIVIDED, partial(in_memory, WRITE_D32)),
    "one-cold-d32": Row(ONE_HOST, partial(cold, READ_D32), {"iops": ">= 1.3x"}),
    "one-cold-d1": Row(ONE_HOST, partial(cold, READ_D1), NO_LOSS),
    "one-read-d32": Row(ONE_HOST, partial(unlimited, READ_D32), NO_LOSS),
    "one-write-64k": Row(ONE_HOST, partial(unlimited, Load("randwrite", 64, 16)), NO_LOSS),
    "one-write-d1": Row(ONE_HOST, partial(unlimited, WRITE_D1), NO_LOSS),
    "one-write-d32": Row(ONE_HOST, partial(unlimited, WRITE_D32), NO_LOSS),
}


def measure_all(options, runs):
    """Appends each value to runs[row, figure][build]."""
    groups = {}
    for name in options.rows:
        groups.setdefault(name.split("-")[0], []).append(name)
    builds = [build for build in ("old", "new") if getattr(options, build)]
    for _ in range(options.rounds):
        for names, build in ((names, build) for names in groups.values() for build in builds):
            use_binary(getattr(options, build))
            with contextlib.ExitStack() as cleanup:
                cluster = Cluster(ROWS[names[0]].layout, options, cleanup)
                for name in names:
                    eventually(cluster.check_balance)
                    figures = ROWS[name].measure(cluster, options)
                    said = ", ".join(f"{key} {shown(value)}" for key, value in figures.items())
                    print(f"{build} {name}: {said}", file=sys.stderr)
                    for figure, value in figures.items():
                        runs.setdefault((name, figure), {"old": [], "new": []})[build].append(value)
        builds.reverse()


def median(values):
    measured = [value for value in values if value is not None]
    return statistics.median(measured) if measured else None


def summarise(row, figure, runs):
    old, new = median(runs["old"]), median(runs["new"])
    ratio = new / old if old and new is not None else None
    target, is_met = ROWS[row].targets.get(figure), None
    if target and (value := ratio if target.endswith("x") else new) is not None:
        bound = float(target.strip("<>= x"))
        is_met = value >= bound if target.startswith(">") else value <= bound
    return {"row": row, "figure": figure, "old": old, "new": new, "ratio": ratio,
            "target": target, "met": is_met, "runs": runs}


def shown(value):
    return "-" if value is None else f"{value:,.0f}" if value >= 100 else f"{round(value, 3):.3g}"


def table(lines):
    form = "| {:25} | {:16} | {:>7} | {:>7} | {:>7} | {:16} |".format
    yield form("row", "figure", "old", "new", "new/old", "target")
    yield form("---", "---", "--:", "--:", "--:", "---")
    for line in lines:
        verdict = {True: ": met", False: ": MISSED", None: ""}[line["met"]]
        numbers = (shown(line[key]) for key in ("old", "new", "ratio"))
        yield form(line["row"], line["figure"], *numbers, (line["target"] or "") + verdict)


def compare(options):
    # The user's own cluster, repository, credentials and proxy must not reach the commands.
    for name in filter(re.compile("OGEE_|AWS_|.*_proxy$", re.IGNORECASE).match, list(os.environ)):
        del os.environ[name]
    os.environ.update(AWS_ACCESS_KEY_ID="bench", AWS_SECRET_ACCESS_KEY="bench")
    os.chdir(options.scratch)
    make_network()
    versions = {path: run([path, "--version"]) for path in (options.old, options.new) if path}
    runs = {}
    try:
        measure_all(options, runs)
    except Failure:
        print(capture("tail -n 5 *.log").stdout, file=sys.stderr)
        raise
    finally:
        lines = [summarise(row, figure, values) for (row, figure), values in runs.items()]
        document = {"options": vars(options), "versions": versions, "figures": lines}
        print(json.dumps(document) if options.json else "\n".join(table(lines)))


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Rows: {', '.join(ROWS)}")
    parser.add_argument("old", type=os.path.abspath, nargs="?", help="the binary to compare with")
    parser.add_argument("new", type=os.path.abspath, help="the binary to judge")
    parser.add_argument("--only", nargs="+", default=["*"], metavar="ROW",
                        help="names, first words such as thin, or patterns such as '*-1m'")
    parser.add_argument("--json", action="store_true", help="print JSON, with each round's values")
    parser.add_argument("--scratch", help=argparse.SUPPRESS)
    for name, default, meaning in [
        ("rounds", 3, "turns of each binary"),
        ("seconds", 8, "length of a load, except on thin links"),
        ("size-mib", 512, "size of its volume"),
        ("copy-mib", 128, "what crosses a thin link"),
        ("thin-mbit", 100, "the client's thin link"),
        ("uplink-mbit", 10, "the link to S3"),
        ("lan-mbit", 400, "the links of the three hosts"),
    ]:
        parser.add_argument(f"--{name}", type=int, default=default, metavar="N",
                            help=f"{meaning} (default: {default})")
    options = parser.parse_args()
    chosen = set()
    for pattern in options.only:
        found = fnmatch.filter(ROWS, pattern) or fnmatch.filter(ROWS, f"{pattern}-*")
        if not found:
            raise Failure(f"no row matches {pattern}; --help lists them")
        chosen.update(found)
    options.rows = [name for name in ROWS if name in chosen]
    for path in filter(None, (options.old, options.new)):
        if not shutil.which(path):
            raise Failure(f"{path} is not a program; build one with `make build`")
    if any(type(n) is int and n < 1 for n in vars(options).values()) or options.copy_mib % BACKUPS:
        raise Failure(f"give numbers above 0, and a multiple of {BACKUPS} for --copy-mib")
    if "uplink-backups" in chosen and not MOTO.exists():
        raise Failure(f"{MOTO} is missing; run scripts/moto.sh")
    if os.geteuid() != 0:
        raise Failure("namespaces need root; type `make bench ONLY=network`, which uses sudo")
    return options


def main():
    try:
        options = parse_options()
        if is_isolated():
            return compare(options)
        interrupt_on(signal.SIGTERM)
        parent = os.environ.get("OGEE_TEST_DIR", "/var/tmp")
        with tempfile.TemporaryDirectory(prefix="ogee-", dir=parent) as folder:
            # The daemons of a dev cluster leave their parent.
            return run_isolated("--scratch", folder, reap=True)
    except Failure as error:
        return f"bench-network: {error}"
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
