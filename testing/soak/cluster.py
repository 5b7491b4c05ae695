"""Three hosts as containers, each with a systemd and the package, set up as the guide says.

The caller runs in namespaces of its own, so nothing here outlives it.
"""

import json
import re
import subprocess
import time
from pathlib import Path

from systems import overlay, sh

# A step that takes longer hangs. No fault lasts more than a tenth of this.
WATCHDOG_SECONDS = 300
REPOSITORY = "--repo main --repo-config /etc/ogee/snapclone.toml"


def wait_for(what, poll):
    """Returns the first true result of poll()."""
    end = time.monotonic() + WATCHDOG_SECONDS
    while not (found := poll()):
        assert time.monotonic() < end, f"waited {WATCHDOG_SECONDS} s for {what}"
        time.sleep(1)
    return found


class Disk:
    """A loop device whose file is in a file system of its own, `drive`. Freezing that one makes
    the device hang."""

    def __init__(self, host, name, file_system):
        self.name, self.unit = name, f"ogee-chunkserver@{name}"
        self.path = Path(f"{host}-{name}").absolute()
        self.drive = drive = Path(f"{self.path}.drive")
        sh(f"""mkdir {drive} {self.path}
            truncate -s 7G {drive}.img; mkfs.ext4 -q {drive}.img; mount {drive}.img {drive}
            truncate -s 6G {drive}/disk; mkfs.{file_system} -q {drive}/disk
            mount {drive}/disk {self.path}""")


class Host:
    """Host `number` is 10.0.0.number, and has a disk for each of `file_systems`."""

    def __init__(self, number, base, file_systems):
        self.name, self.ip = f"node-{number}", f"10.0.0.{number}"
        self.disks = [Disk(self.name, f"disk{n + 1}", fs) for n, fs in enumerate(file_systems)]
        self.root = overlay(Path(self.name).absolute(), Path("package").absolute(), base)
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        (self.root / "etc/machine-id").write_text(f"{number:032}\n")
        (self.root / "etc/systemd/network/10-host0.network").write_text(
            f"[Match]\nName=host0\n[Network]\nAddress={self.ip}/24\n")
        self.boot()

    def boot(self):
        command = f"""systemd-nspawn --quiet --register=no --keep-unit --link-journal=no --boot
            --directory={self.root} --machine={self.name} --network-bridge=lan""".split()
        command += [f"--bind={disk.path}:/srv/{disk.name}" for disk in self.disks]
        with open(f"{self.name}.log", "a") as log:
            self.container = subprocess.Popen(in_own_cgroup(self.name, command), stdout=log,
                                              stderr=log, stdin=subprocess.DEVNULL)

        def init():
            assert self.container.poll() is None, f"{self.name} does not boot; see its log"
            return sh(f"pgrep -P {self.container.pid} -x systemd || true").strip()

        self.pid = int(wait_for(f"the boot of {self.name}", init))
        wait_for("its address", lambda: self.ip in self.attempt("ip address").stdout)

    def path(self, inside):
        return Path(f"/proc/{self.pid}/root{inside}")

    def attempt(self, line):
        """Runs a line of shell on this host, as root. It may fail."""
        enter = f"nsenter --target {self.pid} --all env -i PATH=/usr/sbin:/usr/bin HOME=/root"
        return subprocess.run([*enter.split(), "bash", "-ec", line], stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, timeout=WATCHDOG_SECONDS)

    def run(self, line):
        done = self.attempt(line)
        assert done.returncode == 0, f"{self.name}# {line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def ogee(self, line):
        return json.loads(self.run(f"ogee --json {line}"))

    def task(self, line):
        """Has snapclone run a command of `ogee backup`, and waits for it."""
        self.run(f"ogee task watch {self.ogee(f'{line} --repo main --detach')['task']}")

    def journal(self):
        return sh(f"journalctl -D {self.root}/var/log/journal -o short-iso -u 'ogee-*'")


def in_own_cgroup(name, command):
    """Containers in one cgroup would take each other's units for their own, and kill them."""
    roots = [Path("/sys/fs/cgroup", part) for part in ("", "unified", "systemd")]
    groups = [root / f"ogee-soak-{name}" for root in roots if (root / "cgroup.procs").exists()]
    join = "".join(f"""[ ! -d {group} ] || find {group} -depth -type d -delete
        mkdir {group}; echo $$ >{group}/cgroup.procs\n""" for group in groups)
    return ["sh", "-ec", f'{join}exec "$@"', "sh", *command]


def start(base):
    """Returns the hosts of a cluster with a pool, a backup repository and `golden@v1`."""
    sh("ip link set lo up; ip link add lan type bridge; ip link set lan up")
    hosts = [Host(1, base, ["ext4"]), Host(2, base, ["xfs", "ext4"]), Host(3, base, ["xfs"])]
    first, token = hosts[0], ""
    for host in hosts:
        disks = " ".join(f"--disk /srv/{disk.name}" for disk in host.disks)
        said = host.run(f"ogee setup {host.ip} {disks} --start {token}")
        token = re.search(r"--token \S+", said)[0]
    for host in hosts:
        host.run(f"ogee setup {host.ip} --join {','.join(h.ip for h in hosts if h != host)}")
    wait_for("three MDS nodes", lambda: "1 more may fail" in first.attempt("ogee mds ls").stdout)
    first.path("/etc/ogee/snapclone.toml").write_text(f"""
        mds = {json.dumps([f"{host.ip}:7000" for host in hosts])}
        [[repository]]
        name = "main"
        url = "file:///srv/backup"\n""")
    first.path("/etc/ogee/vhost-blk.conf").write_text(
        "OGEE_VHOST_OPTIONS=--repo-config /etc/ogee/snapclone.toml\n")
    sh(f"mv guest.raw {first.path('/root')}")
    first.run("""ogee pool create default
        install -d -o ogee-service -g ogee-host -m 2750 /srv/backup
        systemctl enable --now ogee-snapclone
        ogee image import /root/guest.raw golden --format raw
        ogee snapshot create golden@v1""")
    first.task("backup init")
    for host in hosts[:2]:
        host.run("systemctl enable --now ogee-vhost-blk")
        wait_for("the host's daemon", lambda: host.attempt("ogee vhost-blk ls").returncode == 0)
    return hosts
