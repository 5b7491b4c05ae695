"""A VM with the verifying guest, and the model of what it must see.

The guest (verify.c) checks its disks while it lives. The model adds what no guest can know:

- A guest that boots finds the last acknowledged write of the guest before it, or of the snapshot.
- A guest that has lost its volume gets no write acknowledged that its successor has not found.
- No other guest ever gets an error.
"""

import contextlib
import itertools
import math
import re
import threading
import time
import uuid
from collections import namedtuple
from pathlib import Path

from harness import TIMEOUT_SECONDS
from harness.daemons import Daemon
from harness.waiting import wait_for
from libvirt import images

PROTOCOLS = ["vhost-user", "nbd"]
MEMORY_MIB = 96

Report = namedtuple("Report", "disk boot found_boot found written wrong errors mib")
REPORT = re.compile(
    r"V (vd.) boot=(\d+) found=(\d+):(\d+) written=(\d+) wrong=(\d+) errors=(\d+) MiB=(\d+)\.")
# The newest write on a disk is of this boot, and its number is in this range.
Content = namedtuple("Content", "boot least most")
BLANK = Content(0, 0, 0)
Snapshot = namedtuple("Snapshot", "name contents")

numbers = itertools.count(1)


def new_name(kind):
    return f"{kind}{next(numbers):03}"


def new_volume(rig, assign="group:rig", name=None):
    name = name or new_name("disk")
    rig.storage.run(f"ogee volume create {name} --size 32M; ogee volume assign {name} {assign}")
    return name


def qemus(vm):
    """The state of each of the VM's QEMUs on any host, by pid. A suspended one has the state T."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"-uuid\0{vm.uuid}\0".encode() in (process / "cmdline").read_bytes():
                found[process.name] = (process / "stat").read_text().rpartition(") ")[2][0]
    return found


@contextlib.contextmanager
def watched(vm):
    """Fails if the VM ever has two QEMUs that are not suspended. Yields all states that were seen."""
    seen, is_over = [], threading.Event()

    def watch():
        while not is_over.wait(0.25):
            if [now := qemus(vm)] != seen[-1:]:
                seen.append(now)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield seen
    finally:
        is_over.set()
        thread.join()
    twice = [now for now in seen if sum(state not in "TZ" for state in now.values()) > 1]
    assert not twice, f"{vm.name} has run twice: {twice}"


class Console:
    """Reads a file with a guest's output, as it grows."""

    def __init__(self, path):
        self.path, self.offset = path, 0

    def new_reports(self):
        if not self.path.exists():
            return []
        with self.path.open("rb") as file:
            file.seek(self.offset)
            lines = file.read().rpartition(b"\n")[0]
        self.offset += len(lines)
        text = lines.decode(errors="replace")
        assert "Kernel panic" not in text, f"the guest of {self.path.name} has panicked"
        return [Report(disk, *map(int, rest)) for disk, *rest in REPORT.findall(text)]


class Vm:
    """`host` is where its rightful guest is, or None. Each method must succeed."""

    def __init__(self, rig, protocol, volume=None, contents=None):
        self.rig, self.protocol, self.volume = rig, protocol, volume
        self.name, self.uuid = new_name(f"{protocol}-"), uuid.uuid4()
        self.host, self.paused, self.boot = None, False, None
        # For each disk: what the next boot must find, and the newest report.
        self.contents, self.latest = dict(contents or {"vda": BLANK}), {}
        # The boots that may get errors, and for each (boot, disk) the write that was found later.
        self.fenced, self.last_writes = set(), {}
        log = f"var/log/libvirt/qemu/{self.name}.log"
        self.consoles = {host: Console(host.root / log) for host in rig.hypervisors}
        rig.vms.append(self)

    @property
    def elsewhere(self):
        return self.rig.other(self.host)

    @property
    def read_only(self):
        return "@" in (self.volume or "")

    @property
    def nbd_option(self):
        return "--nbd" if self.protocol == "nbd" else ""

    def domain_xml(self):
        return self.rig.hv1.run(
            f"ogee volume libvirt-xml {self.volume} {self.nbd_option} --domain --name {self.name} "
            f"--memory {MEMORY_MIB}M --vcpus 1 --virt-type qemu")

    def define(self, hosts=None):
        """By default on all hosts, as a migration with --persistent would leave it."""
        self.volume = self.volume or new_volume(self.rig)
        xml = self.domain_xml().replace("</name>", f"</name><uuid>{self.uuid}</uuid>")
        xml = xml.replace("</os>", "<kernel>/share/vmlinux</kernel><initrd>/share/initrd</initrd>"
                                   f"<cmdline>{images.kernel_options()}</cmdline></os>")
        # The console goes into libvirt's log of the domain, also for a copy of this XML.
        xml = xml.replace("<serial type='pty'/>", "<serial type='stdio'/>")
        Path(f"share/{self.name}.xml").write_text(xml)
        for host in hosts or self.rig.hypervisors:
            host.run(f"virsh define --validate /share/{self.name}.xml")
        return self

    def undefine(self):
        for host in self.rig.hypervisors:
            host.run(f"virsh undefine {self.name}")
        self.rig.vms.remove(self)

    # What the guests say

    def new_reports(self, host):
        reports = self.consoles[host].new_reports()
        for report in reports:
            who = f"{self.name} on {host.name}"
            assert not report.wrong, f"{who} has read wrong data: {report}"
            assert not report.errors or report.boot in self.fenced, f"{who} got errors: {report}"
            last = self.last_writes.get((report.boot, report.disk), math.inf)
            assert report.written <= last, f"{who} wrote after its successor began: {report}"
            if host is self.host and self.boot is None:
                self.boot = report.boot
            if report.boot == self.boot:
                self.follow(report)
        return reports

    def follow(self, report):
        content = self.contents[report.disk]
        if report.disk not in self.latest:
            assert (report.found_boot == content.boot
                    and content.least <= report.found <= content.most), (
                f"{self.name} has booted from another state than {content}: {report}")
            if content.most == math.inf:
                self.last_writes[content.boot, report.disk] = report.found
        elif report.written < self.latest[report.disk].written:
            return  # The end of the console on the source of a migration.
        self.latest[report.disk] = report
        if not self.read_only:
            self.contents[report.disk] = Content(report.boot, report.written, math.inf)

    def read_consoles(self):
        for host in self.consoles:
            self.new_reports(host)

    def check(self):
        """If its guest runs, waits for a whole new turn on each disk."""
        self.read_consoles()
        turns = []

        def has_turned():
            turns.extend(it.disk for it in self.new_reports(self.host) if it.boot == self.boot)
            return all(turns.count(disk) >= 2 for disk in self.contents)

        if self.host and not self.paused:
            wait_for(f"IO of {self.name} on {self.host.name}", has_turned, pause=0.1)

    def counted_bytes(self, disk):
        """The space that an imported disk takes, by a count that is newer than this call."""
        began = time.monotonic()

        def new_count():
            space = self.rig.storage.ogee(f"volume show {self.name}-{disk}").get("space")
            return space and space["counted_ms_ago"] < 1000 * (time.monotonic() - began - 1) and space

        return wait_for("a count of the space", new_count, pause=1)["volume_bytes"]

    def wait_for_errors(self, host):
        wait_for(f"errors in the fenced {self.name} on {host.name}",
                 lambda: any(report.errors for report in self.new_reports(host)))

    # Its life

    def booted_on(self, host):
        self.host, self.paused, self.boot, self.latest = host, False, None, {}
        self.check()
        return self

    def start(self, host):
        self.read_consoles()
        host.run(f"virsh start {self.name}")
        return self.booted_on(host)

    def cannot_start(self, host):
        return host.refuses(f"virsh start {self.name} --paused")

    def has_stopped(self):
        self.read_consoles()
        self.host = None

    def destroy(self):
        self.host.run(f"virsh destroy {self.name}")
        self.has_stopped()

    def pause(self):
        self.host.run(f"virsh suspend {self.name}")
        self.paused = True

    def resume(self):
        self.host.run(f"virsh resume {self.name}")
        self.paused = False
        self.check()

    def save(self):
        file = f"/share/{new_name('memory')}.saved"
        self.host.run(f"virsh save {self.name} {file}")
        self.has_stopped()
        return file

    def restore(self, file, host):
        host.run(f"virsh restore {file} --running")
        self.host, self.paused = host, False
        self.check()

    def steal(self):
        """Starts it on the other host at once, and leaves the old guest where it is."""
        host = self.elsewhere
        self.has_stopped()
        self.fenced.add(self.boot)
        host.run(f"""ogee volume attach {self.volume} --steal --owner {self.name} \
            --owner-id {self.uuid}; ogee volume detach --local {self.volume}""")
        self.start(host)

    def take_over(self, host, silent_since):
        """Starts it without a flag, although its old host has not given the volume back."""
        self.has_stopped()
        self.fenced.add(self.boot)
        due = silent_since + self.rig.takeover_seconds
        # The old host was last heard a moment before it fell silent.
        earliest = due - self.rig.takeover_seconds / 4

        def starts():
            if host.attempt(f"virsh start {self.name}").returncode == 0:
                return True
            time.sleep(max(0, min(due - time.monotonic(), 5)))
            return False

        wait_for(f"{host.name} to take {self.name} over", starts, pause=1)
        assert time.monotonic() > earliest, f"{self.name} was taken over too early"
        self.booted_on(host)

    # Migrations

    def migration(self, to, options=""):
        return f"virsh migrate --live {options} {self.name} qemu+ssh://{to.name}/system"

    def migrate(self, options=""):
        self.host.run(self.migration(self.elsewhere, f"--bandwidth 10000 {options}"))
        self.host = self.elsewhere
        self.check()

    def cannot_migrate(self):
        return self.host.refuses(self.migration(self.elsewhere))

    @contextlib.contextmanager
    def copying_memory(self):
        """Begins a slow migration, and yields its virsh."""
        line = self.migration(self.elsewhere, "--bandwidth 1")
        with Daemon("migration", self.host.command(line)) as virsh:
            def copies():
                virsh.check_running()
                job = self.host.attempt(f"virsh domjobinfo {self.name}")
                return "Memory processed" in job.stdout

            wait_for("the migration to begin", copies)
            yield virsh

    @contextlib.contextmanager
    def migrating(self, succeeds):
        """Runs the block while memory is copied. If `succeeds` is None, either end is right."""
        with self.copying_memory() as virsh:
            yield
            self.finish_migration(virsh, succeeds)
        self.check()

    def finish_migration(self, virsh, succeeds):
        self.host.attempt(f"virsh migrate-setspeed {self.name} 10000")
        moved = virsh.wait(TIMEOUT_SECONDS) == 0
        assert succeeds in (None, moved), f"migration: exit code {virsh.returncode}: {virsh.said()}"
        self.host = self.elsewhere if moved else self.host

    # Its volume

    def rename_volume(self):
        """A new volume gets the old name."""
        old, self.volume = self.volume, new_name("disk")
        self.rig.storage.run(f"ogee volume rename {old} {self.volume}")
        new_volume(self.rig, name=old)

    @contextlib.contextmanager
    def copying(self):
        """Yields the contents of a copy that the block makes. They are filled in afterwards."""
        self.read_consoles()
        contents = dict(self.contents)
        yield contents
        self.check()
        for disk, now in self.contents.items():
            # One write may be unreported, and a migration may have cut a report in two.
            most = now.least + 2 if now.most == math.inf else now.most
            contents[disk] = contents[disk]._replace(most=most)

    def snapshot(self):
        name = new_name("snap")
        with self.copying() as contents:
            self.rig.storage.run(f"ogee snapshot create {self.volume}@{name}")
        return Snapshot(name, contents)

    def roll_back(self, snapshot):
        self.rig.storage.run(f"ogee snapshot rollback {self.volume}@{snapshot.name}")
        self.contents = dict(snapshot.contents)
