#!/usr/bin/env python3
"""Makes the plots, "Results" in BENCHMARKS.md and "Speed" in README.md from the data file.

Every figure comes from that file. Without it, both pages say that there is none.
"""

import json
import re
import sys
import textwrap
from pathlib import Path
from statistics import median

import rounds

ROOT = Path(__file__).resolve().parents[2]
DATA = ROOT / "docs/bench/results.json"
NAMES = {"ogee": "Ogee", "ceph": "Ceph", "ceph-cache": "Ceph, client cache", "file": "local file"}
COLOURS = {"ogee": "#0072b2", "ceph": "#d55e00", "ceph-cache": "#e69f00", "file": "#888888"}
RIVALS = {
    "ceph": "Ceph",
    "ceph-cache": "Ceph with its client cache, which can lose writes until a flush",
    "file": "A local file without replicas",
}
MIB = 1 << 20
# Chosen before any run. The README adds the load in which Ogee does worst.
README_LOADS = ["read-disk", "write-1m", "write-single-1ms"]


def number(value):
    """Three significant digits."""
    return f"{float(f'{value:.3g}'):,.10g}"


# Each figure of a row is a value and its text.
def rate(row):
    if row["block_bytes"] >= MIB:
        return row["iops"], f"{number(row['iops'] * row['block_bytes'] / MIB)} MiB/s"
    return row["iops"], f"{number(row['iops'])} IOPS"


def latency(key):
    return lambda row: (row[key], f"{number(row[key] / 1000)} ms")


def cpu(row):
    return row["cpu_us"], f"{number(row['cpu_us'])} µs"


def per_byte(key):
    return lambda row: (row[key], f"{row[key]:.2f}")


LATENCIES = {"median latency": latency("p50_us"), "99th percentile": latency("p99_us"),
             "longest IO": latency("max_us")}
READ = {"disk bytes read per byte": per_byte("read_share")}
WRITTEN = {"disk bytes written per byte": per_byte("written_share")}


def wrap(text, indent=""):
    return textwrap.fill(text, 100, subsequent_indent=indent, break_on_hyphens=False)


def table(head, rows, text_columns=1):
    rule = ["---"] * text_columns + ["--:"] * (len(head) - text_columns)
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, rule, *rows])


def combine(rows):
    """One row with the medians of a variant's rounds. Its longest IO is the longest of all."""
    rows = [{**row, "cpu_us": row["cpu_seconds"] * 1e6 / row["ios"],
             "read_share": row["disk_read_bytes"] / row["ios"] / row["block_bytes"],
             "written_share": row["disk_written_bytes"] / row["ios"] / row["block_bytes"]}
            for row in rows]
    return {**{key: median(row[key] for row in rows) for key in rows[0]},
            "max_us": max(row["max_us"] for row in rows), "rounds": rows}


def evaluate(name, load, wanted):
    counted = rounds.counted(load["rounds"], wanted)
    return {**load, "name": name, "disturbed": any(map(rounds.is_disturbed, counted)),
            "ratios": [it["ogee"]["iops"] / it["ceph"]["iops"] for it in counted],
            "variants": {v: combine(it[v] for it in counted) for v in load["variants"]}}


def worst(loads):
    return min(loads, key=lambda load: median(load["ratios"]))


def summary(loads):
    rows = []
    for load in loads:
        ratios = load["ratios"]
        marks = " (**our worst**)" * (load is worst(loads)) + " †" * load["disturbed"]
        rows.append([load["title"] + marks,
                     *(rate(load["variants"][variant])[1] for variant in ("ogee", "ceph")),
                     f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"])
    yield table(["load", "Ogee", "Ceph", "Ogee ÷ Ceph, and its range"], rows)
    if any(load["disturbed"] for load in loads):
        yield "† Includes rounds in which the machine was disturbed."


def extreme_rate(choose):
    return lambda row: choose(map(rate, row["rounds"]))


def details(loads, figures):
    rows = [[load["title"] if variant == "ogee" else "", NAMES[variant],
             *(figure(row)[1] for figure in figures.values())]
            for load in loads for variant, row in load["variants"].items()]
    return table(["load", "system", *figures], rows, text_columns=2)


def losses(loads, figures):
    """Lists every figure in which another system beats Ogee, however narrowly."""
    lines = []
    for variant, rival in RIVALS.items():
        found = []
        for load in (load for load in loads if variant in load["variants"]):
            wins = []
            for name, figure in figures.items():
                if name in WRITTEN and "read" in load["rw"]:
                    continue
                ours, our_text = figure(load["variants"]["ogee"])
                theirs, their_text = figure(load["variants"][variant])
                if our_text != their_text and (theirs > ours if figure is rate else theirs < ours):
                    wins.append(f"{name} {their_text} (Ogee: {our_text})")
            if wins:
                found.append(wrap(f"  - {load['title']}: {'; '.join(wins)}.", "    "))
        if found:
            lines += [f"- {rival}:", *found]
    return "\n".join(lines) or "No other system was better in this run."


def warnings(loads):
    """Says so if a cache was not what the page claims."""
    for load in loads:
        for variant, row in load["variants"].items():
            share = row["read_share"]
            if {"warm": share > 0.1, "cold": share < 0.9}.get(load["cache"]):
                yield wrap(f"**A cache was not in the intended state** in \"{load['title']}\": "
                           f"{NAMES[variant]} read {share:.2f} bytes per byte from the disk.")


def plot(name, title, loads, figure):
    """Writes a panel of bars for each load, two abreast, and returns the Markdown for it."""
    parts = [f'<text x="12" y="24" font-size="15" font-weight="bold">{title}</text>',
             '<text x="12" y="42" fill="#555">Each load has its own scale, from zero.</text>']
    top = 72
    for first in range(0, len(loads), 2):
        pair = loads[first:first + 2]
        for left, load in zip((12, 452), pair):
            parts.append(f'<text x="{left}" y="{top}" font-weight="bold">{load["title"]}</text>')
            largest = max(figure(row)[0] for row in load["variants"].values())
            for line, (variant, row) in enumerate(load["variants"].items(), 1):
                value, text = figure(row)
                width = round(210 * value / largest, 1)
                y = top + 19 * line
                parts += [f'<text x="{left}" y="{y}">{NAMES[variant]}</text>',
                          f'<rect x="{left + 120}" y="{y - 12}" width="{width}" height="15" '
                          f'fill="{COLOURS[variant]}"/>',
                          f'<text x="{left + 126 + width:.0f}" y="{y}">{text}</text>']
        top += 32 + 19 * max(len(load["variants"]) for load in pair)
    path = DATA.with_name(f"{name}.svg")
    path.write_text("\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 880 {top - 16}" width="880" '
        'font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>', *parts, "</svg>\n"]))
    return f"![{title}]({path.relative_to(ROOT)})"


def span(values):
    values = list(values)
    return f"{number(min(values))} to {number(max(values))}"


def results(run, loads, probes):
    def round_trips(delayed):
        return span(row["round_trip_ms"] for load in loads if load["delayed"] == delayed
                    for row in load["variants"].values())

    made = [round_ for load in loads for round_ in load["rounds"]]
    idle_share = median(row["idle_cpu_share"] for round_ in made for row in round_.values())
    facts = [
        "Ogee {ogee} ({build}); Ceph {ceph} with QEMU {qemu}.".format(**run),
        ("A virtual machine" if run["virtual"] else "A machine")
        + " with {cores} cores ({cpu}), {memory_gib} GiB, Linux {kernel} and {disk}.".format(**run),
        f"A ping between hosts took {round_trips(False)} ms, and {round_trips(True)} ms with the "
        "delay.",
        "Before and after each load, the disk did "
        f"{span(p['flushes_per_second'] for p in probes)} flushed writes a second, and a core "
        f"hashed {span(p['sha256_mib_per_second'] for p in probes)} MiB/s.",
        f"With both clusters idle, the machine used {100 * idle_share:.0f} % of its CPU.",
        f"{sum(map(rounds.is_disturbed, made))} of {len(made)} rounds were disturbed.",
    ]
    return [
        wrap("Medians of {rounds} rounds of {seconds} s on a volume of {size_mib:,} MiB, measured "
             "on {date}. [results.json](docs/bench/results.json) has every round, also those that "
             "do not count.".format(**run)),
        "\n".join(wrap(f"- {fact}", "  ") for fact in facts),
        "### Throughput",
        plot("throughput", "Throughput: longer is better", loads, rate),
        *summary(loads),
        *warnings(loads),
        details(loads, {"slowest round": extreme_rate(min), "fastest round": extreme_rate(max)}),
        "### Where others are better",
        losses(loads, {"throughput": rate, **LATENCIES, "CPU per IO": cpu, **WRITTEN}),
        "### Latency",
        plot("latency", "Latency, 99th percentile: shorter is better", loads, latency("p99_us")),
        details(loads, LATENCIES),
        "### Costs",
        plot("cpu", "CPU time per IO: shorter is better", loads, cpu),
        "Disk bytes are those of all replicas together, for each byte of the load.",
        details(loads, {**READ, **WRITTEN}),
    ]


def speed(run, loads):
    shown = [load for load in loads if load["name"] in README_LOADS or load is worst(loads)]
    return [
        wrap("The table compares Ogee with Ceph RBD {ceph}, both with three replicas. Each figure is "
             "the median of {rounds} alternating runs of {seconds} s. All hosts share one machine "
             "with {cores} cores, which favours the system that needs less CPU.".format(**run)),
        *summary(shown),
        *warnings(shown),
        "[BENCHMARKS.md](BENCHMARKS.md) has the method, all loads, tail latencies and costs.",
    ]


def replace_section(page, heading, paragraphs):
    path = ROOT / page
    section = "\n\n".join([f"## {heading}", *paragraphs, ""])
    pattern = rf"(?ms)^## {heading}\n.*?(?=^## )"
    text, count = re.subn(pattern, lambda _: section, path.read_text())
    if count != 1:
        sys.exit(f"render: {page} needs one section '## {heading}' before its last one; add it")
    path.write_text(text)


def main():
    if DATA.exists():
        data = json.loads(DATA.read_text())
        loads = [evaluate(*item, data["run"]["rounds"]) for item in data["loads"].items()]
        page = results(data["run"], loads, data["probes"])
        readme = speed(data["run"], loads)
    else:
        missing = "No full run on an idle machine is recorded yet, so we publish no figures."
        page = [wrap(f"{missing} `make bench` fills this section."),
                "### Where others are better",
                wrap("In a single, partly disturbed run of an earlier build, Ceph was faster at "
                     "large writes, and much faster at large reads of scattered data.")]
        readme = [wrap(f"{missing} `make bench` measures Ogee beside Ceph RBD on your machine. "
                       "[BENCHMARKS.md](BENCHMARKS.md) explains how.")]
    replace_section("BENCHMARKS.md", "Results", page)
    replace_section("README.md", "Speed", readme)


if __name__ == "__main__":
    main()
