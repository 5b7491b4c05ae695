"""Installed hosts whose daemons bin/systemctl runs, so that `ogee setup --start` works on them."""

import json
import os
import shutil
import signal
from pathlib import Path

from harness.cli import command, ogee, text
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.waiting import wait_for
from operations.installed import InstalledHost
from operations.remedies import wait_for_no_problems

DISK_UNIT = "ogee-chunkserver@disk1"


class ManagedHost(InstalledHost):
    """Its disks are tmpfs of 1 GiB, which are low at 80 %, nearly full at 85 % and full at 95 %."""

    def __init__(self, number):
        super().__init__(number)
        # The variables of `become_admin` must not override the host's own configuration.
        self.enter = ["env", "-u", "OGEE_MDS", "-u", "OGEE_TLS_DIR", *self.enter]
        self.mount_disk("disk1")

    def mount_disk(self, name):
        """Returns the mount point as the host sees it."""
        run(f"cd {self.root}/srv; mkdir -p {name}; mount -t tmpfs -o size=1G none {name}")
        return f"/srv/{name}"

    def join_and_start(self, options="--disk /srv/disk1"):
        token = ogee("access invite storage")["token"]
        self.ogee(f"setup {self.ip} {options} --start --token {token}")
        wait_for("its MDS node", lambda: self.ip in text("admin mds ls"))
        if "--disk" in options:
            self.chunkserver_id()

    def chunkserver_id(self):
        """The id of its first disk, as soon as that is up."""
        def ids():
            disks = ogee("disk ls")
            return [d["id"] for d in disks if d["host"] == self.name and d["state"] == "up"]
        return min(wait_for(f"the disk of {self.name}", ids))

    def stop(self, unit=DISK_UNIT):
        begin_faults()
        run([*self.enter, "systemctl", "stop", unit])

    def kill(self, unit=DISK_UNIT):
        begin_faults()
        pid_file = Path(f"{self.name}-{unit}.pid")
        os.kill(int(pid_file.read_text()), signal.SIGKILL)
        run(["flock", pid_file, "true"])

    def start_units(self):
        self.ogee("setup --start")

    def fill_disk(self, percent):
        """Lets a file of another program grow until the first disk is so full."""
        begin_faults()
        disk = shutil.disk_usage(self.data)
        if (size := int(disk.total * percent / 100) - disk.used) > 0:
            with open(self.data.with_name("foreign"), "ab") as file:
                os.posix_fallocate(file.fileno(), file.tell(), size)

    def remove_other_files(self):
        self.data.with_name("foreign").unlink()


def managed_hosts(count):
    """Returns hosts on which nothing is set up yet."""
    os.environ["PATH"] = f"{Path(__file__).with_name('bin')}:{os.environ['PATH']}"
    run("mount -t tmpfs none /run; mkdir -p /run/systemd/system /run/netns")
    return [ManagedHost(number + 1) for number in range(count)]


def become_admin(hosts):
    """Lets this process use the cluster of the first host, through the MDS nodes of all."""
    os.environ["OGEE_TLS_DIR"] = str(hosts[0].root / "etc/ogee/tls/admin")
    os.environ["OGEE_MDS"] = ",".join(f"{host.ip}:7000" for host in hosts)


def set_up(hosts, pool="--copysets 2"):
    """Follows docs/guide/install.md. Host N has chunkserver N. Without `pool`, there is none."""
    hosts[0].ogee(f"{hosts[0].setup} --start")
    become_admin(hosts)
    hosts[0].chunkserver_id()
    for host in hosts[1:]:
        host.join_and_start()
    if pool:
        ogee(f"pool create default {pool}")
        wait_for_no_problems()
    return hosts


def make_repository():
    """Creates the repository `main` in the folder `backups`, for this process and its snapclone."""
    Path("snapclone.toml").write_text(f"""mds = {json.dumps(os.environ["OGEE_MDS"].split(","))}
        repository = [{{ name = "main", url = "file://{Path.cwd()}/backups" }}]\n""")
    os.environ["OGEE_REPO_CONFIG"] = os.path.abspath("snapclone.toml")
    text(f"backup init --repo file://{Path.cwd()}/backups")


def start_snapclone():
    return Daemon("snapclone", command("daemon snapclone --config snapclone.toml"))
