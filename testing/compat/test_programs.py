"""Runs other people's programs on Ogee volumes, and writes the results into the guide.

A row of the table in docs/guide/compatibility.md is one program of one Debian release, in a chroot.
The rows that run are updated, and the others stay as they are. The chroots and the guests' disks
are kept in ~/.cache/ogee-compat.
"""

import re
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from compat import clients, guests, libvirt
from compat.chroots import SUITES, KnownFailure, guest_images
from harness import ROOT, Failure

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


@pytest.mark.parametrize("row", list(all_rows()), ids=lambda row: row.name)
def test_program(row, chroots, pytestconfig):
    def record(result):
        write_row(row, result + "".join(f"; the daemon says: {note}" for note in row.notes))

    row.limit = pytestconfig.getoption("limit")
    images = guest_images(Path.cwd()) if row.group != "nbd" else None
    try:
        row.action(row, chroots[row.release], images)
    except clients.NotRun as reason:
        record(f"not run here: {reason}")
        pytest.skip(str(reason))
    except KnownFailure as reason:
        record(f"does not work: {reason}")
        pytest.xfail(str(reason))
    except (Failure, OSError) as failure:
        record(f"FAILS: {failure}")
        raise
    record("works")


def test_control_one_changed_byte_fails_a_row(chroots, monkeypatch):
    title, packages, use = clients.CLIENTS["qemuimg"]

    def use_and_damage(chroot, uri):
        use(chroot, uri)
        wrong = Path("image").read_bytes()[0] ^ 1
        chroot.run(["qemu-io", "-f", "raw", "-c", f"write -P {wrong} 0 1", uri])

    monkeypatch.setitem(clients.CLIENTS, "qemuimg", (title, packages, use_and_damage))
    with pytest.raises(Failure, match="does not hold what was written"):
        clients.use(Row("control", "qemuimg", "12", title, clients.use), chroots["12"], None)
