"""The clusters of network.py: where their processes run, and which links are thin."""

import contextlib
import json
import os
import shutil
from pathlib import Path
from typing import NamedTuple

from costs import memory_disk
from harness import Failure
from harness.cli import attempt, command, text
from harness.cluster import DISK_PORT, Host, Server, dev_up, listed
from harness.commands import run
from harness.daemons import Daemon
from harness.namespaces import add_host, make_lan, on_host
from harness.waiting import eventually, wait_for
from testbed import CLIENT, STORAGE_HOSTS

S3_HOST = 5
HOSTS = [*STORAGE_HOSTS, CLIENT, S3_HOST]


class Layout(NamedTuple):
    # The host of the clients. None: they and all servers share one loopback device.
    client: int | None
    # Whether guests go through the host daemon, and not straight through the SDK.
    has_daemon: bool = False
    # The number of chunkservers of each host, on disks in memory. 0: one, on the real disk.
    memory_disks: int = 0


APART = Layout(CLIENT)
THREE_HOSTS = Layout(1, has_daemon=True)
ONE_HOST = Layout(None)
FAST = Layout(CLIENT, has_daemon=True, memory_disks=1)
DIVIDED = FAST._replace(memory_disks=2)


def make_network():
    make_lan()
    for host in HOSTS:
        add_host(host)
        run(f"ip link set node{host} master lan")


@contextlib.contextmanager
def shaped(hosts, mbit, queue_ms):
    """Limits the links of some hosts, in both directions."""
    ends = [end for n in hosts for end in (("tc", f"node{n}"), (f"tc -n node{n}", "eth0"))]
    for tc, device in ends:
        run(f"{tc} qdisc add dev {device} root tbf rate {mbit}mbit burst 96k latency {queue_ms}ms")
    yield
    for tc, device in ends:
        run(f"{tc} qdisc del dev {device} root")


def link_bytes(hosts, directions=("rx", "tx")):
    """What the bridge has got from these hosts (rx) and sent to them (tx)."""
    links = {link["ifname"]: link["stats64"] for link in json.loads(run("ip -j -s link"))}
    return sum(links[f"node{host}"][way]["bytes"] for host in hosts for way in directions)


class Cluster:
    """Three replicas with TLS, run by the current binary. The ExitStack `cleanup` removes it."""

    def __init__(self, layout, options, cleanup):
        self.layout, self.options, self.cleanup = layout, options, cleanup
        self.home = Path("cluster").absolute()
        self.home.mkdir()
        cleanup.callback(shutil.rmtree, self.home)
        self.volumes, self.servers, self.disks = set(), [], []
        if layout.client is None:
            dev_up(self.home / "dev")
            cleanup.callback(os.environ.pop, "OGEE_DIR")
            cleanup.callback(text, "dev down")
        else:
            hosts = [Host(number, 1, folder=self.home) for number in STORAGE_HOSTS]
            for host in hosts:
                self.add_disks(host)
            self.servers = [cleanup.enter_context(s.start()) for h in hosts for s in h.servers]
            listed(hosts)
            wait_for("all disks", lambda: len(json.loads(text("--json disk ls"))) == len(self.disks))
            text("pool create default")
        if layout.has_daemon:
            self.daemon = self.start("host", f"daemon host --control {self.home}/control")
        eventually(self.check_balance)

    def add_disks(self, host):
        disks = [host.disk]
        for number in range(1, self.layout.memory_disks):
            disks.append(Server(host, "chunkserver", f"""listen = "{host.ip}:{DISK_PORT + number}"
                zone = "{host.name}"
                host = "{host.name}"
                mds = {json.dumps(os.environ["OGEE_MDS"].split(","))}""", suffix=f"-{number}"))
        host.servers += disks[1:]
        self.disks += disks
        for disk in disks if self.layout.memory_disks else []:
            self.cleanup.enter_context(memory_disk(disk.data, 4 * self.options.size_mib + 512))

    def restart_disks(self):
        """Restarts all chunkservers, which empties their caches of index rows."""
        for disk in self.disks:
            disk.stop()
        for disk in self.disks:
            self.cleanup.enter_context(disk.start())
        eventually(self.check_balance)

    def check_balance(self):
        text("status --exit-code")
        leaders = [disk["leaders"] for disk in json.loads(text("--json disk ls"))]
        if max(leaders) - min(leaders) > 1:
            raise Failure(f"the chunkservers lead {leaders} copysets")

    def client(self, line):
        """The words of an `ogee` command on the clients' host."""
        return [*(on_host(self.layout.client) if self.layout.client else []), *command(line)]

    def start(self, name, line):
        return self.cleanup.enter_context(Daemon(name, self.client(line)))

    def volume(self, name, mib, is_full=True):
        """Returns the arguments of `ogee volume bench` for a volume. The first call creates it."""
        socket = self.home / f"{name}.sock"
        if name not in self.volumes:
            self.volumes.add(name)
            text(f"volume create {name} --size {mib}M")
            if is_full:
                fill = f"--rw write --bs 1M --iodepth 4 --number-ios {mib} --runtime 1d"
                text(f"volume bench {name} {fill}")
            if self.layout.has_daemon:
                attach = f"attach {name} --control {self.home}/control --socket {socket}"
                eventually(lambda: text(f"volume {attach}"))
        if self.layout.has_daemon:
            return f"--vhost-socket {socket}"
        # `ogee volume bench` finds the processes of a dev cluster by itself.
        return name + "".join(f" --pids {server.name}={server.pid}" for server in self.servers)

    def import_noise(self, name, mib):
        """Makes a volume that a backup can neither compress nor deduplicate."""
        image = self.home / "noise"
        image.write_bytes(os.urandom(mib << 20))
        text(f"image import {image} {name} --format raw")
        image.unlink()
