"""What the scenarios in this folder share: hosts on one network, and guests. Needs root.

testing/process/tests/operations.rs runs the scenarios and checks their logs. To run one by hand,
set OGEE_BIN to an `ogee` with the feature test-hooks.
"""

import json
import os
import random
import shutil
import signal
import sys
from pathlib import Path

from harness.cli import binary, ogee, use_binary
from harness.cluster import Host, listed
from harness.commands import capture, run
from harness.daemons import Daemon, begin_faults, save_logs
from harness.namespaces import add_host, isolate_in_scratch_folder, make_lan
from harness.waiting import say, start_watchdog, wait_for

# With these options, `ogee bench` fills a volume and then ends after a few reads.
PREFILL = "--prefill --rw read --bs 1M --runtime 1 --number-ios 16"


def scenario(story):
    """Calls story() in new namespaces and a scratch folder. Shows the logs if it fails."""
    use_binary(os.environ["OGEE_BIN"])
    isolate_in_scratch_folder()
    make_lan()
    start_watchdog()
    try:
        story()
    except BaseException:
        print(capture("tail -n 12 *.log").stdout, file=sys.stderr)
        raise
    finally:
        save_logs("complete")
    say("passed")


def isolate_from_load():
    """Gives the scenario the highest CPU priority, and keeps its files in memory.

    For scenarios that check a diagnosis: a busy CPU or disk would be a second, real fault.
    """
    os.setpriority(os.PRIO_PROCESS, 0, -20)
    # With autogroups, a priority counts only within its session. See sched(7).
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
    """fio writes to a volume through `ogee nbd serve` at a steady rate, and verifies it."""

    def __init__(self, volume, *options):
        self.volume, self.name = volume, volume.replace("/", "-")
        socket = Path.cwd() / f"{self.name}.sock"
        self.uri = f"nbd+unix:///{volume}?socket={socket}"
        command = [binary(), "nbd", "serve", volume, "--socket", socket, *options]
        self.server = Daemon(self.name, command)
        self.server.wait_to_say("ready:")
        wait_for("the attach", lambda: ogee(f"volume info {volume}")["attached"])

    def qemu_io(self, commands):
        run(["qemu-io", "-f", "raw", *(f"-c{command}" for command in commands), self.uri])

    def start(self, iops=100):
        self.job = f"""fio --name=guest --ioengine=nbd --uri={self.uri} --thread --rw=randwrite
            --bs=4k --randseed={random.getrandbits(31)} --verify=crc32c --verify_fatal=1
            --verify_state_save=0 --output-format=json --output={self.name}.json""".split()
        load = f"--rate_iops={iops} --time_based --runtime=1h --verify_backlog=16"
        self.fio = Daemon("fio", self.job + load.split())
        wait_for("the guest's IO", lambda: ogee(f"why {self.volume} --seconds 1")["causes"])
        return self

    def stop(self):
        """Checks that no IO failed. Returns the number of writes."""
        assert self.fio.poll() is None, "fio ended early"
        self.fio.send_signal(signal.SIGINT)
        self.fio.wait()
        report = Path(f"{self.name}.json").read_text()
        job = json.loads(report[report.index("{"):])["jobs"][0]
        assert job["error"] == 0 and job["read"]["total_ios"] > 0, job
        return job["write"]["clat_ns"]["N"]

    def reread(self, writes):
        """Verifies the writes of the last run once more. They must not have filled the volume."""
        again = Daemon("fio", self.job + ["--verify_only", f"--number_ios={writes}", "--iodepth=8"])
        assert again.wait() == 0, "a write was lost"
