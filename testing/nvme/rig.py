"""Three storage hosts, two NVMe/TCP gateways and a Linux guest, all on one bridge."""

import contextlib
import itertools
import os
import re
import signal
from collections import defaultdict
from pathlib import Path

from harness import MIB
from harness.cli import command, ogee
from harness.cluster import mds
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.lan import cluster
from harness.namespaces import SUBNET, add_host, on_host
from harness.waiting import wait_for

PORT = 4420
SNAPCLONE_CONFIG = "snapclone.toml"
# How long harm gets to show, where no event says that it is over. Too short a time hides harm; it
# cannot fail a test.
HARM_SECONDS = 2
OUTSIDER = "nqn.2014-08.org.example:outsider"
numbers = itertools.count(1)


@contextlib.contextmanager
def frozen(process):
    begin_faults()
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


class Gateway:
    """A host daemon in a network namespace of its own."""

    def __init__(self, number):
        self.name, self.ip, self.in_network = f"node{number}", f"{SUBNET}.{number}", on_host(number)
        # Where guests connect to it. A Relay puts its own address here.
        self.portal = self.ip, PORT
        self.tls = Path(f"{self.name}-tls").absolute()
        self.keys = Path(f"{self.name}-keys").absolute()
        self.keys.mkdir()
        token = ogee(f"access invite host {self.name} --all-volumes")["token"]
        ogee(f"access join {token} --out {self.tls}")
        add_host(number)
        run(f"ip link set {self.name} master lan")
        self.start()

    def start(self, options=""):
        serve = command(f"""daemon host --control {self.name}.control --tls-dir {self.tls}
            --key-dir {self.keys} --repo-config {SNAPCLONE_CONFIG}
            --nvme-listen {self.ip}:{PORT} --nvme-name {self.name} {options}""")
        self.process = Daemon(f"{self.name}-gateway", [*self.in_network, *serve])

    def upgrade(self):
        old = self.process
        self.start("--upgrade")
        assert old.wait() == 0, old.said()

    @contextlib.contextmanager
    def ended(self, how=signal.SIGKILL):
        begin_faults()
        self.process.check_running()
        self.process.send_signal(how)
        assert self.process.wait() in (0, -signal.SIGKILL), self.process.said()
        try:
            yield
        finally:
            self.start()

    @contextlib.contextmanager
    def cut(self, *ports, directions=("input", "output")):
        """Drops its packets from and to these TCP ports. TCP delivers them when the cut ends."""
        begin_faults()
        listed = ", ".join(map(str, ports))
        rules = "".join(f"""
            add chain ip cut {hook} {{ type filter hook {hook} priority 0; }}
            add rule ip cut {hook} tcp sport {{ {listed} }} drop
            add rule ip cut {hook} tcp dport {{ {listed} }} drop""" for hook in directions)
        run([*self.in_network, "nft", f"add table ip cut {rules}"])
        try:
            yield
        finally:
            run([*self.in_network, "nft", "delete table ip cut"])

    def has_hosts(self):
        return bool(run([*self.in_network, *f"ss -Htn state established sport = {PORT}".split()]))

    def queued_bytes(self, port):
        """The most that one of its connections with this port has not read, or not delivered."""
        lines = run([*self.in_network, "ss", "-Htn", f"sport = {port} or dport = {port}"])
        return max((int(n) for line in lines.splitlines() for n in line.split()[1:3]), default=0)


class Rig:
    """`linux` is the guest of the moment, and `suite` names its kernel."""

    def __init__(self):
        self.hosts = cluster(size="1G", copysets=4, reserve=30 * MIB)
        self.mds = self.hosts[0].mds
        os.environ["OGEE_KEY_DIR"] = os.path.abspath("keys")
        Path(SNAPCLONE_CONFIG).write_text(f"""mds = ["{mds()}"]
            [[repository]]
            name = "main"
            url = "file://{Path.cwd()}/repository"
            """)
        self.gateways = [Gateway(11), Gateway(12)]
        self.linux = self.suite = None

    def wait_for_gateways(self):
        def all_up():
            for gateway in self.gateways:
                gateway.process.check_running()
            return (all("ready" in gateway.process.said() for gateway in self.gateways)
                    and sum(listed["up"] for listed in ogee("nvme gateway ls")) == len(self.gateways))

        wait_for("the gateways", all_up)

    def disk(self, create="--size 64M", export=""):
        """A new volume, exported to the guest."""
        volume = f"disk{next(numbers)}"
        ogee(f"volume create {volume} {create}")
        return Disk(self, volume, export)

    def clean_up(self):
        """Deletes the exports and their volumes. The kernel must have found no broken rule."""
        log = self.linux.run("nvme disconnect-all; dmesg --read-clear")
        bad = re.findall(r".*(?:Call Trace|digest error|bad cqe|unsupported pdu|Duplicate).*", log)
        assert not bad, log
        for export in sorted(ogee("nvme ls"), key=lambda export: not export["snapshot"]):
            if export["snapshot"]:
                ogee(f"nvme rm {export['volume']}@{export['snapshot']} --force")
            else:
                ogee(f"nvme rm {export['volume']} --force")
                ogee(f"volume rm {export['volume']} --now")


class Job:
    """A script that runs in a guest's background."""

    def __init__(self, linux, script):
        self.linux, self.file = linux, f"/run/job{next(numbers)}"
        linux.run(f"""touch {self.file}.{{code,log}}
            (set +e; (set -e; {script}) &>{self.file}.log; echo $? >{self.file}.code) &""")

    def exit_code(self):
        """As text; empty while it runs."""
        return self.linux.run(f"echo $(<{self.file}.code)")

    def finish(self):
        """Waits for its success, and returns its output."""
        code = wait_for("the guest's job", self.exit_code)
        output = self.linux.run(f"cat {self.file}.log")
        assert code == "0", f"the guest's job has failed: {output}"
        return output


class Disk:
    """Exports a volume or snapshot to a guest. Once it is connected, `device` is its name there."""

    def __init__(self, rig, volume, options="", linux=None):
        self.rig, self.volume, self.linux, self.device = rig, volume, linux or rig.linux, None
        self.export = ogee(f"nvme create {volume} --nqn {self.linux.nqn} {options}")
        self.nqn = self.export["nqn"]
        [self.printed] = [c for c in self.export["connect"] if c["host"] == self.linux.nqn]

    def gateways(self):
        """The owner, and then the passive gateway."""
        owner = ogee(f"nvme show {self.volume}")["owner"]
        return sorted(self.rig.gateways, key=lambda gateway: gateway.name != owner)

    def connect_line(self, gateway, options=""):
        """With the long keep-alive, a starved guest loses no path."""
        ip, port = gateway.portal
        return (f"nvme connect -t tcp -a {ip} -s {port} -n {self.nqn} --ctrl-loss-tmo=-1 "
                f"--reconnect-delay=1 --keep-alive-tmo=120 {options}")

    def connect(self, options="", gateways=None):
        """One path after the other, so that Linux prefers them in this order."""
        for count, gateway in enumerate(gateways or self.gateways(), 1):
            self.linux.run(self.connect_line(gateway, options))
            self.wait_for_paths(count)
        return self

    def connect_as_printed(self):
        done = self.type_printed_line()
        assert done.returncode == 0, done.stdout
        return self.wait_for_paths()

    def type_printed_line(self):
        return self.linux.attempt(self.printed["command"])

    def disconnect(self):
        self.linux.run(f"nvme disconnect -n {self.nqn}")

    def controllers(self):
        """What sysfs says about its controllers, by portal."""
        files = "/sys/class/nvme/*/{subsysnqn,address,state,nvme*/ana_state}"
        lines = self.linux.attempt(f"grep -s . {files}").stdout
        found = defaultdict(lambda: defaultdict(str))
        for name, key, value in re.findall(r"/nvme/(\w+)/(?:\w+/)?(\w+):(.*)", lines):
            found[name].update({"name": name, key: value})
        return {(portal[1], int(portal[2])): controller for controller in found.values()
                if controller["subsysnqn"] == self.nqn
                and (portal := re.match(r"traddr=(.*),trsvcid=(\d+)", controller["address"]))}

    def controller(self, gateway):
        controller = self.controllers().get(gateway.portal)
        assert controller and "delet" not in controller["state"], "Linux has removed a path"
        return controller

    def wait_for_paths(self, count=2):
        """Waits until all paths are live, and only the owner's is usable. A snapshot has none."""
        passive = 0 if self.export["snapshot"] else count - 1
        wanted = ["live inaccessible"] * passive + ["live optimized"] * (count - passive)

        def settled():
            states = [f"{c['state']} {c['ana_state']}" for c in self.controllers().values()]
            assert len(states) == count, "Linux has removed a path"
            return sorted(states) == wanted

        def device():
            files = self.linux.attempt(f"grep -sl {self.export['uuid']} /sys/block/*/uuid").stdout
            return re.search(r"/nvme\d+n\d+", files)

        wait_for(f"the paths {wanted}", settled)
        self.device = f"/dev{wait_for('the device', device)[0]}"
        return self

    def reset(self, gateway):
        """Makes Linux close a path and connect it again."""
        name = self.controller(gateway)["name"]
        self.linux.run(f"echo 1 >/sys/class/nvme/{name}/reset_controller")

    def failed_reconnects(self, gateway):
        said = f"{self.controller(gateway)['name']}: Failed reconnect"
        return self.linux.run("dmesg").count(said)

    def run(self, script):
        """Runs a script in the guest, with the device in $D."""
        return self.linux.run(f"D={self.device}; {script}")

    def start(self, script):
        return Job(self.linux, f"D={self.device}; {script}")

    def size(self):
        return int(self.run("blockdev --getsize64 $D"))

    def start_write(self, word, at=MIB):
        return self.start(write_line(word, at))

    def write(self, word, at=MIB):
        self.run(write_line(word, at))

    def read(self, at=MIB):
        """The page at this byte offset, without its zeros."""
        return self.run(f"dd if=$D bs=4k skip={at}B count=1 iflag=direct status=none | tr -d '\\0'")

    def compare_with_cluster(self):
        """The guest reads what Ogee's own client reads."""
        digest = self.run("dd if=$D bs=4M iflag=direct status=none | sha256sum").split()[0]
        name = f"{self.volume}@compared{next(numbers)}"
        ogee(f"snapshot create {name}")
        assert digest == ogee(f"volume verify --sha256 {name}")["sha256"], "the cluster has other bytes"
        ogee(f"snapshot rm {name} --now")


def write_line(word, at):
    return f"dd of=$D bs=4k seek={at}B conv=sync,nocreat oflag=direct status=none <<<{word}"
