"""The hosts of the soak test, set up from the package as the guide says, and their command lines.

The caller runs in namespaces of its own, in an empty folder. `share` is /share on all hosts.
"""

import contextlib
import json
import math
import re
import signal
import threading
import time
from pathlib import Path

from harness import MIB, TIMEOUT_SECONDS, Failure
from harness.commands import run
from harness.containers import Container
from harness.debian import overlay
from harness.waiting import wait_for
from libvirt import hosts, images
from soak.drives import LAYOUTS, Disk, Drive

NUMBERS = {"node1": 1, "node2": 2, "node3": 3, "hv1": 11, "hv2": 12, "west": 31}
# The first layout of each pool's drive on each host. A pool has a replica on each of its drives.
POOLS = {"default": {"node1": "ext4", "node2": "xfs", "node3": "divided"},
         "pair": {"node2": "ext4", "node3": "xfs"}}
TENANTS = ["acme", "bolt"]
COMPRESSED_POOL = "default"
# With the default, a disk of this size would refuse restores and moves from 80 % on.
RESERVE_BYTES = 16 * MIB
LAN_RATE, WAN_RATE = "500mbit", "50mbit"
REPO_CONFIG = "--repo-config /etc/ogee/snapclone.toml"
# Exit codes: docs/guide/scripts.md.
NOT_FOUND, CONFLICT, UNAVAILABLE, DENIED = 3, 4, 5, 10
# Why `mirror promote` refuses with code 4 while the other site is away.
SILENT_PEER = "may lack writes, and"

FILES = hosts.FILES | {
    "etc/ogee/host.conf": [f"OGEE_HOST_OPTIONS={REPO_CONFIG}"],
    "etc/ogee/snapclone.toml": ["[[repository]]", 'name = "main"', 'url = "file:///share/backup"'],
    # `ogee disk replace` starts a chunkserver before the test could edit its file.
    "etc/systemd/system/ogee-chunkserver@.service.d/reserve.conf": [
        "[Service]",
        "ExecStartPre=+sh -c 'cd /etc/ogee/chunkserver; grep -q ^reserve_bytes %i.toml || "
        f'sed -i "1i reserve_bytes = {RESERVE_BYTES}" %i.toml\''],
    # In a container, systemd neither creates device nodes nor mounts the devices in fstab.
    "etc/systemd/system/drives.service": [
        "[Unit]", "DefaultDependencies=no", "Before=local-fs.target",
        "[Service]", "Type=oneshot", "ExecStart=sh -ec 'cp -a /etc/drives/. /dev; mount -a'"],
}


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
        mkdir -p etc/drives etc/systemd/system/local-fs.target.wants
        ln -s ../drives.service etc/systemd/system/local-fs.target.wants
        rm ogee.deb usr/bin/qemu-system-i386""")
    for name, lines in FILES.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text("\n".join(lines) + "\n")
    run(f"umount {root}")
    return [layer, images.host_system()]


class Host(hosts.Host):
    """A container into which drives can be plugged while it runs."""

    def __init__(self, name, layers):
        options = [*hosts.NSPAWN_OPTIONS, "--bind=/dev:/dev/machine:norbind",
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

    def plug_in(self, device):
        """The nodes are links, because a partition gets its device number only when it is made."""
        for name in self.nodes_of(device):
            self.run(f"ln -s machine/{name} /dev; ln -s machine/{name} /etc/drives")

    def unplug(self, device):
        for name in self.nodes_of(device):
            self.run(f"rm /dev/{name} /etc/drives/{name}")

    @staticmethod
    def nodes_of(device):
        return [Path(device).name + partition for partition in ("", "p1", "p2")]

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
    """Two sites. `admin` and `west` are the shells of their admins. `drives` are those of east."""

    def __init__(self, slowness, command_failed):
        self.command_failed = command_failed
        self.slowness, self.hosts, self.drives, self.vms = slowness, [], [], []
        # `guests` is the Vms of guests.py, if the run has VMs.
        self.guests, self.repeated_commands = None, 0
        self.calm_since, self.dead_units = 0, set()
        # Whether this episode has crashed or isolated a hypervisor, and the ids of the backup
        # tasks whose failure checks.check_tasks() has accepted in such episodes.
        self.has_lost_hypervisor, self.excused_tasks = False, set()
        # Held to restart a daemon that is sampled.
        self.changing, self.upgrades = threading.Lock(), 0

    @property
    def disks(self):
        return [disk for drive in self.drives for disk in drive.disks]

    def start(self, package):
        hosts.prepare_machine()
        run("mkdir share keys")
        layers = install(package)
        for name in NUMBERS:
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
            drive = self.new_drive(node, "default")
            report = node.ogee(f"setup {node.ip} {token} --disk {drive.prepare()} --start")
            token = f"--token {report['token']}"
            self.wait_to_join(drive)
            if node.name in POOLS["pair"]:
                drive = self.new_drive(node, "pair")
                node.ogee(f"disk add {drive.prepare()} --pool pair")
                self.wait_to_join(drive)
        first.wait_until("ogee admin mds ls | grep '1 more may fail'")
        for pool, disks in POOLS.items():
            self.admin(f"pool create {pool} --replicas {len(disks)} --copysets 8")
        self.admin(f"pool set {COMPRESSED_POOL} --compression zstd --compress-after 2m")
        self.admin("cluster metrics on")
        for host in self.hypervisors:
            token = self.admin(f"access invite host {host.name} --all-volumes")["token"]
            # The guests' kernels are in the shared folder.
            host.run(f"""ogee access join {token}
                echo OGEE_VM_SHARED_FOLDERS=/share >>/etc/ogee/client.conf
                ogee setup --nvme-gateway {host.ip} --start""")
        self.admin = self.member("admin", "ann")
        self.admin.task("backup init", "init")
        self.admin("key create fleet")
        for tenant in TENANTS:
            self.admin(f"tenant create {tenant} --size 10G")
            self.admin(f"key create {tenant}")

    def set_up_west(self, host):
        self.west = west = Shell(self, host)
        drive = Drive(host, "default", "ext4")
        west(f"setup {host.ip} --disk {drive.prepare()} --start")
        [listed] = wait_for("the disk of west", lambda: west("disk ls"))
        self.west_disk = Disk(drive, listed)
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

    def new_drive(self, node, pool, layout=None):
        self.drives.append(Drive(node, pool, layout or POOLS[pool][node.name]))
        return self.drives[-1]

    def has_joined(self, drive):
        """Whether all chunkservers of a new drive are listed. If so, it sets `drive.disks`."""
        if not drive.disks:
            folders = [f"{at}/ogee" for at in drive.mount_points()]
            # A dead drive's chunkserver may still be listed with the same folder.
            known = {disk.id for disk in self.disks}
            new = [Disk(drive, it) for it in self.admin("disk ls") if it["id"] not in known
                   and it["host"] == drive.host.name and it["data_dir"] in folders]
            if len(new) == LAYOUTS[drive.layout].chunkservers:
                drive.disks = new
        return bool(drive.disks)

    def wait_to_join(self, drive):
        wait_for(f"{drive} to join", lambda: self.has_joined(drive))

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
        for drive in self.drives:
            drive.process.send_signal(signal.SIGCONT)
        hosts.Rig.stop(self, logs)
