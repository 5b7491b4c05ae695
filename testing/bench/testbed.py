"""Where the benchmark runs: a Debian 13 chroot, and four hosts around a router.

bench.py gives itself namespaces for mounts, processes and the network. So nothing that is made here
touches the real network or outlives the run, except the chroot's files.
"""

import contextlib
import os
import re
import statistics
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Failure
from harness.commands import run
from harness.daemons import Daemon
from harness.namespaces import OWN_IP, SUBNET, add_host, on_host
from harness.waiting import eventually

HERE = Path(__file__).resolve().parent
CACHE = Path.home() / ".cache/ogee-bench"
CHROOT = CACHE / "trixie"
LOGS = CACHE / "logs"
# CACHE/work, under the same name inside and outside the chroot.
WORK = Path("/run/bench")
PACKAGES = ["ceph-mon", "ceph-mgr", "ceph-osd", "qemu-utils", "qemu-system-common",
            "qemu-block-extra", "iproute2", "iputils-ping"]
IN_CHROOT = ["chroot", CHROOT, "env", "-i", "PATH=/usr/sbin:/usr/bin"]
STORAGE_HOSTS = [1, 2, 3]
CLIENT = 4
ONE_WAY_SECONDS = 0.0005


@contextlib.contextmanager
def running(daemon):
    """The daemon must last as long as the `with` block, and ends with it."""
    try:
        yield
        daemon.check_running()
    finally:
        daemon.terminate()
        daemon.wait(120)


def set_up():
    run(["mount", "-t", "tmpfs", "tmpfs", "/run"])
    WORK.mkdir()
    run(["mount", "--bind", CACHE / "work", WORK])
    os.chdir(WORK)
    settings = {"ip_forward": "1", "conf/all/rp_filter": "0", "conf/default/rp_filter": "0"}
    for name, value in settings.items():
        Path("/proc/sys/net/ipv4", name).write_text(value)
    run(f"ip link set lo up; ip address add {OWN_IP}/32 dev lo")
    for host in [*STORAGE_HOSTS, CLIENT]:
        add_host(host, prefix_bits=32)
        # Table 100 is empty, except while `delayed` sends everything to the relay.
        run(f"""ip route add {SUBNET}.{host} dev node{host}; ip rule add iif node{host} lookup 100
            ip -n node{host} route add default via {OWN_IP} dev eth0 onlink""")
    for folder in "dev", "proc", "sys", "run":
        run(["mount", "--rbind", f"/{folder}", CHROOT / folder])


@contextlib.contextmanager
def delayed():
    """Adds 1 ms to the round trip between any two hosts. Connections stay open."""
    relay = [sys.executable, HERE / "relay.py", "delay", ONE_WAY_SECONDS]
    with running(Daemon(LOGS / "relay", relay)):
        eventually(lambda: run("ip link set delay up txqueuelen 10000"))
        run("ip route add default dev delay table 100")
        yield


def round_trip_ms():
    said = run([*on_host(CLIENT), *IN_CHROOT, "ping", "-nc21", "-i0.005", f"{SUBNET}.1"])
    return statistics.median(map(float, re.findall(r"time=([\d.]+)", said)))


def disk_read_bytes():
    """What the processes of this run have read from the disk. /proc shows no others."""
    return sum(int(re.search(r"read_bytes: (\d+)", path.read_text())[1])
               for path in Path("/proc").glob("[0-9]*/io"))


@contextlib.contextmanager
def uncached(folder):
    """Keeps the block files of all chunkservers below a folder out of the page cache."""
    done = threading.Event()
    paths = list(folder.glob("**/blocks/*"))

    def drop():
        for path in paths:
            with open(path) as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def keep_dropping():
        while not done.wait(0.1):
            drop()

    if not paths:
        raise Failure("found no block files to drop from the cache")
    run(["sync", *paths])
    drop()
    with ThreadPoolExecutor() as pool:
        dropping = pool.submit(keep_dropping)
        try:
            yield
        finally:
            done.set()
        dropping.result()
