"""Runs the unit tests of the crates nearest to the data and the kernel, on an arm64 kernel."""

import re

import pytest

from harness import ROOT
from harness.waiting import say

from . import emulators
from .toolchain import build_unit_tests

pytestmark = pytest.mark.rig(isolation="module", needs_binary=False,
                             downloads=(build_unit_tests, emulators.download_machine))

CRATES = """common common/os server/disk vhost-blk proto bindings/c cli/image server/wal nbd nvme
    network client-sdk client-sdk/engine server/raft server/chunkserver""".split()
# It only turns a hang into an error.
TIMEOUT_SECONDS = 3600


@pytest.fixture(scope="module")
def machine():
    with emulators.boot() as booted:
        assert booted.run("grep -m1 KernelPageSize /proc/self/smaps").split()[1] == "16"
        # Only a long read-ahead creates folios that are larger than those of x86-64.
        booted.run("echo 32768 >/sys/block/vda/queue/read_ahead_kb")
        say(f"booted Linux {booted.release}")
        yield booted


@pytest.mark.parametrize("crate", CRATES)
def test_crate(machine, crate):
    program = build_unit_tests()[crate]
    done = machine.attempt(f"cd {ROOT / crate}; TMPDIR=/var/tmp {program} --include-ignored",
                           TIMEOUT_SECONDS)
    assert done.returncode == 0, done.stdout
    say(re.findall(r"test result: ok\. ([1-9].*)", done.stdout)[-1])
