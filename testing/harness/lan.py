"""A cluster whose hosts are network namespaces on one bridge, and its guests. Needs root."""

import os
import shutil
import sys
from pathlib import Path

from .cli import binary, ogee, use_binary
from .cluster import Host, listed
from .commands import capture, run
from .daemons import Daemon, begin_faults
from .namespaces import add_host, isolate_in_scratch_folder, make_lan
from .waiting import say, start_watchdog, wait_for
from .writer import Volume, Writer

# With these options, `ogee volume bench` fills a volume and then ends after a few reads.
PREFILL = "--prefill --rw read --bs 1M --runtime 1 --number-ios 16"


def run_script(story):
    """Gives a benchmark or another script what plugin.py gives a test, and calls story()."""
    use_binary(os.environ["OGEE_BIN"])
    isolate_in_scratch_folder()
    make_lan()
    start_watchdog()
    try:
        story()
    except BaseException:
        print(capture("tail -n 12 *.log").stdout, file=sys.stderr)
        raise
    say("passed")


def isolate_from_load():
    """Gives the scenario the highest CPU priority, and keeps its files in memory.

    For scenarios that check a diagnosis: a busy CPU or disk would be a second, real fault.
    """
    os.setpriority(os.PRIO_PROCESS, 0, -20)
    # With autogroups, a priority counts only within its session. See sched(7).
    if os.getsid(0) != os.getpid():
        os.setsid()
    if (autogroup := Path("/proc/self/autogroup")).exists():
        autogroup.write_text("-20")
    run('mount -t tmpfs none "$PWD"')
    os.chdir(os.getcwd())


def leaders(hosts):
    """How many copysets each host leads."""
    return [disk["leaders"] for disk in listed(hosts)]


def wait_for_balance(replicas=None):
    """Waits until no replica moves, and the disks have these numbers of replicas in any order."""
    seen = []

    def news():
        balance = ogee("cluster rebalance")
        counts = sorted(disk["replicas"] for disk in balance["disks"])
        busy = any(balance[key] for key in ("moves", "running", "waiting", "waits"))
        if not busy and replicas in (None, counts):
            return "balanced"
        return counts not in seen and counts

    while (found := wait_for(f"the balance {replicas} after {seen}", news)) != "balanced":
        seen.append(found)


class LanHost(Host):
    """A host on the bridge. Its disk is a tmpfs of `size`, or else a folder."""

    def __init__(self, number, mds_nodes, size=None, reserve=None):
        super().__init__(number, mds_nodes)
        add_host(number)
        run(f"ip link set {self.name} master lan")
        self.disk_faults = self.folder / f"{self.name}.faults"  # server/disk/src/fault_file.rs
        self.disk.env["OGEE_DISK_FAULTS"] = str(self.disk_faults)
        if reserve:
            self.disk.configure(f"reserve_bytes = {reserve}")
        if size:
            run(f"mount -t tmpfs -o size={size} none {self.disk.data}")

    def fill(self, percent):
        """Fills its tmpfs with a foreign file, up to this percentage. The chunkserver reports up
        to 20 MiB more as free: the spare blocks in its block files."""
        begin_faults()
        disk = shutil.disk_usage(self.disk.data)
        size = int(disk.total * percent / 100) - disk.used
        if size > 0:
            with open(self.disk.data / f"foreign{percent}", "ab") as file:
                os.posix_fallocate(file.fileno(), file.tell(), size)


def cluster(hosts=3, mds_nodes=1, size=None, copysets=16, reserve=None):
    """Starts hosts, and makes the pool `default` of their disks."""
    started = [LanHost(n + 1, mds_nodes, size, reserve).start() for n in range(hosts)]
    listed(started)
    ogee(f"pool create default --copysets {copysets}")
    return started


class Guest:
    """Serves a volume with `ogee daemon nbd`. After `start`, a verifying writer uses it."""

    def __init__(self, volume, *options):
        self.volume, self.name = volume, volume.replace("/", "-")
        socket = Path.cwd() / f"{self.name}.sock"
        self.uri = f"nbd+unix:///{volume}?socket={socket}"
        command = [binary(), "daemon", "nbd", volume, "--socket", socket, *options]
        self.server = Daemon(self.name, command)
        self.server.wait_to_say("ready:")
        wait_for("the attach", lambda: ogee(f"volume show {volume}")["attached"])

    def qemu_io(self, commands):
        run(["qemu-io", "-f", "raw", *(f"-c{command}" for command in commands), self.uri])

    def start(self, iops=100):
        self.writer = Writer(Volume(self.volume, None).connect(self.uri), iops)
        wait_for("the guest's IO", lambda: self.writer.raise_error()
                 or ogee(f"volume why {self.volume} --seconds 1")["causes"])
        return self

    def stop(self, reread=False):
        """No request may have failed. With `reread`, it checks every written page once more."""
        self.writer.stop()
        if reread:
            self.writer.volume.check()
        self.writer.volume.disconnect()
