"""Logs fill the file systems of all MDS nodes. Status warns, the nodes keep working, and they
recover when the logs are deleted."""

import re
import shutil
import signal
import threading
import urllib.request

from harness.cli import attempt, ogee
from harness.cluster import MDS_METRICS, listed
from harness.commands import run
from harness.daemons import begin_faults
from harness.lan import LanHost
from harness.waiting import eventually, say, wait_for


def disk_problems():
    status = {}
    eventually(lambda: status.update(ogee("status")))
    return [problem for problem in status["problems"] if problem["kind"].startswith("mds-disk")]


def wait_for_kinds(kinds):
    wait_for(f"the problems {kinds}", lambda: [p["kind"] for p in disk_problems()] == kinds)


class Logger:
    """Appends to a file on a host's system disk, and takes all space that becomes free."""

    def __init__(self, host):
        self.path, self.done = host.mds.data / "syslog", threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)

    def leave(self, free_bytes):
        run(f"fallocate -l {shutil.disk_usage(self.path.parent).free - free_bytes} {self.path}")

    def write(self):
        with open(self.path, "ab", buffering=0) as file:
            while not self.done.is_set():
                try:
                    file.write(bytes(1 << 20))
                except OSError:
                    self.done.wait(0.05)

    def stop(self):
        self.done.set()
        self.thread.join()


def test_mds_nodes_outlast_full_file_systems():
    hosts = [LanHost(number, 3) for number in (1, 2, 3)]
    for host in hosts:
        run(f"mount -t tmpfs -o size=256M none {host.mds.data}")
        host.start()
    listed(hosts)
    ogee("pool create default --copysets 1")
    wait_for("the ballast", lambda: all((h.mds.data / "ballast-run/0").exists() for h in hosts))
    assert disk_problems() == []

    begin_faults()
    loggers = [Logger(host) for host in hosts]
    for logger in loggers:
        logger.leave(20 << 20)
    wait_for_kinds(["mds-disk-low"] * 3)
    assert attempt("status --exit-code").returncode == 8
    warning = disk_problems()[0]["text"]
    say(warning)
    assert str(hosts[0].mds.data) in warning and "of 256 MiB free" in warning
    with urllib.request.urlopen(f"http://{hosts[0].ip}:{MDS_METRICS}/metrics") as page:
        free = re.search(r"^ogee_mds_disk_free_bytes (\d+)", page.read().decode(), re.MULTILINE)
    assert 0 < int(free[1]) <= 20 << 20

    for logger in loggers:
        logger.thread.start()
    wait_for_kinds(["mds-disk-full"] * 3)
    # Together these are far more than the last block of RocksDB's log can take.
    names = [f"vm{number}" for number in range(20)]
    for name in names:
        ogee(f"volume create {name} --size 1G --label note={'x' * 60}")
    for host in hosts:
        host.mds.process.wait_to_say("continues in memory")

    # What the nodes had only in their logs and in memory must survive a crash of all of them.
    for logger in loggers:
        logger.stop()
    for host in hosts:
        host.mds.stop(signal.SIGKILL)
    for host in hosts:
        host.mds.start().wait_to_say("the MDS node serves")
    eventually(lambda: ogee("volume create after-crash --size 1G"))

    wait_for("all ballast to be spent or held", lambda: len(disk_problems()) == 3)
    loggers = [Logger(host) for host in hosts]
    for logger in loggers:
        logger.thread.start()
    wait_for_kinds(["mds-disk-full"] * 3)
    names += [f"db{number}" for number in range(20)]
    for name in names[20:]:
        ogee(f"volume create {name} --size 1G --label note={'x' * 60}")
    for host, logger in zip(hosts, loggers):
        host.mds.process.wait_to_say("continues in memory")
        logger.stop()

    # The remedy: the printed command finds what takes the space, and the operator deletes that.
    for problem, logger in zip(disk_problems(), loggers, strict=True):
        search = re.search(r"\(on \S+: (du .*)\)", problem["text"])[1]
        assert run(search).split()[-1] == str(logger.path.parent)
        logger.path.unlink()
    wait_for_kinds([])
    for host in hosts:
        host.mds.process.wait_to_say("has room again")
    wait_for("the ballast", lambda: all((h.mds.data / "ballast-run/0").exists() for h in hosts))
    assert {volume["path"] for volume in ogee("volume ls")} == {*names, "after-crash"}
