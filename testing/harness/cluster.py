"""Clusters of plain processes: `ogee dev up`, or hosts with configuration files.

Both set the environment, so that later commands of this process find the cluster.
"""

import json
import os
import signal
from pathlib import Path

from . import TIMEOUT_SECONDS
from .cli import attempt, binary, command, ogee, text
from .commands import run
from .daemons import Daemon, begin_faults
from .namespaces import SUBNET, on_host
from .waiting import feed_watchdog, wait_for

MDS_PORT, DISK_PORT, MDS_METRICS, DISK_METRICS = 7000, 7100, 9000, 9100


def dev_up(folder, *options):
    """Starts a cluster with TLS on loopback. The user's own OGEE_* variables do not reach it."""
    for name in list(os.environ):
        if name.startswith("OGEE_") and name != "OGEE_BIN":
            del os.environ[name]
    text(["dev", "up", "--tls", "--dir", folder, "--timeout", TIMEOUT_SECONDS, *options])
    os.environ["OGEE_DIR"] = os.path.abspath(folder)


def second_site(folder):
    """Starts a dev cluster of one disk. Returns a function like `ogee` for it."""
    def there(line):
        feed_watchdog()
        clean = ["env", "-u", "OGEE_MDS", "-u", "OGEE_TLS_DIR", f"OGEE_DIR={folder}"]
        return json.loads(run([*clean, *command(f"--json {line}")]))

    there(f"dev up --tls --chunkservers 1 --mds-nodes 1 --timeout {TIMEOUT_SECONDS}")
    return there


def mds():
    """The addresses of the MDS nodes, with commas between them."""
    return os.environ.get("OGEE_MDS") or ",".join(ogee("dev status")["mds"])


def certify(folder, member, name):
    """Returns the folder `name` with a member's certificate. Makes what is missing."""
    if not (folder / "ca").exists():
        text(["access", "tls", "authority", folder / "ca"])
    if not (folder / name).exists():
        text(["access", "tls", "member", member, "--authority", folder / "ca", "--out", folder / name])
    return str(folder / name)


class Server:
    """An MDS node or a chunkserver. `process` is the Daemon of its last start."""

    def __init__(self, host, kind, settings, suffix=""):
        self.host, self.kind, self.name = host, kind, f"{host.name}-{kind}{suffix}"
        self.env, self.process = {}, None
        self.data = host.folder / self.name
        self.data.mkdir()
        self.config = host.folder / f"{self.name}.toml"
        self.config.write_text(f'data_dir = "{self.data}"\n{settings}\n')
        self.configure(f'tls.dir = "{host.tls}"')

    def configure(self, line):
        with self.config.open("a") as config:
            print(line, file=config)

    def start(self, *options):
        command = [*self.host.in_network, binary(), "daemon", self.kind, "--config", self.config, *options]
        self.process = Daemon(self.host.logs / self.name, command, env=self.env)
        return self.process

    def stop(self, how=signal.SIGTERM):
        begin_faults()
        self.process.send_signal(how)
        self.process.wait()


class Host:
    """The servers in the namespace of `add_host(number)`.

    Each host has a chunkserver, `disk`. The first `mds_nodes` hosts also have an MDS node, `mds`.
    They use TLS, with the authority in `folder`. This process becomes their admin.
    """

    def __init__(self, number, mds_nodes, folder=Path(), logs=Path()):
        self.name, self.ip, self.in_network = f"node{number}", f"{SUBNET}.{number}", on_host(number)
        self.folder, self.logs = folder.absolute(), logs
        nodes = [f"{SUBNET}.{n + 1}:{MDS_PORT}" for n in range(mds_nodes)]
        os.environ["OGEE_MDS"] = ",".join(nodes)
        os.environ["OGEE_TLS_DIR"] = certify(self.folder, "admin:ann", "client")
        self.tls = certify(self.folder, f"storage:{self.name}", f"{self.name}-tls")
        self.disk = Server(self, "chunkserver", f"""listen = "{self.ip}:{DISK_PORT}"
            metrics = "{self.ip}:{DISK_METRICS}"
            zone = "{self.name}"
            host = "{self.name}"
            mds = {json.dumps(nodes)}""")
        self.servers = [self.disk]
        if number <= mds_nodes:
            peers = ", ".join(f'{{ id = {n + 1}, addr = "{a}" }}' for n, a in enumerate(nodes))
            self.mds = Server(self, "mds", f"""node = {number}
                cluster = "test"
                listen = "{self.ip}:{MDS_PORT}"
                metrics = "{self.ip}:{MDS_METRICS}"
                bootstrap = true
                peers = [{peers}]""")
            self.servers.insert(0, self.mds)

    def start(self):
        for server in self.servers:
            server.start()
        return self

    def stop(self):
        for server in reversed(self.servers):
            server.stop()

    def listed(self):
        """Its line of `ogee disk ls`, as soon as it is up."""
        return listed([self])[0]


def listed(hosts):
    """Each host's line of `ogee disk ls`, as soon as all of them are up."""
    names = [host.name for host in hosts]

    def poll():
        disks = json.loads(attempt("--json disk ls").stdout or "[]")
        up = {disk["host"]: disk for disk in disks if disk["state"] == "up"}
        return up.keys() >= set(names) and [up[name] for name in names]

    return wait_for(f"the disks of {names}", poll)
