"""Where the benchmark runs: a Debian 13 chroot, and four hosts around a router.

bench.py gives itself namespaces for mounts, processes and the network. So nothing that is made here
touches the real network or outlives the run, except the chroot's files.
"""

import contextlib
import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
CACHE = Path.home() / ".cache/ogee-bench"
CHROOT = CACHE / "trixie"
LOGS = CACHE / "logs"
# CACHE/work, under the same name inside and outside the chroot.
WORK = Path("/run/bench")
PACKAGES = "ceph-mon,ceph-mgr,ceph-osd,qemu-utils,qemu-system-common,qemu-block-extra"
TOOLS = "iproute2,iputils-ping"
IN_CHROOT = ["chroot", CHROOT, "env", "-i", "PATH=/usr/sbin:/usr/bin"]
SUBNET = "10.50.0"
STORAGE_HOSTS = [1, 2, 3]
CLIENT = 4
ONE_WAY_SECONDS = 0.0005


class BenchError(Exception):
    """The run cannot go on."""


def run(*command, timeout=600):
    words = [str(word) for word in command]
    done = subprocess.run(
        words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=timeout)
    if done.returncode != 0:
        raise BenchError(f"{' '.join(words)}: {(done.stdout + done.stderr).strip()[-1500:]}")
    return done.stdout


def eventually(attempt):
    """Repeats a step that fails until some daemon is ready."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with contextlib.suppress(BenchError):
            return attempt()
        time.sleep(0.3)
    return attempt()


@contextlib.contextmanager
def daemon(name, *command):
    with open(LOGS / f"{name}.log", "a") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield
        if process.poll() is not None:
            raise BenchError(f"{name} ended with code {process.returncode}")
    finally:
        process.terminate()
        process.wait(120)


def make_chroot():
    if CHROOT.exists():
        return
    print(f"bench: installing Ceph into {CHROOT}", flush=True)
    new = CHROOT.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    # The chroot uses this host's mirror, so it follows this host's rule for old package lists.
    rules = run("apt-config", "dump", "Acquire::Check-Valid-Until").splitlines()
    run("unshare", "--mount", "mmdebstrap", "--mode=root", "--variant=apt",
        f"--include={PACKAGES},{TOOLS}", *(f"--aptopt={rule}" for rule in rules), "trixie", new,
        os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian"), timeout=3600)
    new.rename(CHROOT)


def on(host):
    return ["nsenter", f"--net=/run/netns/host{host}"]


def ip(line):
    run("ip", *line.split())


def set_up():
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    WORK.mkdir()
    run("mount", "--bind", CACHE / "work", WORK)
    os.chdir(WORK)
    settings = {"ip_forward": "1", "conf/all/rp_filter": "0", "conf/default/rp_filter": "0"}
    for name, value in settings.items():
        Path("/proc/sys/net/ipv4", name).write_text(value)
    ip("link set lo up")
    ip(f"address add {SUBNET}.254/32 dev lo")
    for host in [*STORAGE_HOSTS, CLIENT]:
        ip(f"netns add host{host}")
        ip(f"link add to{host} up type veth peer name eth0 netns host{host}")
        ip(f"route add {SUBNET}.{host} dev to{host}")
        # Table 100 is empty, except while `delayed` sends everything to the relay.
        ip(f"rule add iif to{host} lookup 100")
        ip(f"-n host{host} link set lo up")
        ip(f"-n host{host} link set eth0 up")
        ip(f"-n host{host} address add {SUBNET}.{host}/32 dev eth0")
        ip(f"-n host{host} route add default via {SUBNET}.254 dev eth0 onlink")
    for folder in "dev", "proc", "sys", "run":
        run("mount", "--rbind", f"/{folder}", CHROOT / folder)


@contextlib.contextmanager
def delayed():
    """Adds 1 ms to the round trip between any two hosts. Connections stay open."""
    with daemon("relay", sys.executable, HERE / "relay.py", "delay", str(ONE_WAY_SECONDS)):
        eventually(lambda: ip("link set delay up txqueuelen 10000"))
        ip("route add default dev delay table 100")
        yield


def round_trip_ms():
    said = run(*on(CLIENT), *IN_CHROOT, "ping", "-nc21", "-i0.005", f"{SUBNET}.1")
    return statistics.median(map(float, re.findall(r"time=([\d.]+)", said)))
