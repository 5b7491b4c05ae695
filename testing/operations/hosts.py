"""Several hosts on this machine, set up as an operator would, for the scenarios in this folder.

A scenario runs in namespaces of its own for processes, mounts and the network. So it may use fixed
addresses, and nothing outlives it. Each host has its own network namespace on a bridge. Needs root.

testing/process/tests/operations.rs runs the scenarios and checks their logs. To run one by hand,
set OGEE_BIN to an `ogee` with the feature test-hooks.
"""

import contextlib
import functools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
OGEE = os.environ["OGEE_BIN"] = os.path.abspath(os.environ["OGEE_BIN"])
MDS_PORT, DISK_PORT, MDS_METRICS, DISK_METRICS = 7000, 7100, 9000, 9100
BEGAN = time.monotonic()
WATCHDOG_SECONDS = 180  # As in common/test-support/src/wait.rs.
awaited = []  # What the running calls of wait_for() wait for, outermost first.


def scenario(story):
    """Calls story() in new namespaces and a scratch folder. Shows the logs if it fails."""
    if os.getpid() != 1:
        parent = os.environ.get("OGEE_TEST_DIR", "/var/tmp")
        with tempfile.TemporaryDirectory(prefix="ogee-", dir=parent) as folder:
            isolated = "unshare --net --uts --mount-proc --pid --fork --kill-child".split()
            script = [sys.executable, "-B", os.path.abspath(sys.argv[0]), *sys.argv[1:]]
            tied = ["setpriv", "--pdeathsig", "KILL"]
            sys.exit(subprocess.run(tied + isolated + script, cwd=folder).returncode)
    sh("mkdir -p /run/netns; mount -t tmpfs none /run/netns; ip link set lo up")
    sh("ip link add lan address 02:00:00:00:00:fe type bridge")
    sh("ip addr add 10.0.0.254/24 dev lan; ip link set lan up")
    signal.signal(signal.SIGALRM, on_watchdog)
    feed_watchdog()
    try:
        story()
    except BaseException:
        sh("tail -n 12 *.log >&2 || true")
        raise
    finally:
        save_logs("complete")
    say("passed")


def on_watchdog(*_):
    sys.exit(f"no progress for {WATCHDOG_SECONDS} s; waiting for {awaited} in:\n"
             + "".join(traceback.format_stack()))


def feed_watchdog():
    """Every step of a story is progress, but polling is not."""
    if not awaited:
        signal.alarm(WATCHDOG_SECONDS)


def save_logs(name):
    if parent := os.environ.get("OGEE_LOGS"):
        Path(parent, name).mkdir(parents=True)
        for log in Path().glob("*.log"):
            shutil.copy(log, Path(parent, name))


@functools.cache
def begin_faults():
    """Until the first call, no daemon may log a warning or an error."""
    save_logs("before-faults")


def isolate_from_load():
    """Gives the scenario the highest CPU priority, and keeps its files in memory.

    For scenarios that check a diagnosis: a busy CPU or disk would be a second, real fault.
    """
    os.setpriority(os.PRIO_PROCESS, 0, -20)
    # With autogroups, a priority counts only within its session. See sched(7).
    os.setsid()
    if (autogroup := Path("/proc/self/autogroup")).exists():
        autogroup.write_text("-20")
    sh('mount -t tmpfs none "$PWD"')
    os.chdir(os.getcwd())


def sh(line):
    subprocess.run(["bash", "-ec", line], check=True)


def say(text):
    feed_watchdog()
    print(f"{Path(sys.argv[0]).stem} {time.monotonic() - BEGAN:4.0f} s: {text}", flush=True)


def attempt(line):
    """Runs an ogee command that may fail."""
    feed_watchdog()
    return subprocess.run([OGEE, *line.split()], capture_output=True, text=True)


def text(line):
    done = attempt(line)
    assert done.returncode == 0, f"ogee {line}: {done.stderr}"
    return done.stdout


def ogee(line):
    return json.loads(text(f"--json {line}"))


def wait_for(what, poll):
    """Returns the first true result of poll()."""
    feed_watchdog()
    awaited.append(what)
    while not (found := poll()):
        time.sleep(0.5)
    awaited.pop()
    feed_watchdog()
    return found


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


def spawn(name, command, **options):
    with open(f"{name}.log", "a") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, **options)


class Daemon:
    """An MDS node or a chunkserver."""

    def __init__(self, host, kind, settings):
        self.host, self.kind, self.name = host, kind, f"{host.name}-{kind}"
        self.data = Path.cwd() / self.name
        self.data.mkdir()
        self.faults = Path.cwd() / f"{self.name}.faults"  # server/disk/src/fault_file.rs
        Path(f"{self.name}.toml").write_text(f'data_dir = "{self.data}"\n{settings}')

    def start(self, *options):
        command = [OGEE, self.kind, "--config", f"{self.name}.toml", *options]
        environment = os.environ | {"OGEE_DISK_FAULTS": str(self.faults)}
        inside = ["nsenter", f"--net=/run/netns/{self.host.name}"]
        self.process = spawn(self.name, inside + command, env=environment)

    def stop(self, how=signal.SIGTERM):
        begin_faults()
        self.process.send_signal(how)
        self.process.wait()


class Host:
    """Host `number` is 10.0.0.number. It has one disk: a tmpfs of `size`, or else a folder."""

    def __init__(self, number, mds_nodes, size=None, reserve=None):
        self.name, self.ip = f"node{number}", f"10.0.0.{number}"
        sh(f"""ip netns add {self.name}
            ip link add {self.name} type veth peer name eth0 netns {self.name}
            ip link set {self.name} master lan up; ip -n {self.name} link set lo up
            ip -n {self.name} addr add {self.ip}/24 dev eth0; ip -n {self.name} link set eth0 up""")
        nodes = [f"10.0.0.{n + 1}:{MDS_PORT}" for n in range(mds_nodes)]
        os.environ["OGEE_MDS"] = ",".join(nodes)
        self.disk = Daemon(self, "chunkserver", f"""listen = "{self.ip}:{DISK_PORT}"
            metrics = "{self.ip}:{DISK_METRICS}"
            mds = {json.dumps(nodes)}
            zone = "{self.name}"
            host = "{self.name}"\n""" + (f"reserve_bytes = {reserve}\n" if reserve else ""))
        if size:
            sh(f"mount -t tmpfs -o size={size} none {self.disk.data}")
        self.daemons = [self.disk]
        if number <= mds_nodes:
            peers = ", ".join(f'{{ id = {n + 1}, addr = "{a}" }}' for n, a in enumerate(nodes))
            self.mds = Daemon(self, "mds", f"""node = {number}
                cluster = "test"
                listen = "{self.ip}:{MDS_PORT}"
                metrics = "{self.ip}:{MDS_METRICS}"
                bootstrap = true
                peers = [{peers}]\n""")
            self.daemons.insert(0, self.mds)

    def start(self):
        for daemon in self.daemons:
            daemon.start()
        return self

    def stop(self):
        for daemon in reversed(self.daemons):
            daemon.stop()

    def fill(self, percent):
        """Fills its tmpfs with a foreign file, up to this percentage. The chunkserver reports up
        to 20 MiB more as free: the spare blocks in its block files."""
        begin_faults()
        disk = shutil.disk_usage(self.disk.data)
        size = int(disk.total * percent / 100) - disk.used
        if size > 0:
            with open(self.disk.data / f"foreign{percent}", "ab") as file:
                os.posix_fallocate(file.fileno(), file.tell(), size)

    def listed(self):
        """Its line of `ogee cluster chunkservers`, as soon as it is up."""
        def poll():
            disks = json.loads(attempt("--json cluster chunkservers").stdout or "[]")
            return [c for c in disks if c["host"] == self.name and c["state"] == "up"]
        return wait_for(f"the disk of {self.name}", poll)[-1]


def cluster(hosts=3, mds_nodes=1, size=None, copysets=16, reserve=None):
    """Starts hosts, and makes the pool `default` of their disks."""
    started = [Host(n + 1, mds_nodes, size, reserve).start() for n in range(hosts)]
    for host in started:
        host.listed()
    ogee(f"pool create default --copysets {copysets}")
    return started


class Guest:
    """fio writes to a volume through `ogee nbd serve` at a steady rate, and verifies it."""

    def __init__(self, volume, *options):
        self.volume, self.name = volume, volume.replace("/", "-")
        socket = Path.cwd() / f"{self.name}.sock"
        self.uri = f"nbd+unix:///{volume}?socket={socket}"
        command = [OGEE, "nbd", "serve", volume, "--socket", socket, *options]
        self.server = spawn(self.name, command)
        wait_for("the attach", lambda: ogee(f"volume info {volume}")["attached"] and socket.exists())

    def start(self, iops=100):
        self.job = f"""fio --name=guest --ioengine=nbd --uri={self.uri} --thread --rw=randwrite
            --bs=4k --randseed={random.getrandbits(31)} --verify=crc32c --verify_fatal=1
            --verify_state_save=0 --output-format=json --output={self.name}.json""".split()
        load = f"--rate_iops={iops} --time_based --runtime=1h --verify_backlog=16"
        self.fio = spawn("fio", self.job + load.split())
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
        again = spawn("fio", self.job + ["--verify_only", f"--number_ios={writes}", "--iodepth=8"])
        assert again.wait() == 0, "a write was lost"


@contextlib.contextmanager
def starved(process):
    """Lets a process run only a fifth of the time, as on an overloaded host."""
    over = threading.Event()

    def starve():
        while not over.wait(0.03):
            process.send_signal(signal.SIGSTOP)
            time.sleep(0.12)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=starve)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
