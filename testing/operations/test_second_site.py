"""PostgreSQL on two volumes fails over to a second site and back.

Each site has three hosts from `ogee setup`, with TLS and no edited file. Only port 7400 is open
between the sites. The tables are on one volume and their log on the other. `--rounds` is the
number of rounds. Each has a rehearsal, a lost host, a planned failover and a forced one.
"""

import contextlib
import os
import signal
import tempfile
from pathlib import Path

import pytest

from harness.cli import command
from harness.commands import run, succeeds
from harness.daemons import Daemon
from harness.faults import dropped
from harness.waiting import say, wait_for
from operations.installed import InstalledHost, add

DISKS = ("data", "wal")
AS_NOBODY = "setpriv --reuid 65534 --regid 65534 --clear-groups --"
BOOKS = """select (select sum(abalance) from pgbench_accounts),
    (select sum(bbalance) from pgbench_branches), (select sum(tbalance) from pgbench_tellers),
    (select coalesce(sum(delta), 0) from pgbench_history)"""


class SiteHost(InstalledHost):
    """It also runs snapclone, with the certificate that the unit's user would have."""

    def __init__(self, number):
        super().__init__(number)
        # Its copies of the database's mounts would keep those disks busy.
        self.enter += ["sh", "-ec", 'umount --lazy /mnt; exec "$@"', "sh"]

    def boot(self):
        self.start_mds()
        self.start_disk()
        self.worker = self.start("snapclone", "snapclone.toml --tls-dir /etc/ogee/tls/service")

    def power_off(self):
        super().power_off()
        self.worker.kill()
        self.worker.wait()


class Site:
    """Commands and the database run on its first host."""

    def __init__(self, name, numbers):
        self.name = name
        self.hosts = [SiteHost(number) for number in numbers]
        self.first = self.hosts[0]
        self.ogee = self.first.ogee
        self.sources = f"ip saddr {self.first.ip}-{self.hosts[-1].ip}"
        assert "ogee-snapclone" in self.ogee(self.first.setup)["units"]
        self.first.boot()
        add(self.hosts[1:], to=self.first)
        wait_for("three disks", lambda: "3 of 3 up" in self.first.attempt("status").stdout)
        self.ogee("pool create default --copysets 2")
        self.first.wait_for_health()

    def open_one_port_to(self, other):
        for host in self.hosts:
            run([*host.in_network, "nft", f"""add table ip wall
                add chain ip wall in {{ type filter hook input priority 0; }}
                add rule ip wall in tcp dport 7400 accept
                add rule ip wall in tcp sport 7400 accept
                add rule ip wall in {other.sources} drop"""])

    @contextlib.contextmanager
    def deaf_to(self, other):
        with contextlib.ExitStack() as stack:
            for host in self.hosts:
                stack.enter_context(dropped(host, other.sources))
            yield

    def checksums(self):
        return [self.first.checksum(f"db/{disk}") for disk in DISKS]

    def wait_until(self, role, state):
        def reached():
            mirrors = self.ogee("mirror status")
            return [(it["role"], it["state"]) for it in mirrors] == [(role, state)] * len(DISKS)
        wait_for(f"{self.name} to be {role} and {state}", reached, pause=1)


class Database:
    """PostgreSQL on ext4, on loop devices, on FUSE files, on NBD. That needs no kernel module."""

    def __init__(self, site, folder="db", is_new=False):
        self.home = home = Path(tempfile.mkdtemp(dir="/mnt"))
        self.login = f"--host {home} --username postgres"
        self.servers, self.bench = [], None
        for disk in DISKS:
            socket = Path(f"{site.name}-{disk}.sock").absolute()
            line = f"daemon nbd {folder}/{disk} --socket {socket}"
            self.servers.append(Daemon(f"{site.name}-{disk}", [*site.first.enter, *command(line)]))
            self.servers[-1].wait_to_say("ready:")
            run(f"mkdir {home}/{disk} {home}/{disk}.fuse")
            uri = f"nbd+unix:///{folder}/{disk}?socket={socket}"
            Daemon("nbdfuse", ["nbdfuse", home / f"{disk}.fuse", uri])
            wait_for("nbdfuse", (home / f"{disk}.fuse/nbd").exists)
            if is_new:
                run(f"mkfs.ext4 -q -F -b 4096 {home}/{disk}.fuse/nbd")
            run(f"cd {home}; mount -o loop {disk}.fuse/nbd {disk}; chown 65534 . {disk}")
        if is_new:
            self.tool(f"initdb --data-checksums --username postgres --waldir {home}/wal/pg data/pg")
            run(f"ln -sfn ../../wal/pg {home}/data/pg/pg_wal")
        # A rehearsal's copy names a process that still runs.
        (home / "data/pg/postmaster.pid").unlink(missing_ok=True)
        # With few buffers, the tables are written all the time, and not only at checkpoints.
        self.postgres = Daemon("postgres", f"""env -C {home} {AS_NOBODY} postgres \
            -D data/pg -k {home} -c listen_addresses= -c shared_buffers=1MB \
            -c checkpoint_timeout=30s -c max_wal_size=64MB -c min_wal_size=32MB""")
        self.postgres.wait_to_say("ready to accept connections")
        if is_new:
            self.tool(f"pgbench {self.login} --initialize --quiet postgres")
        self.check()

    def tool(self, line):
        return run(f"cd {self.home}; {AS_NOBODY} {line}")

    def ask(self, query):
        return self.tool(f'psql {self.login} --no-psqlrc --tuples-only --no-align -c "{query}"')

    def transactions(self):
        return int(self.ask("select count(*) from pgbench_history"))

    def check(self):
        books = self.ask(BOOKS)
        assert len(set(books.split("|"))) == 1, f"the books do not balance: {books}"
        self.tool(f"pg_amcheck {self.login} --install-missing --heapallindexed postgres")

    def work(self):
        """Keeps pgbench running, and waits for some transactions. Returns how many there are."""
        wanted = self.transactions() + 30
        self.bench = self.bench or Daemon(
            "pgbench", f"pgbench {self.login} --no-vacuum -c 2 --rate 10 --time 86400 postgres")
        wait_for("commits", lambda: self.bench.check_running() or self.transactions() >= wanted)
        return self.transactions()

    def stop(self):
        """Shuts down, and checks every page and both file systems. Returns the transactions."""
        if self.bench:
            self.bench.check_running()
            assert "error" not in self.bench.said(), self.bench.said()
            self.bench.kill()
            sessions = "select count(*) from pg_stat_activity where application_name = 'pgbench'"
            wait_for("the end of pgbench", lambda: self.ask(sessions) == "0")
        transactions = self.transactions()
        self.postgres.stop()
        self.tool("pg_checksums --check data/pg")
        for disk, server in zip(DISKS, self.servers):
            self.unmount(disk)
            run(f"e2fsck -f -n {self.home}/{disk}.fuse/nbd")
            self.unmount(f"{disk}.fuse")
            server.stop()
        return transactions

    def unmount(self, name):
        wait_for(f"{name} to be free", lambda: succeeds(f"umount {self.home}/{name}"))

    def crash(self):
        """Its disks go first, so nothing more is written."""
        for process in (*self.servers, self.bench):
            process.kill()
            process.wait()
        self.postgres.send_signal(signal.SIGQUIT)
        self.postgres.wait()
        for disk in DISKS:
            self.unmount(disk)
            self.unmount(f"{disk}.fuse")


def rehearse(database, secondary):
    known = database.work()
    secondary.ogee("mirror sync db")
    secondary.ogee("mirror rehearse db")
    copy = Database(secondary, "rehearsal/db")
    assert known <= copy.transactions() <= database.transactions()
    copy.work()
    secondary.ogee("mirror sync db")
    copy.stop()
    secondary.ogee("mirror end-rehearsal")
    say("a rehearsal has passed its checks while mirroring continued")


def lose_workers(database, primary, secondary):
    """Whichever workers had the job, they die in one of the two turns."""
    for lost, spared in ((1, 2), (2, 1)):
        for site in (primary, secondary):
            site.hosts[lost].power_off()
            site.first.worker.send_signal(signal.SIGSTOP)
        database.work()
        secondary.ogee("mirror sync db")
        say(f"{secondary.hosts[spared].name} has pulled from {primary.hosts[spared].name}")
        for site in (primary, secondary):
            site.first.worker.send_signal(signal.SIGCONT)
            site.hosts[lost].boot()
        for site in (primary, secondary):
            site.first.wait_for_health()


def fail_over(database, old, new):
    database.work()
    transactions = database.stop()
    old.ogee("mirror demote db")
    new.ogee("mirror promote db")
    assert new.checksums() == old.checksums()
    database = Database(new)
    assert database.transactions() == transactions
    old.wait_until("secondary", "ok")
    say(f"planned failover to {new.name}: all {transactions} transactions are there")
    return database


def lose_site(database, old, new):
    known = database.work()
    new.ogee("mirror sync db")
    with new.deaf_to(old):
        committed = database.work()
        database.crash()
        for host in old.hosts:
            host.power_off()
    assert new.first.attempt("mirror promote db --timeout 5").returncode != 0
    age = new.ogee("mirror promote db --force")[0]["mirror"]["lag_ms"] / 1000
    database = Database(new)
    kept = database.transactions()
    assert known <= kept < committed, (known, kept, committed)
    say(f"forced failover to a sync from {age:.0f} s ago: {kept} of {committed} transactions")
    database.work()
    return database


def bring_back(old, new):
    with old.deaf_to(new):
        for host in old.hosts:
            host.boot()
        wait_for("the cluster", lambda: old.first.attempt("volume verify --sha256 db/wal").returncode == 0)
        diverged = old.checksums()
    old.wait_until("primary", "split-brain")
    old.ogee("mirror demote db --force")
    new.wait_until("primary", "split-brain")
    assert old.checksums() == diverged, "overwritten before an admin chose"
    kept = {it["mirror"]["volume"]: it["made"] for it in old.ogee("mirror resync db")}
    old.ogee("mirror sync db")
    assert old.checksums() != diverged
    assert [old.first.checksum(f"{path}@{kept[path]}") for path in sorted(kept)] == diverged
    say(f"{old.name} is a secondary again, and has kept its own writes as snapshots")


@pytest.mark.rig(suites="second-site", strict_logs=False)
def test_postgresql_fails_over_and_back(pytestconfig):
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/pg_amcheck"))
    assert found, "PostgreSQL is missing: apt-get install postgresql"
    os.environ.update(PATH=f"{found[-1].parent}:{os.environ['PATH']}", LC_ALL="C")
    run("mount -t tmpfs none /mnt")
    berlin, paris = Site("berlin", (1, 2, 3)), Site("paris", (4, 5, 6))
    berlin.open_one_port_to(paris)
    paris.open_one_port_to(berlin)
    token = berlin.ogee("peer invite paris")["token"]
    paris.ogee(f"peer add berlin {token}")
    for disk in DISKS:
        berlin.ogee(f"volume create db/{disk} --size 256M")
    database = Database(berlin, is_new=True)
    berlin.ogee("policy create db --mirror-to paris --folder db --together --mirror-every 10s")
    paris.wait_until("secondary", "ok")
    say("the first copy has arrived")
    for _ in range(pytestconfig.getoption("rounds")):
        rehearse(database, paris)
        lose_workers(database, berlin, paris)
        database = fail_over(database, berlin, paris)
        database = fail_over(database, paris, berlin)
        database = lose_site(database, berlin, paris)
        bring_back(berlin, paris)
        database = fail_over(database, paris, berlin)
    database.stop()
