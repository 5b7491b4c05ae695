"""A dev cluster under load, and what it costs the machine. Used by sustained.py.

Every command for the binary under test must also work with the baseline, commit 3a97e021.
"""

import contextlib
import itertools
import json
import os
import re
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import NamedTuple

KIB, MIB, GIB, TIB = 1 << 10, 1 << 20, 1 << 30, 1 << 40
REPLICAS = 3
# A second is quiet if the disk moved fewer bytes, and was busy for a shorter time, than this.
QUIET_BYTES, QUIET_BUSY_SECONDS = 512 * KIB, 0.1
# How long a step may take beyond the time of the load.
GIVE_UP_SECONDS = 900
# Stopped replicas may be rebuilt without end. Their costs count for this long.
UNHEALTHY_SECONDS = 40


class BenchError(Exception):
    """A row cannot go on."""


def run(*command):
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, timeout=GIVE_UP_SECONDS)
    if done.returncode != 0:
        raise BenchError(f"{' '.join(words)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def wait_until(is_done, what, seconds=GIVE_UP_SECONDS):
    deadline = time.monotonic() + seconds
    while not is_done():
        if time.monotonic() > deadline:
            raise BenchError(f"waited {seconds} s for {what}")
        time.sleep(0.2)


def process_status(pid, field):
    """A number from /proc/PID/status. Sizes are in KiB."""
    found = re.search(rf"^{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(), re.M)
    if not found:
        raise BenchError(f"process {pid} has ended")
    return int(found[1])


class Usage(NamedTuple):
    """Counters of the whole machine and of one disk."""

    seconds: float
    cpu_seconds: float
    busy_seconds: float
    reads: int
    read_bytes: int
    written_bytes: int

    def __sub__(self, earlier):
        return Usage(*(now - then for now, then in zip(self, earlier)))


class Disk:
    """The block device under a folder."""

    def __init__(self, folder):
        mounts = run("findmnt", "-nvo", "SOURCE,FSTYPE", "--target", folder)
        source, self.file_system = mounts.split()[-2:]
        self.stat = Path("/sys/class/block", Path(source).resolve().name, "stat")
        if not self.stat.exists():
            raise BenchError(f"{folder} is not on a block device; choose another with --dir")

    def usage(self):
        cpu = Path("/proc/stat").read_text().split()[1:8]
        user, nice, system, _idle, _iowait, irq, softirq = map(int, cpu)
        disk = [int(field) for field in self.stat.read_text().split()]
        return Usage(
            seconds=time.monotonic(),
            cpu_seconds=(user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK"),
            busy_seconds=disk[9] / 1000,
            reads=disk[0],
            read_bytes=disk[2] * 512,
            written_bytes=disk[6] * 512,
        )


class Cluster:
    """One MDS and three chunkservers of `binary`. The ExitStack `cleanup` removes them."""

    def __init__(self, binary, options, cleanup, tls=False):
        self.binary, self.options, self.cleanup = binary, options, cleanup
        self.disk = Disk(options.dir)
        home = tempfile.TemporaryDirectory(prefix="ogee-sustained.", dir=options.dir)
        self.home = Path(cleanup.enter_context(home))
        self.command = [binary, "--dir", self.home, "--json"]
        self.data_dirs = [self.home / f"cs-{n + 1}/data" for n in range(REPLICAS)]
        self.seeds = itertools.count(1)
        self.mounts = cleanup.enter_context(contextlib.ExitStack())
        # This must not raise, or it would hide why the cluster did not start.
        cleanup.callback(subprocess.run, [*self.command, "dev", "down"], stdout=subprocess.DEVNULL)
        self.ask("dev up --tls" if tls else "dev up")

    def ask(self, line, *arguments):
        return json.loads(run(*self.command, *line.split(), *arguments))

    def metric(self, daemons, pattern):
        """Sums the metrics that match, over the daemons "cs" or "mds". None if there is none."""
        values = []
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for config in self.home.glob(f"{daemons}-*/*.toml"):
            address = re.search('metrics = "(.*)"', config.read_text())[1]
            with opener.open(f"http://{address}/metrics", timeout=60) as page:
                values += re.findall(rf"^ogee_{pattern} (\S+)$", page.read().decode(), re.M)
        return sum(map(float, values)) if values else None

    def defragmented_mib(self):
        """For each replica, since its chunkserver started."""
        return (self.metric("cs", r"\w*defragmented_pages\w*") or 0) * 4 * KIB / MIB / REPLICAS

    def chunkserver_pids(self):
        return [d["pid"] for d in self.ask("dev status")["daemons"] if d["name"].startswith("cs")]

    def check_health(self):
        """A cluster that has lost a replica does less work, so its figures are not valid."""
        for daemon in self.ask("dev status")["daemons"]:
            if not daemon["alive"]:
                last_line = run("tail", "-n1", daemon["log"]).strip()
                raise BenchError(f"{daemon['name']} has ended: {last_line}")
        for name in "copysets_stopped", "copysets_at_risk", "copysets_degraded", "replicas_stuck":
            if count := self.metric("mds", f"mds_{name}"):
                raise BenchError(f"{count:.0f} {name.replace('_', ' ')}")

    def settle(self, quiet_seconds=0):
        """Waits until the disk stays quiet. Returns the usage at the start of the quiet time."""
        began = quiet_since = last = self.disk.usage()
        while last.seconds - quiet_since.seconds < max(quiet_seconds, self.options.quiet_seconds):
            if last.seconds - began.seconds > GIVE_UP_SECONDS:
                raise BenchError(f"the disk is still busy after {GIVE_UP_SECONDS} s")
            if last.seconds - began.seconds > UNHEALTHY_SECONDS and not self.is_healthy():
                return last
            time.sleep(1)
            run("sync", "--file-system", *self.data_dirs)
            now = self.disk.usage()
            step, last = now - last, now
            moved = step.read_bytes + step.written_bytes
            if moved >= QUIET_BYTES or step.busy_seconds >= QUIET_BUSY_SECONDS:
                quiet_since = now
        return quiet_since

    def is_healthy(self):
        with contextlib.suppress(BenchError):
            self.check_health()
            return True
        return False

    def restart(self):
        self.settle()
        self.check_health()
        self.ask("dev down")
        self.ask("dev up")

    def drop_page_cache(self):
        for path in self.home.glob("cs-*/data/**/*"):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError), open(path) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def move_to_small_disks(self, size):
        """Gives each chunkserver an ext4 of its own, on a loop device. Needs root."""
        self.ask("dev down")
        for data in self.data_dirs:
            image, old = data.with_name("disk.img"), data.rename(data.with_name("old"))
            run("fallocate", "--length", size, image)
            eager = "nodiscard,lazy_itable_init=0,lazy_journal_init=0"
            run("mkfs.ext4", "-q", "-m0", "-b4096", "-E", eager, image)
            device = run("losetup", "--find", "--show", "--direct-io=on", image).strip()
            self.mounts.callback(run, "losetup", "--detach", device)
            data.mkdir()
            run("mount", device, data)
            self.mounts.callback(run, "umount", data)
            run("cp", "-aT", old, data)
        self.ask("dev up")

    def spawn(self, *command):
        """Starts a process that ends with the cluster at the latest."""
        process = Process(command, self.home)
        self.cleanup.callback(process.end)
        return process

    @contextlib.contextmanager
    def daemon(self, line, *arguments):
        """Runs a front end. It prints its first line when it is ready."""
        daemon = self.spawn(*self.command, *line.split(), *arguments, "--io-timeout", "60")
        wait_until(lambda: daemon.output() or daemon.poll() is not None, line)
        daemon.result()
        yield daemon
        daemon.terminate()
        daemon.wait(GIVE_UP_SECONDS)

    @contextlib.contextmanager
    def host(self, volumes):
        """Serves the volumes from one vhost-blk daemon."""
        control = self.home / "control"
        with self.daemon("vhost-blk serve --control", control) as daemon:
            for volume in volumes:
                self.ask(f"vhost-blk attach {volume} --control", control)
            yield daemon

    def load_arguments(self, load, seconds):
        return f"bench {load} --ramp 0 --runtime {seconds} --seed {next(self.seeds)}".split()

    def start_client(self, volumes, load):
        """Starts a load through the SDK of the binary under test."""
        return self.spawn(*self.command, *self.load_arguments(load, self.options.seconds), *volumes)

    def start_guest(self, volume, load, seconds):
        """Starts a load on a volume of `host`. Both sides get the same generator."""
        arguments = self.load_arguments(load, seconds)
        socket = self.home / f"{volume}.sock"
        return self.spawn(self.options.ogee, "--json", *arguments, "--vhost-socket", socket)

    def transfer(self, volume, rw, io_bytes, total_bytes):
        """Reads or writes an exact amount on a volume of `host`, and returns the report."""
        ios, depth = total_bytes // io_bytes, 16 if io_bytes >= MIB else 128
        load = f"--rw {rw} --bs {io_bytes} --iodepth {depth} --number-ios {ios}"
        guest = self.start_guest(volume, load, GIVE_UP_SECONDS)
        guest.wait(2 * GIVE_UP_SECONDS)
        report = guest.result()
        if report["ios"] != ios:
            why = report["first_error"] or "too slow"
            raise BenchError(f"{rw} on {volume} did {report['ios']} of {ios} IOs: {why}")
        return report


class Process(subprocess.Popen):
    """An `ogee --json`. Its output goes to files, so it never waits for a reader."""

    def __init__(self, command, home):
        self.folder = Path(tempfile.mkdtemp(dir=home))
        with open(self.folder / "out", "w") as out, open(self.folder / "err", "w") as err:
            super().__init__(command, stdout=out, stderr=err, cwd=self.folder)

    def output(self):
        return (self.folder / "out").read_text()

    def result(self):
        if not self.output():
            why = (self.folder / "err").read_text().strip()[-500:]
            raise BenchError(f"ogee ended with code {self.returncode}: {why}")
        return json.loads(self.output())

    def end(self):
        self.kill()
        self.wait()
