"""Hosts that `ogee setup` has made, each with its own /etc, /var/lib and /srv/disk1.

`boot` and `power_off` take the place of systemd. Commands run as root on a host, as in the guide.
"""

import json
from pathlib import Path

from harness.cli import command
from harness.commands import capture, run
from harness.daemons import Daemon, begin_faults
from harness.lan import PREFILL
from harness.namespaces import SUBNET, add_host, on_host
from harness.waiting import feed_watchdog, wait_for

CONFLICT = 4  # An exit code.
USERS = ("ogee", "ogee-host", "ogee-service")


class InstalledHost:
    """`program` replaces OGEE_BIN on this host."""

    def __init__(self, number, program=None):
        self.program = program
        self.name, self.ip = f"node{number}", f"{SUBNET}.{number}"
        self.root = Path(self.name).absolute()
        self.data = self.root / "srv/disk1/ogee"
        self.setup = f"setup {self.ip} --disk /srv/disk1"
        self.mds = self.disk = None
        self.in_network = on_host(number)
        self.enter = [*self.in_network, "unshare", "--mount", "--uts", "sh", "-ec", f"""
            echo {self.name} >/proc/sys/kernel/hostname
            for dir in $(cd {self.name}; echo srv srv/disk* var/lib etc); do
                mount -c --bind {self.name}/$dir /$dir
            done
            exec "$@" """, "sh"]
        add_host(number)
        run(f"ip link set {self.name} master lan")
        self.install()

    def install(self):
        """Gives it a new system. The data disk stays."""
        run(f"""mkdir -p {self.name}/srv/disk1; cd {self.name}
            rm -rf etc var; mkdir -p etc var/lib; cp /etc/ld.so.cache etc""")
        (self.root / "etc/passwd").write_text("".join(f"{u}:x:0:0::/:/bin/false\n" for u in USERS))

    def command(self, line):
        usual, *arguments = command(line)
        return [*self.enter, self.program or usual, *arguments]

    def attempt(self, line):
        feed_watchdog()
        return capture(self.command(line))

    def ogee(self, line):
        feed_watchdog()
        return json.loads(run(self.command(f"--json {line}")))

    def refuses(self, line, words):
        done = self.attempt(line)
        assert done.returncode == CONFLICT and words in done.stderr, done
        assert len(done.stderr.splitlines()) == 1, done

    def start(self, kind, config):
        line = f"daemon {kind} --config /etc/ogee/{config}"
        return Daemon(f"{self.name}-{kind}", self.command(line))

    def start_mds(self):
        self.mds = self.start("mds", "mds.toml")
        self.mds.wait_to_say("the MDS node serves")

    def start_disk(self, option=""):
        self.disk = self.start("chunkserver", f"chunkserver/disk1.toml {option}")
        return self.disk

    def boot(self):
        self.start_mds()
        self.start_disk().wait_to_say("chunkserver serves")

    def power_off(self):
        begin_faults()
        for daemon in (self.mds, self.disk):
            daemon.kill()
            daemon.wait()

    def reinstall(self):
        self.power_off()
        self.install()

    def join(self, members):
        """Returns the token that it has used."""
        token = members[0].ogee("access invite storage")["token"]
        self.ogee(f"{self.setup} --token {token}")
        return token

    def fill(self, volume):
        """Makes a volume with data. Returns its checksum."""
        self.ogee(f"volume create {volume} --size 2M")
        self.ogee(f"volume bench {volume} {PREFILL}")
        return self.checksum(volume)

    def checksum(self, volume):
        return self.ogee(f"volume verify --sha256 {volume}")["sha256"]

    def wait_for_health(self):
        def is_whole():
            lines = self.attempt("status").stdout
            return lines.startswith("OK") and "1 more may fail" in lines and "3 of 3 up" in lines
        wait_for("a healthy cluster", is_whole, pause=1)

    def wait_for_copy(self):
        """Waits until its disk has a copy of the present metadata."""
        copy = self.data / "metadata-copy"
        version = slice(24, 56)  # proto/src/metadata_copy.rs

        def is_current():
            self.ogee("admin mds backup /var/lib/metadata")
            now = (self.root / "var/lib/metadata").read_bytes()
            return copy.exists() and copy.read_bytes()[version] == now[version]
        wait_for("a copy of the metadata", is_current, pause=1)


def three_hosts():
    """Follows docs/guide/install.md. Host N has chunkserver N."""
    hosts = [InstalledHost(number) for number in (1, 2, 3)]
    hosts[0].ogee(hosts[0].setup)
    hosts[0].boot()
    add(hosts[1:], to=hosts[0])
    hosts[0].ogee("pool create default --copysets 2")
    hosts[0].wait_for_health()
    return hosts


def add(hosts, to):
    """Lets hosts join one by one. Returns the last token."""
    for at, host in enumerate(hosts):
        token = host.join([to, *hosts[:at]])
        host.boot()
    return token
