"""The hosts of the soak test, set up from the package as the guide says, and their command lines.

The caller runs in namespaces of its own, in an empty folder. `share` is /share on all hosts.
"""

import contextlib
import itertools
import json
import math
import re
import signal
import threading
import time
from pathlib import Path

from harness import MIB, TIMEOUT_SECONDS, Failure
from harness.cluster import DISK_PORT
from harness.commands import run
from harness.containers import Container
from harness.debian import overlay
from harness.waiting import wait_for
from libvirt import hosts, images
from soak.drives import Disk

NUMBERS = {**hosts.NUMBERS, "node2": 2, "node3": 3, "west": 31}
# The file system of each pool's disk on each host. A pool has a replica on each of its disks.
POOLS = {"default": {"node1": "ext4", "node2": "xfs", "node3": "ext4"},
         "pair": {"node2": "ext4", "node3": "xfs"}}
TENANTS = ["acme", "bolt"]
DISK_MIB = 2048
# With the default, a disk of this size would refuse restores and moves from 80 % on.
RESERVE_BYTES = 16 * MIB
LAN_RATE, WAN_RATE = "500mbit", "50mbit"
REPO_CONFIG = "--repo-config /etc/ogee/snapclone.toml"
# Exit codes: docs/guide/scripts.md.
NOT_FOUND, CONFLICT, UNAVAILABLE, DENIED = 3, 4, 5, 10
# Why `mirror promote` refuses with code 4 while the other site is away.
SILENT_PEER = "may lack writes, and"


def install(package):
    """Returns the layers of a host's system."""
    layer = Path("installed").absolute()
    root = overlay(layer, images.host_system())
    run(f"""cp {package} share/ogee.deb; cp {package} {root}/ogee.deb; cd {root}
        mount -t proc proc proc; TMPDIR=/tmp chroot . dpkg -i ogee.deb; umount proc
        chroot . systemctl enable systemd-networkd
        chroot . systemctl mask getty.target ldconfig systemd-hwdb-update \
            apt-daily.timer apt-daily-upgrade.timer
        chroot . systemctl disable libvirtd libvirt-guests ssh
        rm ogee.deb usr/bin/qemu-system-i386""")
    files = hosts.FILES | {
        "etc/ogee/host.conf": [f"OGEE_HOST_OPTIONS={REPO_CONFIG}"],
        "etc/ogee/snapclone.toml": ["[[repository]]", 'name = "main"',
                                    'url = "file:///share/backup"']}
    for name, lines in files.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text("\n".join(lines) + "\n")
    run(f"umount {root}")
    return [layer, images.host_system()]


class Host(hosts.Host):
    """What is mounted in `srv` appears in its /srv, also while it runs."""

    def __init__(self, name, layers):
        self.srv = srv = Path(f"{name}.srv").absolute()
        run(f"mkdir {srv}; mount --bind --make-shared {srv} {srv}")
        options = ["--capability=all", "--resolv-conf=off", f"--bind={srv}:/srv",
                   f"--bind={Path.cwd()}/share:/share"]
        if not name.startswith("node"):
            options.append(f"--bind={Path.cwd()}/keys:/etc/ogee/keys")
        cgroup = f"ogee-soak-{Path.cwd().stat().st_ino}"
        Container.__init__(self, NUMBERS[name], layers, [], name, cgroup, options)
        self.attempt("systemctl is-system-running --wait")

    def boot(self):
        super().boot()
        rate = WAN_RATE if self.name == "west" else LAN_RATE
        limit = f"root tbf rate {rate} burst 256k latency 50ms"
        run(f"tc qdisc add dev vb-{self.name} {limit}")
        self.run(f"tc qdisc add dev host0 {limit}")

    def pid_of(self, unit):
        return int(self.run(f"systemctl show --value -p MainPID {unit}"))


class Shell:
    """Somebody who types `ogee` on a host. A call returns the command's JSON.

    A command must succeed, with one exception. During a fault it may end with exit code 5, which
    leaves open whether it has acted. It is then repeated, as the guide tells scripts to do.
    """

    def __init__(self, fleet, host, options=""):
        self.fleet, self.host, self.options = fleet, host, options

    def attempt(self, line):
        return self.host.attempt(f"ogee --json {self.options} {line}")

    def __call__(self, line, if_repeated=(), may_end=(), find_result=lambda: None):
        """Returns None for an exit code in `may_end`, and for a repetition's in `if_repeated`.

        If a repetition would act twice, `find_result` must look for what the last attempt has made.
        """
        began = time.monotonic()
        while True:
            done = self.attempt(line)
            if done.returncode == 0:
                return json.loads(done.stdout)
            if done.returncode in may_end:
                return None
            seconds = time.monotonic() - began
            is_unanswered = done.returncode == UNAVAILABLE or SILENT_PEER in done.stderr
            failure = (f"{self.host.name}# ogee {self.options} {line}\n"
                       f"exit code {done.returncode} after {seconds:.0f} s: {done.stderr}")
            if seconds > TIMEOUT_SECONDS:
                raise Failure(failure)
            if not (is_unanswered and self.fleet.was_disturbed_since(began)):
                self.fleet.command_failed(failure)
            self.fleet.repeated_commands += 1
            may_end = {*may_end, *if_repeated}
            time.sleep(1)
            if result := find_result():
                return result

    def task(self, line, kind, about=""):
        """Has snapclone run a command, and returns its result. `about` is one of its arguments."""
        began_ms = 1000 * time.time()

        def find_task():
            return next((it for it in self("task ls") if it["kind"] == kind
                         and it["created_unix_ms"] >= began_ms and not it["arguments"].get("policy")
                         and about in ["", *it["arguments"].values()]), None)

        task = self(f"{line} --repo main --background", find_result=find_task)["task"]
        return self(f"task watch {task}")["result"]


class Fleet:
    """Two sites. `admin` and `west` are the shells of their admins. `disks` are those of east."""

    def __init__(self, slowness, command_failed):
        self.command_failed = command_failed
        self.slowness, self.hosts, self.disks, self.vms = slowness, [], [], []
        self.disk_numbers, self.repeated_commands = itertools.count(1), 0
        self.calm_since, self.dead_units = 0, set()
        # Held to restart a daemon that is sampled.
        self.changing, self.upgrades = threading.Lock(), 0

    def start(self, package):
        hosts.prepare_machine()
        run("mkdir share keys")
        layers = install(package)
        for name in sorted(NUMBERS, key=NUMBERS.get):
            self.hosts.append(Host(name, layers))
        *self.nodes, self.hv1, self.hv2, west = self.hosts
        self.hypervisors = [self.hv1, self.hv2]
        self.hv1.run("""install -d -o ogee-service -g ogee-host -m 2750 /share/backup
            ssh-keygen -q -t ed25519 -N '' -f /share/ssh""")
        self.set_up_east()
        self.set_up_west(west)

    def set_up_east(self):
        first, token = self.nodes[0], ""
        self.admin = Shell(self, first)
        for node in self.nodes:
            disk = self.new_disk(node, "default")
            token = f"--token {self.add_disk(disk, f'{node.ip} {token}')['token']}"
            node.run("ogee setup --start")
            if node.name in POOLS["pair"]:
                self.add_disk(self.new_disk(node, "pair"))
        first.wait_until("ogee admin mds ls | grep '1 more may fail'")
        for pool, disks in POOLS.items():
            self.admin(f"pool create {pool} --replicas {len(disks)} --copysets 8")
        self.admin("cluster metrics on")
        for host in self.hypervisors:
            token = self.admin(f"access invite host {host.name} --all-volumes")["token"]
            host.run(f"ogee access join {token}; ogee setup --nvme-gateway {host.ip} --start")
        self.admin = self.member("admin", "ann")
        self.admin.task("backup init", "init")
        self.admin("key create fleet")
        for tenant in TENANTS:
            self.admin(f"tenant create {tenant} --size 10G")
            self.admin(f"key create {tenant}")

    def set_up_west(self, host):
        self.west = west = Shell(self, host)
        self.west_disk = Disk(host, "disk0", "default", "ext4", DISK_MIB)
        self.west_disk.port = DISK_PORT
        west(f"setup {host.ip} --disk /srv/disk0 --start")
        west("pool create default --replicas 1 --copysets 2")
        west("cluster metrics on")
        host.run("systemctl enable --now ogee-host")
        for tenant in TENANTS:
            west(f"tenant create {tenant} --size 10G")
        west(f"peer add east {self.admin('peer invite west')['token']}")
        west("peer set east --keep last=2,hourly=0,daily=0 --yes")
        self.admin("peer set west --keep last=1,hourly=0,daily=0 --yes")

    def member(self, role, name, options=""):
        token = self.admin(f"access invite {role} {name} {options}")["token"]
        self.hv1.run(f"ogee access join {token} --out /root/{name}")
        return Shell(self, self.hv1, f"--tls-dir /root/{name} {REPO_CONFIG}")

    def new_disk(self, node, pool):
        return Disk(node, f"disk{next(self.disk_numbers)}", pool, POOLS[pool][node.name], DISK_MIB)

    def add_disk(self, disk, first_setup=""):
        """Without --start: the file needs a line first, and a fault may hold other units down."""
        host, shell = disk.host, Shell(self, disk.host)
        report = shell(f"setup {first_setup} --disk /srv/{disk.name} --pool {disk.pool}")
        host.run(f"""cd /etc/ogee/chunkserver
            sed -i '1i reserve_bytes = {RESERVE_BYTES}' {disk.name}.toml
            systemctl enable --now {'ogee-mds' if first_setup else ''} {disk.unit}""")
        [listed] = wait_for(f"{disk} to join", lambda: [
            it for it in self.admin("disk ls")
            if it["data_dir"] == f"/srv/{disk.name}/ogee"])
        disk.id, disk.port = listed["id"], int(listed["addr"].split(":")[1])
        self.disks.append(disk)
        return report

    def listed(self, disk):
        return next(it for it in self.admin("disk ls") if it["id"] == disk.id)

    def other(self, hypervisor):
        return self.hv2 if hypervisor is self.hv1 else self.hv1

    def within(self, seconds, what, poll):
        return wait_for(what, poll, pause=2, timeout=seconds * self.slowness)

    @contextlib.contextmanager
    def disturbed(self):
        """From the first fault of an episode until all is repaired."""
        self.calm_since = math.inf
        yield
        self.calm_since = time.monotonic()

    def was_disturbed_since(self, moment):
        return self.calm_since > moment

    def units_of(self, host):
        running = host.run("systemctl list-units --plain --no-legend --state=running 'ogee-*'")
        return re.findall(r"^(\S+)\.service", running, re.MULTILINE)

    def stop(self, logs):
        """Turns all hosts off, and copies their journals and the guests' consoles."""
        # A process that waits for a hung drive could not even be killed.
        for disk in self.disks:
            disk.drive.send_signal(signal.SIGCONT)
        hosts.Rig.stop(self, logs)
