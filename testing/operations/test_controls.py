"""Plants faults in a real cluster, to show that the checks of the other scenarios can fail."""

from pathlib import Path

import pytest

from harness import Failure
from harness.cli import ogee
from harness.daemons import begin_faults
from harness.lan import Guest, cluster
from harness.logs import log_check
from harness.waiting import wait_for


def test_the_writer_notices_data_that_another_client_has_changed():
    cluster(copysets=1)
    ogee("volume create vm1 --size 1M")
    guest = Guest("vm1").start()
    guest.writer.goes_on()
    with guest.writer.volume.lock:
        guest.qemu_io(["write -z 0 1M"])
    with pytest.raises(Failure, match="wrong sectors"):
        guest.writer.goes_on()


def test_a_warning_before_the_first_fault_is_noticed_and_a_panic_at_any_time():
    hosts = cluster(copysets=1)
    log_check.check()
    hosts[0].disk_faults.write_text("this is no rule\n")
    ogee("volume create vm1 --size 1M")
    Guest("vm1").qemu_io(["write 0 4k"])
    disk = hosts[0].disk.process
    wait_for("a warning", lambda: any(map(log_check.is_unexpected, disk.said().split("\n")[:-1])))
    with pytest.raises(Failure, match="unexpected messages"):
        begin_faults()

    log_check.is_strict = False
    log_check.check()
    Path("planted.log").write_text("thread 'main' panicked at src/lib.rs:1:1:\n")
    with pytest.raises(Failure, match="panicked"):
        log_check.check()
    Path("planted.log").unlink()
