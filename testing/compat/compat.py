#!/usr/bin/python3
"""Runs other people's programs on Ogee volumes, and records the results.

    compat.py --ogee BINARY [--list] [--keep] [ROW...]

A row is a program of one Debian release in a chroot. A word chooses all rows that have its parts:
`sid`, `nbd`, `qemu-sid`, `qemu-microvm-13`. Without a word all rows run. The table in
docs/guide/compatibility.md gets the rows that ran; the others stay as they are.

It needs root and mmdebstrap. Everything that it starts or mounts lives in namespaces of its own and
ends with it. Chroots and guests' disks stay in ~/.cache/ogee-compat.
"""

import argparse
import logging
import os
import re
import shutil
import signal
import sys
import textwrap
import time
from dataclasses import dataclass, field
from pathlib import Path

import clients
import guests
import libvirt
from chroots import CACHE, SUITES, Chroot, KnownFailure, guest_images
from harness import ROOT, Failure
from harness.cli import use_binary
from harness.cluster import dev_up
from harness.namespaces import is_isolated, run_isolated, try_lock

TABLE = ROOT / "docs/guide/compatibility.md"
# What comes after this line of the page is written here.
BEGIN = "<!-- written by `make test-all ONLY=compat` -->"


@dataclass
class Row:
    """One line of the table."""

    group: str
    kind: str
    release: str
    title: str
    action: object
    # Seconds for the boots of a guest.
    limit: int = 0
    versions: str = ""
    notes: list = field(default_factory=list)

    @property
    def name(self):
        """Its name on the command line, in the table, and that of its volume."""
        return "-".join(x for x in (self.group, self.kind, self.release) if x)

    def chosen(self, words):
        """Whether one of the words means it."""
        parts = self.name.split("-")
        return not words or any(all(x in parts for x in w.split("-")) for w in words)


def all_rows():
    """Those of the newest release first: they are the likeliest to show something new."""
    for release in reversed(SUITES):
        for kind, machine in guests.MACHINES.items():
            yield Row("qemu", kind, release, f"QEMU: {machine.title}", guests.boot)
        yield Row("libvirt", "", release, "libvirt: `virsh start`", libvirt.start)
        yield Row("libvirt", "install", release, "libvirt: `virt-install`", libvirt.start)
        if release != "12":
            yield Row("", "libblkio", release, clients.CLIENTS["libblkio"][0], clients.use)
    for kind, (title, _, _) in clients.CLIENTS.items():
        if kind == "libblkio":
            continue
        for release in ("13",) if kind in ("libguestfs", "imageio") else reversed(SUITES):
            yield Row("nbd", kind, release, title, clients.use)


def run_rows(rows, run_dir):
    """Runs them one after the other and yields each with its result."""
    logging.basicConfig(filename=run_dir / "log", level=logging.INFO, format="%(message)s")
    images = guest_images(run_dir) if any(r.group != "nbd" for r in rows) else None
    dev_up(run_dir / "cluster")
    chroots = {release: Chroot(release, run_dir) for release in SUITES}
    for row in rows:
        begun = time.monotonic()
        try:
            row.action(row, chroots[row.release], images)
            result = "works"
        except clients.NotRun as reason:
            result = f"not run here: {reason}"
        except KnownFailure as reason:
            result = f"does not work: {reason}"
        except (Failure, OSError) as failure:
            result = f"FAILS: {failure}"
        for note in row.notes:
            result += f"; the daemon says: {note}"
        seconds = time.monotonic() - begun
        print(f"{row.name:22} {seconds:4.0f} s  {row.versions:30} {result}", flush=True)
        yield row, result


def read_table():
    """The cells of the table as it is, and the remarks below it."""
    cells, remarks = {}, {}
    for line in TABLE.read_text(encoding="utf-8").split(BEGIN)[1].splitlines():
        if line.startswith("| ") and not line.startswith("| ---"):
            title, *rest = (cell.strip() for cell in line.strip("|").split(" | "))
            cells.update({(title, release): cell for release, cell in zip(SUITES, rest)})
        elif line.startswith("- `"):
            name = line.split("`")[1]
            remarks[name] = line
        elif line.startswith("  "):
            remarks[name] += "\n" + line
    return cells, remarks


def write_row(row, result):
    """Puts a row that ran into the table, and says below it why it does not work."""
    cells, remarks = read_table()
    cells[row.title, row.release] = f"{row.versions} {re.split('[:;]', result)[0]}".strip()
    remarks.pop(row.name, None)
    if result != "works":
        text = " ".join(f"- `{row.name}` {result}".split())
        remarks[row.name] = textwrap.fill(
            text, 100, subsequent_indent="  ", break_on_hyphens=False)
    lines = ["| | " + " | ".join(f"Debian {release}" for release in SUITES) + " |"]
    lines += ["| --- " * (len(SUITES) + 1) + "|"]
    known = list(all_rows())
    for title in dict.fromkeys(row.title for row in known):
        found = [cells.get((title, release), "") for release in SUITES]
        lines.append(f"| {title} | {' | '.join(found)} |")
    below = [remarks[row.name] for row in known if row.name in remarks]
    text = TABLE.read_text(encoding="utf-8").split(BEGIN)[0] + BEGIN + "\n\n"
    text += "\n".join([*lines, *([""] if below else []), *below]) + "\n"
    new = TABLE.with_suffix(".new")
    new.write_text(text, encoding="utf-8")
    new.rename(TABLE)


def inner(rows, run_dir):
    """What happens in the namespaces."""
    try:
        failed = False
        for row, result in run_rows(rows, run_dir):
            write_row(row, result)
            failed |= result.startswith("FAILS")
        return int(failed)
    except Failure as failure:
        print(f"compat: {failure}", file=sys.stderr)
        return 1


def main():
    """Makes the run's folder and the namespaces."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--ogee", type=Path, help="the binary to test")
    parser.add_argument("--list", action="store_true", help="print the rows and end")
    parser.add_argument("--keep", action="store_true", help="keep logs and consoles of the run")
    parser.add_argument("--limit", type=int, default=300, help="seconds for a guest's two boots")
    parser.add_argument("rows", nargs="*", metavar="ROW")
    arguments = parser.parse_args()
    known = list(all_rows())
    unknown = [w for w in arguments.rows if not any(r.chosen([w]) for r in known)]
    if unknown:
        parser.error(f"no row is called {unknown[0]}; --list shows them")
    rows = [row for row in known if row.chosen(arguments.rows)]
    for row in rows:
        row.limit = arguments.limit
    if arguments.list:
        print("\n".join(f"{row.name:22} {row.title}" for row in rows))
        return 0
    if not arguments.ogee or not arguments.ogee.is_file():
        parser.error("--ogee must name the binary to test")
    run_dir = CACHE / "run"
    if is_isolated():
        use_binary(arguments.ogee)
        return inner(rows, run_dir)
    if os.geteuid() != 0 or not shutil.which("mmdebstrap"):
        parser.error("it needs root and the package mmdebstrap")
    if not try_lock(CACHE):
        parser.error(f"another run uses {CACHE}; wait for its end")
    # Asked to end, it tidies up; run_isolated() kills what still runs.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # What a killed run left.
    shutil.rmtree(run_dir, ignore_errors=True)
    run_dir.mkdir()
    try:
        # libvirt waits until a QEMU that it killed is gone, so somebody must reap it.
        return run_isolated(own_network=False, reap=True)
    except KeyboardInterrupt:
        return 130
    finally:
        if arguments.keep:
            print(f"compat: logs and consoles are in {run_dir}")
        else:
            shutil.rmtree(run_dir, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
