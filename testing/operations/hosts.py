"""Several hosts on this machine, set up as an operator would, for the scenarios in this folder.

A scenario runs in namespaces of its own for processes, mounts and the network. So it may use fixed
addresses, and nothing outlives it. Each host has its own network namespace on a bridge. Needs root.
"""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
OGEE = os.environ.get("OGEE_BIN", str(Path.home() / ".cache/ogee-target/release/ogee"))
MDS_PORT, DISK_PORT, MDS_METRICS, DISK_METRICS = 7000, 7100, 9000, 9100
BEGAN = time.monotonic()


def scenario(story):
    """Calls story() in new namespaces and a scratch folder. Shows the logs if it fails."""
    if os.getpid() != 1:
        with tempfile.TemporaryDirectory(prefix="ogee-", dir="/var/tmp") as folder:
            isolated = "unshare --net --mount-proc --pid --fork --kill-child".split()
            script = [sys.executable, "-B", os.path.abspath(sys.argv[0]), *sys.argv[1:]]
            tied = ["setpriv", "--pdeathsig", "KILL"]
            sys.exit(subprocess.run(tied + isolated + script, cwd=folder).returncode)
    sh("mkdir -p /run/netns; mount -t tmpfs none /run/netns; ip link set lo up")
    sh("ip link add lan address 02:00:00:00:00:fe type bridge")
    sh("ip addr add 10.0.0.254/24 dev lan; ip link set lan up")
    try:
        story()
    except BaseException:
        sh("tail -n 12 *.log >&2 || true")
        raise
    say("passed")


def sh(line):
    subprocess.run(["bash", "-ec", line], check=True)


def say(text):
    print(f"{Path(sys.argv[0]).stem} {time.monotonic() - BEGAN:4.0f} s: {text}", flush=True)


def attempt(line):
    """Runs an ogee command that may fail."""
    return subprocess.run([OGEE, *line.split()], capture_output=True, text=True)


def text(line):
    done = attempt(line)
    assert done.returncode == 0, f"ogee {line}: {done.stderr}"
    return done.stdout


def ogee(line):
    return json.loads(text(f"--json {line}"))


def wait_for(what, look, seconds=180):
    """Returns the first true result of look()."""
    deadline = time.monotonic() + seconds
    while not (found := look()):
        assert time.monotonic() < deadline, f"{what}: not within {seconds} s"
        time.sleep(0.5)
    return found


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

    def start(self, program=OGEE, *options):
        command = [program, self.kind, "--config", f"{self.name}.toml", *options]
        environment = os.environ | {"OGEE_DISK_FAULTS": str(self.faults)}
        inside = ["nsenter", f"--net=/run/netns/{self.host.name}"]
        self.process = spawn(self.name, inside + command, env=environment)

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        self.process.wait(60)


class Host:
    """Host `number` is 10.0.0.number. It has one disk: a tmpfs of `size`, or else a folder."""

    def __init__(self, number, mds_nodes, size=None):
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
            host = "{self.name}"\n""")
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

    def start(self, program=OGEE):
        for daemon in self.daemons:
            daemon.start(program)
        return self

    def stop(self):
        for daemon in reversed(self.daemons):
            daemon.stop()

    def listed(self):
        """Its line of `ogee cluster chunkservers`, as soon as it is up."""
        def look():
            disks = json.loads(attempt("--json cluster chunkservers").stdout or "[]")
            return [c for c in disks if c["host"] == self.name and c["state"] == "up"]
        return wait_for(f"the disk of {self.name}", look)[-1]


def cluster(hosts=3, mds_nodes=1, size=None, program=OGEE, copysets=16):
    """Starts hosts, and makes the pool `default` of their disks."""
    started = [Host(n + 1, mds_nodes, size).start(program) for n in range(hosts)]
    for host in started:
        host.listed()
    ogee(f"pool create default --copysets {copysets}")
    return started


class Guest:
    """fio writes to a volume through `ogee nbd serve` at a steady rate, and verifies it."""

    def __init__(self, volume, *options, program=OGEE):
        self.volume, self.name = volume, volume.replace("/", "-")
        socket = Path.cwd() / f"{self.name}.sock"
        self.uri = f"nbd+unix:///{volume}?socket={socket}"
        command = [program, "nbd", "serve", volume, "--socket", socket, *options]
        self.server = spawn(self.name, command)
        wait_for("the attach", lambda: ogee(f"volume info {volume}")["attached"] and socket.exists())

    def start(self, iops=100):
        self.job = f"""fio --name=guest --ioengine=nbd --uri={self.uri} --thread --rw=randwrite
            --bs=4k --randseed={random.getrandbits(31)} --verify=crc32c --verify_fatal=1
            --verify_state_save=0 --output-format=json --output={self.name}.json""".split()
        pace = f"--rate_iops={iops} --time_based --runtime=1h --verify_backlog=16"
        self.fio = spawn("fio", self.job + pace.split())
        return self

    def stop(self):
        """Checks that no IO failed. Returns the number of writes, their p99 and maximum in ms."""
        assert self.fio.poll() is None, "fio ended early"
        self.fio.send_signal(signal.SIGINT)
        self.fio.wait(60)
        report = Path(f"{self.name}.json").read_text()
        job = json.loads(report[report.index("{"):])["jobs"][0]
        assert job["error"] == 0 and job["read"]["total_ios"] > 0, job
        times = job["write"]["clat_ns"]
        return times["N"], times["percentile"]["99.000000"] / 1e6, times["max"] / 1e6

    def reread(self, writes):
        """Verifies the writes of the last run once more. They must not have filled the volume."""
        again = spawn("fio", self.job + ["--verify_only", f"--number_ios={writes}", "--iodepth=8"])
        assert again.wait(300) == 0, "a write was lost"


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
