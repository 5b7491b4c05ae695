#!/usr/bin/env python3
"""Sustained loads on Ogee and on a baseline build, with the whole machine's costs.

docs/internals/sustained-benchmark.md explains the rows. The exit code is 1 if --ogee had errors.
A missed target is not an error.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Callable, NamedTuple

from dev_cluster import GIB, GIVE_UP_SECONDS, KIB, MIB, REPLICAS, TIB
from dev_cluster import BenchError, Cluster, Disk, process_status, run, wait_until

WRITE_4K = "--rw randwrite --bs 4k --iodepth 32"
READ_LONE = "--rw randread --bs 4k --iodepth 1"
SNAPSHOTS, COLD_PASSES = 24, 3
# Defragmentation begins within this time after the last write.
DEFRAG_SECONDS = 22
# The allocator's bitmaps grow with the data, and the row `memory` writes almost none. Their size is
# calculated: for each slab of 4 MiB, two bitmaps of 128 bytes and three entries of B-trees.
BITMAP_MIB_PER_TIB = 86

FIGURES = {
    "iops": "IOPS",
    "of_thin": "IOPS / write-thin's",
    "fresh_iops": "fresh volume's IOPS",
    "of_fresh": "IOPS / fresh volume's",
    "cpu_us": "CPU per IO, µs",
    "bytes_per_byte": "bytes per byte, replica",
    "reads_per_mib": "disk reads per MiB",
    "longest_ms": "longest IO, ms",
    "settle_seconds": "disk busy afterwards, s",
    "defragmented_mib": "defragmented, MiB",
    "full_percent": "disk full, %",
    "cpu_percent": "CPU, % of a core",
    "memory_mib": "memory, MiB",
    "mib_per_tib": "more per TiB, MiB",
    "threads": "threads",
    "open_files": "open files",
    "errors": "errors",
}


def create_filled(cluster, size):
    cluster.ask(f"volume create data --size {size}")
    with cluster.host(["data"]):
        cluster.transfer("data", "write", MIB, size)


def create_clones(cluster, count):
    """Clones of one image, which is in the page cache."""
    size = cluster.options.size
    create_filled(cluster, size)
    cluster.ask("snapshot create data@golden")
    clones = [f"clone-{n}" for n in range(min(count, cluster.options.volumes))]
    for clone in clones:
        cluster.ask(f"clone data@golden {clone}")
    warm_cache(cluster)
    return clones


def warm_cache(cluster):
    cluster.settle()
    with cluster.host(["data"]):
        cluster.transfer("data", "read", MIB, cluster.options.size)


def grow_logs(cluster):
    """A log fills each new file with zeros until it has 1 GiB. An old cluster is past that."""
    cluster.ask("volume create scratch --size 64M")
    with cluster.host(["scratch"]):
        cluster.transfer("scratch", "randwrite", 16 * KIB, cluster.options.size * 5 // 8)


def measure(cluster, start_generators, at_half_time=dict):
    """Counts the costs of a load, from a quiet disk until the disk is quiet again."""
    seconds = cluster.options.seconds
    cluster.settle()
    defragmented = cluster.defragmented_mib()
    before = cluster.disk.usage()
    generators = start_generators()
    time.sleep(seconds / 2)
    figures = at_half_time()
    for generator in generators:
        generator.wait(seconds + GIVE_UP_SECONDS)
    elapsed = time.monotonic() - before.seconds
    used = cluster.settle() - before

    reports = [generator.result() for generator in generators]
    ios = sum(report["ios"] for report in reports)
    problems = [report["first_error"] for report in reports if report["errors"]][:1]
    if ios == 0:
        raise BenchError(problems[0] if problems else "no IO completed")
    figures |= {
        # Several generators do not start together, so the sum of their rates would be too high.
        "iops": reports[0]["iops"] if len(reports) == 1 else ios / elapsed,
        "cpu_us": used.cpu_seconds * 1e6 / ios,
        "longest_ms": max(report["max_us"] for report in reports) / 1000,
        "errors": sum(report["errors"] for report in reports),
        "problems": problems,
    }
    if written := sum(r["write"]["ios"] * r["block_bytes"] for r in reports if r["write"]):
        figures["bytes_per_byte"] = used.written_bytes / written / REPLICAS
        figures["settle_seconds"] = round(used.seconds - elapsed, 1)
        # A dead chunkserver has no metrics. `check_health` reports it.
        with contextlib.suppress(OSError):
            figures["defragmented_mib"] = cluster.defragmented_mib() - defragmented
    return figures


def measure_client(cluster, load, volumes=("data",)):
    return measure(cluster, lambda: [cluster.start_client(volumes, load)])


def write_thin(size_factor, cluster):
    grow_logs(cluster)
    cluster.ask(f"volume create data --size {cluster.options.size * size_factor}")
    return measure_client(cluster, WRITE_4K)


def overwrite(load, cluster):
    grow_logs(cluster)
    create_filled(cluster, cluster.options.size)
    return measure_client(cluster, load)


def write_full(cluster):
    cluster.move_to_small_disks(cluster.options.size)
    total = shutil.disk_usage(cluster.data_dirs[0]).total
    # Both sides get the same amount of data. The log's share is that of `LogBudget`.
    log_bytes = min(max(total // 16, 128 * MIB), GIB)
    size = int(0.85 * total - log_bytes) // MIB * MIB
    if size <= 0:
        raise BenchError("the log alone fills the disk; raise --size-mib")
    create_filled(cluster, size)
    with cluster.host(["data"]):
        cluster.transfer("data", "randwrite", 4 * KIB, 2 * size)
    figures = measure_client(cluster, WRITE_4K)
    return figures | {"full_percent": 100 * shutil.disk_usage(cluster.data_dirs[0]).used / total}


def read_cached(load, cluster):
    create_filled(cluster, cluster.options.size)
    warm_cache(cluster)
    return measure_client(cluster, load)


def read_cold(cluster):
    """Reads the whole volume from the disk a few times, and returns the median pass."""
    cluster.restart()
    passes = []
    with cluster.host(["data"]):
        cluster.settle()
        for _ in range(COLD_PASSES):
            cluster.drop_page_cache()
            before = cluster.disk.usage()
            report = cluster.transfer("data", "read", MIB, cluster.options.size)
            used = cluster.disk.usage() - before
            if used.read_bytes < 0.9 * cluster.options.size:
                raise BenchError(f"not cold: only {used.read_bytes // MIB} MiB came from the disk")
            figures = {
                "iops": report["iops"],
                "cpu_us": used.cpu_seconds * 1e6 / report["ios"],
                "reads_per_mib": used.reads / report["ios"],
                "longest_ms": report["max_us"] / 1000,
            }
            passes.append(figures)
    return sorted(passes, key=lambda figures: figures["iops"])[COLD_PASSES // 2]


def read_aged(snapshots, cluster):
    size, rounds = cluster.options.size, max(snapshots, 1)
    create_filled(cluster, size)
    fresh = read_cold(cluster)
    with cluster.host(["data"]):
        for n in range(rounds):
            if snapshots:
                cluster.ask(f"snapshot create data@s{n}")
            cluster.transfer("data", "randwrite", 4 * KIB, size // 2 // rounds)
    written_at = time.monotonic()
    figures = {"settle_seconds": round(cluster.settle(DEFRAG_SECONDS).seconds - written_at, 1)}
    figures["defragmented_mib"] = cluster.defragmented_mib()
    figures |= read_cold(cluster)
    return figures | {"fresh_iops": fresh["iops"], "of_fresh": figures["iops"] / fresh["iops"]}


def delete_snapshot(cluster):
    size = cluster.options.size
    create_filled(cluster, size)
    cluster.ask("snapshot create data@old")
    # Nearly every chunk gets a newer version, which must take over most of the snapshot's pages.
    with cluster.host(["data"]):
        cluster.transfer("data", "randwrite", MIB, size // 4)
    cluster.settle()
    before = cluster.disk.usage()
    cluster.ask("snapshot rm data@old --now")
    wait_until(lambda: cluster.metric("mds", "mds_tasks") == 0, "the snapshot's deletion")
    used = cluster.settle() - before
    return {"bytes_per_byte": used.written_bytes / size / REPLICAS, "settle_seconds": used.seconds}


def touch_each_mib(cluster, rw, start, end):
    socket = cluster.home / "nbd"
    job = f"--name=touch --rw={rw}:1020k --bs=4k --iodepth=64 --offset={start} --size={end - start}"
    job += f" --io_size={(end - start) // MIB * 4}k"
    with cluster.daemon("nbd serve data --socket", socket):
        run("fio", "--ioengine=nbd", f"--uri=nbd+unix:///?socket={socket}", *job.split())


def memory(cluster):
    low, high = 16 * cluster.options.size, 80 * cluster.options.size
    for config in cluster.home.glob("cs-*/chunkserver.toml"):
        config.write_text(re.sub(r"(metadata_cache_mib =) \d+", r"\1 8", config.read_text()))
    cluster.ask(f"volume create data --size {high}")
    mib = {}
    for start, end in (0, low), (low, high):
        touch_each_mib(cluster, "write", start, end)
        cluster.restart()
        touch_each_mib(cluster, "read", 0, end)
        cluster.settle()
        kib = sum(process_status(pid, "RssAnon") for pid in cluster.chunkserver_pids())
        mib[end] = kib / 1024 / REPLICAS
    return {"memory_mib": mib[low], "mib_per_tib": (mib[high] - mib[low]) * TIB / (high - low)}


def footprint(daemon):
    return {
        "memory_mib": process_status(daemon.pid, "RssAnon") / 1024,
        "threads": process_status(daemon.pid, "Threads"),
        "open_files": len(os.listdir(f"/proc/{daemon.pid}/fd")),
    }


def clones_in_one_client(cluster):
    return measure_client(cluster, READ_LONE, create_clones(cluster, 64))


def busy_guests(count, load, cluster):
    clones = create_clones(cluster, count)
    with cluster.host(clones) as daemon:
        return measure(
            cluster,
            lambda: [cluster.start_guest(clone, load, cluster.options.seconds) for clone in clones],
            at_half_time=lambda: footprint(daemon),
        )


def idle_guests(count, cluster):
    """Each guest reads for a moment and is then frozen, so its queue stays connected."""
    clones = create_clones(cluster, count)
    with cluster.host(clones) as daemon:
        guests = [cluster.start_guest(clone, READ_LONE, GIVE_UP_SECONDS) for clone in clones]

        def all_have_read():
            stats = cluster.ask("vhost-blk stats --control", cluster.home / "control")
            return all(any(kind["ios"] for kind in volume["kinds"]) for volume in stats)

        wait_until(all_have_read, "the guests' first reads")
        for guest in guests:
            guest.send_signal(signal.SIGSTOP)
        cluster.settle()
        before = cluster.disk.usage()
        time.sleep(cluster.options.seconds)
        used = cluster.disk.usage() - before
        return footprint(daemon) | {"cpu_percent": 100 * used.cpu_seconds / used.seconds}


class Row(NamedTuple):
    measure: Callable
    # By figure. A target that ends in "x" is a ratio to the baseline.
    targets: dict
    runs_baseline: bool = True


NO_WORSE = {"iops": ">= 0.9 x", "cpu_us": "<= 1.1 x"}
COLD = {"fresh_iops": ">= 0.9 x", "of_fresh": ">= 0.7"}
ROWS = {
    "write-thin": Row(partial(write_thin, 128), {"iops": ">= 2 x", "cpu_us": "<= 0.35 x"}),
    "write-huge": Row(partial(write_thin, 2048), {"of_thin": ">= 0.8"}, runs_baseline=False),
    "write-4k": Row(partial(overwrite, WRITE_4K), {"iops": ">= 1.5 x"}),
    "write-full": Row(write_full, {"iops": ">= 1 x"}),
    "write-64k": Row(
        partial(overwrite, "--rw randwrite --bs 64k --iodepth 16"),
        {"iops": ">= 1.6 x", "bytes_per_byte": "<= 1.3"},
    ),
    "write-lone": Row(partial(overwrite, "--rw randwrite --bs 4k --iodepth 1"), NO_WORSE),
    "write-1m": Row(partial(overwrite, "--rw write --bs 1M --iodepth 16"), NO_WORSE),
    "cold-snapshots": Row(partial(read_aged, SNAPSHOTS), COLD),
    "cold-overwritten": Row(partial(read_aged, 0), COLD),
    "clones": Row(partial(busy_guests, 64, READ_LONE), {"iops": ">= 2 x"}),
    "clones-sdk": Row(clones_in_one_client, NO_WORSE),
    "snapshot-rm": Row(delete_snapshot, {"bytes_per_byte": "<= 0.05"}),
    "memory": Row(memory, {"mib_per_tib": f"<= {100 - BITMAP_MIB_PER_TIB}"}),
    "host-idle": Row(
        partial(idle_guests, 200), {"cpu_percent": "<= 1.1 x", "memory_mib": "<= 1.1 x"}
    ),
    "host-busy": Row(partial(busy_guests, 200, "--rw randrw --rwmixread 70 --bs 4k"), NO_WORSE),
    "read-4k": Row(partial(read_cached, "--rw randread --bs 4k --iodepth 32"), NO_WORSE),
    "read-lone": Row(partial(read_cached, READ_LONE), NO_WORSE),
    "read-1m": Row(partial(read_cached, "--rw read --bs 1M --iodepth 16"), NO_WORSE),
}


def run_side(row, binary, options, tls=False):
    """Runs a row on a new cluster. A failure becomes part of the result."""
    figures = {"errors": 0, "problems": []}
    try:
        with contextlib.ExitStack() as cleanup:
            cluster = Cluster(binary, options, cleanup, tls)
            figures |= row.measure(cluster)
            cluster.check_health()
    except (BenchError, OSError, subprocess.TimeoutExpired) as error:
        figures["errors"] += 1
        figures["problems"].append(" ".join(str(error).split()))
    return figures


def verdict(target, value, ratio):
    sign, limit, *is_ratio = target.split()
    measured = ratio if is_ratio else value
    if measured is None:
        return None
    is_met = measured >= float(limit) if sign == ">=" else measured <= float(limit)
    return "met" if is_met else "MISSED"


def compare(name, ours, baseline, targets):
    """The result of a row, as --json prints it."""
    targets, figures = targets | {"errors": "<= 0"}, {}
    for figure in FIGURES:
        if figure not in ours | baseline | targets:
            continue
        new, old, target = ours.get(figure), baseline.get(figure), targets.get(figure)
        ratio = new / old if new is not None and old else None
        result = target and ("FAILED" if ours["errors"] else verdict(target, new, ratio))
        figures[figure] = dict(baseline=old, ogee=new, ratio=ratio, target=target, verdict=result)
    problems = [f"baseline: {text}" for text in baseline.get("problems", [])]
    problems += [f"ogee: {text}" for text in ours["problems"]]
    return {"row": name, "figures": figures, "problems": problems}


def table_line(*cells):
    def text(cell):
        if isinstance(cell, float):
            return f"{cell:,.0f}" if abs(cell) >= 100 else f"{cell:.2f}"
        return "" if cell is None else str(cell)

    return "| {:16} | {:23} | {:>8} | {:>8} | {:>5} | {:>9} | {:6} |".format(*map(text, cells))


TLS_TARGETS = {"iops": ">= 0.85 x"}
TABLE_HEAD = [
    table_line("row", "figure", "baseline", "ogee", "ratio", "target", ""),
    table_line("---", "---", "--:", "--:", "--:", "--:", "---"),
]


def table_lines(result):
    return [
        table_line("" if n else result["row"], FIGURES[figure], *cells.values())
        for n, (figure, cells) in enumerate(result["figures"].items())
    ]


def problem_lines(result):
    return [f"- {result['row']}, {text}" for text in result["problems"]]


def publish(results, options, report):
    """Replaces our part of the report. A new part goes before all others."""
    begin, end = (f"<!-- make bench-sustained: {word} -->\n" for word in ("begin", "end"))
    commit = run("git", "-C", Path(__file__).parent, "describe", "--always", "--dirty").strip()
    lines = [
        "## Sustained loads",
        "",
        f"`make bench-sustained`, {time.strftime('%Y-%m-%d')}: commit {commit} beside"
        f" `{options.baseline.name}`.",
        f"{os.cpu_count()} CPUs, Linux {os.uname().release}, {Disk(options.dir).file_system}."
        f" One run of {options.seconds} s, {options.size_mib} MiB, up to {options.volumes} clones.",
        "CPU and bytes are the whole machine's, with the write-back that follows the load. See",
        "[the rows and the method](docs/internals/sustained-benchmark.md).",
        "",
        *TABLE_HEAD,
        *(line for result in results for line in table_lines(result)),
        "",
        *(line for result in results for line in problem_lines(result)),
    ]
    text = report.read_text()
    if begin not in text:
        text = text.replace("<!-- ", f"{begin}{end}\n<!-- ", 1)
    part = "\n".join(lines).rstrip() + "\n"
    report.write_text(text.split(begin)[0] + begin + part + end + text.split(end)[1])


def parse_options():
    def path(text):
        if not os.path.exists(text):
            raise argparse.ArgumentTypeError(f"{text} does not exist")
        return Path(text).resolve()

    parser = argparse.ArgumentParser(description=__doc__, epilog="Rows: " + ", ".join(ROWS))
    add = parser.add_argument
    add("--ogee", type=path, required=True, metavar="BIN", help="the build to measure")
    add("--baseline", type=path, metavar="BIN", help="the build to compare with (baseline.sh)")
    add("--tls", action="store_true", help="the measured build uses TLS, and the baseline does not")
    add("--rows", default=",".join(ROWS), metavar="A,B", help="the rows to run (all)")
    add("--seconds", type=int, default=60, help="length of each load (60)")
    add("--json", action="store_true", help="print a line of JSON for each row")
    add("--publish", action="store_true", help="replace the table in BENCHMARKS.md")
    add("--dir", type=path, default="/var/tmp", help="a folder on the disk to use (/var/tmp)")
    add("--size-mib", type=int, default=2048, help="working set; all sizes scale with it (2048)")
    add("--volumes", type=int, default=200, help="limit on the number of clones (200)")
    add("--quiet-seconds", type=int, default=5, help="a disk has settled after this time (5)")
    options = parser.parse_args()
    options.size, options.rows = options.size_mib * MIB, set(options.rows.split(","))
    if unknown := options.rows - ROWS.keys():
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}; see --help")
    if options.publish and not options.baseline:
        parser.error("--publish needs --baseline")
    return options


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ.pop("OGEE_MDS", None)
    if not options.json:
        print(*TABLE_HEAD, sep="\n", flush=True)
    results, iops = [], {}
    for name, row in ROWS.items():
        if name not in options.rows:
            continue
        has_baseline = options.baseline and row.runs_baseline
        baseline = run_side(row, options.baseline, options) if has_baseline else {}
        ours = run_side(row, options.ogee, options, options.tls)
        iops[name] = ours.get("iops")
        if "of_thin" in row.targets and iops[name] and iops.get("write-thin"):
            ours["of_thin"] = iops[name] / iops["write-thin"]
        result = compare(name, ours, baseline, TLS_TARGETS if options.tls else row.targets)
        results.append(result)
        if options.json:
            print(json.dumps(result), flush=True)
        else:
            print(*table_lines(result), *problem_lines(result), sep="\n", flush=True)
    if options.publish:
        publish(results, options, Path(__file__).resolve().parents[2] / "BENCHMARKS.md")
    return int(any(result["figures"]["errors"]["ogee"] for result in results))


if __name__ == "__main__":
    sys.exit(main())
