"""Hosts as containers, each with a systemd and the package.

The caller runs in namespaces of its own, so nothing here outlives it.
"""

import json
from pathlib import Path

from .commands import capture
from .daemons import Daemon
from .debian import overlay
from .faults import LoopDisk
from .namespaces import SUBNET
from .waiting import wait_for


class Disk(LoopDisk):
    """The disk of one chunkserver. Its host has it at /srv/`name`."""

    def __init__(self, host, name, file_system):
        super().__init__(Path(f"{host}-{name}").absolute(), 6, file_system)
        self.name, self.unit = name, f"ogee-chunkserver@{name}"


class Container:
    """A host on the bridge. It boots from `layers`, and has a disk for each of `file_systems`."""

    def __init__(self, number, layers, file_systems, name=None, cgroup="ogee-soak", options=()):
        self.name, self.ip = name or f"node-{number}", f"{SUBNET}.{number}"
        self.cgroup, self.nspawn_options = f"{cgroup}-{self.name}", options
        self.disks = [Disk(self.name, f"disk{n + 1}", fs) for n, fs in enumerate(file_systems)]
        self.root = overlay(Path(self.name).absolute(), *layers)
        (self.root / "etc/hostname").write_text(f"{self.name}\n")
        (self.root / "etc/machine-id").write_text(f"{number:032}\n")
        (self.root / "etc/systemd/network/10-host0.network").write_text(
            f"[Match]\nName=host0\n[Network]\nAddress={self.ip}/24\n")
        self.boot()

    def boot(self):
        command = f"""systemd-nspawn --quiet --register=no --keep-unit --link-journal=no --boot
            --directory={self.root} --machine={self.name} --network-bridge=lan""".split()
        command += [f"--bind={disk.path}:/srv/{disk.name}" for disk in self.disks]
        command += self.nspawn_options
        self.nspawn = Daemon(self.name, in_own_cgroup(self.cgroup, command))

        def init():
            self.nspawn.check_running()
            return capture(f"pgrep -P {self.nspawn.pid} -x systemd").stdout

        self.pid = int(wait_for(f"the boot of {self.name}", init))
        self.in_network = ["nsenter", "--target", self.pid, "--net"]
        wait_for("its address", lambda: self.ip in self.attempt("ip address").stdout, pause=1)

    def path(self, inside):
        return Path(f"/proc/{self.pid}/root{inside}")

    def command(self, line):
        enter = f"nsenter --target {self.pid} --all env -i PATH=/usr/sbin:/usr/bin HOME=/root"
        return [*enter.split(), "bash", "-ec", line]

    def attempt(self, line):
        """Runs a line of shell on this host, as root. It may fail."""
        return capture(self.command(line))

    def run(self, line):
        done = self.attempt(line)
        assert done.returncode == 0, f"{self.name}# {line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def ogee(self, line):
        return json.loads(self.run(f"ogee --json {line}"))


def in_own_cgroup(name, command):
    """Containers in one cgroup would take each other's units for their own, and kill them."""
    roots = [Path("/sys/fs/cgroup", part) for part in ("", "unified", "systemd")]
    groups = [root / name for root in roots if (root / "cgroup.procs").exists()]
    join = "".join(f"""[ ! -d {group} ] || find {group} -depth -type d -delete
        mkdir {group}; echo $$ >{group}/cgroup.procs\n""" for group in groups)
    return ["sh", "-ec", f'{join}exec "$@"', "sh", *command]
