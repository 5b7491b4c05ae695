#!/usr/bin/env python3
"""Makes the plots, "Results" in BENCHMARKS.md and "Speed" in README.md from the data file.

Every figure and every verdict comes from that file. Without it, both pages say that there is none.
"""

import json
import re
import sys
import textwrap
from pathlib import Path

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


def number(value):
    """Three significant digits. One run does not justify more."""
    return f"{float(f'{value:.3g}'):,.10g}"


# Each figure of a row is a value and its text.
def rate(row):
    if row["block_bytes"] >= MIB:
        return row["iops"], f"{number(row['iops'] * row['block_bytes'] / MIB)} MiB/s"
    return row["iops"], f"{number(row['iops'])} IOPS"


def latency(key):
    return lambda row: (row[key], f"{number(row[key] / 1000)} ms")


def cpu(row):
    value = row["cpu_seconds"] * 1e6 / row["ios"]
    return value, f"{number(value)} µs"


def per_byte(key):
    def figure(row):
        value = row[key] / row["ios"] / row["block_bytes"]
        return value, f"{value:.2f}"
    return figure


LATENCIES = {"median latency": latency("p50_us"), "99th percentile": latency("p99_us"),
             "longest IO": latency("max_us")}
READ = {"disk bytes read per byte": per_byte("disk_read_bytes")}
WRITTEN = {"disk bytes written per byte": per_byte("disk_written_bytes")}


def wrap(text, indent=""):
    return textwrap.fill(text, 100, subsequent_indent=indent, break_on_hyphens=False)


def table(head, rows, text_columns=1):
    rule = ["---"] * text_columns + ["--:"] * (len(head) - text_columns)
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, rule, *rows])


def summary(loads):
    rows = []
    for load in loads:
        ours, our_text = rate(load["variants"]["ogee"])
        theirs, their_text = rate(load["variants"]["ceph"])
        rows.append([load["title"], our_text, their_text, f"{ours / theirs:.2f}"])
    return table(["load", "Ogee", "Ceph", "Ogee ÷ Ceph"], rows)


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


def stolen_time(run, loads):
    """Lists the loads during which the machine's own hypervisor took over 5 % of its CPU time."""
    found = []
    for load in loads:
        shares = {variant: row["stolen_seconds"] / row["seconds"] / run["cores"]
                  for variant, row in load["variants"].items()}
        if max(shares.values()) > 0.05:
            each = "; ".join(f"{NAMES[v]} {100 * share:.0f} %" for v, share in shares.items())
            found.append(wrap(f"- {load['title']}: {each}.", "  "))
    if found:
        yield wrap("**The machine's own hypervisor took CPU time** during these loads. The system "
                   "that lost more looks worse than it is.")
        yield "\n".join(found)


def warnings(run, loads):
    """Says so if a cache, the delay or the CPU was not what the page claims."""
    for load in loads:
        for variant, row in load["variants"].items():
            share, text = per_byte("disk_read_bytes")(row)
            if {"warm": share > 0.1, "cold": share < 0.9}.get(load["cache"]):
                yield wrap(f"**A cache was not in the intended state** in \"{load['title']}\": "
                           f"{NAMES[variant]} read {text} bytes per byte from the disk.")
            if load["delayed"] and row["round_trip_ms"] > 1.5:
                yield wrap(f"**The delay may have been too long** for {NAMES[variant]} in "
                           f"\"{load['title']}\": a ping just before that load took "
                           f"{number(row['round_trip_ms'])} ms.")
    yield from stolen_time(run, loads)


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

    facts = [
        "Ogee {ogee} ({build}); Ceph {ceph} with QEMU {qemu}.".format(**run),
        ("A virtual machine" if run["virtual"] else "A machine")
        + " with {cores} cores ({cpu}), {memory_gib} GiB, Linux {kernel} and {disk}.".format(**run),
        f"A ping between hosts took {round_trips(False)} ms, and {round_trips(True)} ms with the "
        "delay.",
        "Before and after each system, the disk did "
        f"{span(p['flushes_per_second'] for p in probes)} flushed writes a second, a core hashed "
        f"{span(p['sha256_mib_per_second'] for p in probes)} MiB/s, and other work took "
        f"{span(round(100 * p['busy_share']) for p in probes)} % of the CPU.",
    ]
    return [
        wrap("One run on {date}, with {seconds} s for each load on a volume of {size_mib:,} MiB. "
             "The raw figures are in [results.json](docs/bench/results.json).".format(**run)),
        "\n".join(wrap(f"- {fact}", "  ") for fact in facts),
        "### Throughput",
        plot("throughput", "Throughput: longer is better", loads, rate),
        summary(loads),
        *warnings(run, loads),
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
    return [
        wrap("Ogee beside Ceph RBD {ceph}, both with three replicas and through vhost-user, for "
             "{seconds} s per load. All hosts share one machine with {cores} cores and one disk, "
             "which favours the system that needs less CPU.".format(**run)),
        summary(loads),
        *warnings(run, loads),
        "**Where others are better**",
        losses(loads, {"throughput": rate, "median latency": latency("p50_us")}),
        "[BENCHMARKS.md](BENCHMARKS.md) has the method, plots, tail latencies and costs.",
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
        loads = list(data["loads"].values())
        page = results(data["run"], loads, data["probes"])
        readme = speed(data["run"], loads)
    else:
        missing = "No full run on an idle machine is recorded yet, so we publish no figures."
        page = [wrap(f"{missing} `make bench` fills this section with tables, plots and a list of "
                     "where others are better.")]
        readme = [wrap(f"{missing} `make bench` measures Ogee beside Ceph RBD on your machine. "
                       "[BENCHMARKS.md](BENCHMARKS.md) explains how.")]
    replace_section("BENCHMARKS.md", "Results", page)
    replace_section("README.md", "Speed", readme)


if __name__ == "__main__":
    main()
