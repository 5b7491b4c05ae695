"""One host's wall clock is wrong. Status and the commands on that host name the clock."""

import glob
from pathlib import Path

from harness.daemons import begin_faults
from harness.waiting import say, wait_for
from operations.installed import InstalledHost, add

HOUR = 3600
DAY = 24 * HOUR
REMEDY = "(on that host: timedatectl set-ntp true)"


class HostWithClock(InstalledHost):
    """Its wall clock follows a file, through libfaketime. Monotonic time stays real."""

    def __init__(self, number, offset_seconds):
        super().__init__(number)
        self.clock = Path(f"{self.name}.clock").absolute()
        self.set_clock(offset_seconds)
        [library] = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        self.enter += ["env", f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={self.clock}",
                       "FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1",
                       "NO_FAKE_STAT=1"]

    def set_clock(self, offset_seconds):
        """An offset of 0 stands in for the remedy, because there is no NTP here."""
        new = self.clock.with_suffix(".new")
        new.write_text(f"{offset_seconds:+}\n")
        new.replace(self.clock)


def wait_for_output(host, *words):
    def says():
        done = host.attempt("status")
        lines = done.stdout + done.stderr
        return all(word in lines for word in words) and lines
    lines = wait_for(f"a status with {words}", says, pause=1)
    say(lines)
    return lines


def wait_for_recovery(host):
    host.wait_for_health()
    wait_for("no problem", lambda: not host.ogee("status")["problems"], pause=1)


def test_clock_skew_is_named_and_ends_when_the_clock_is_set():
    begin_faults()
    one, two, three = InstalledHost(1), HostWithClock(2, 2 * HOUR), HostWithClock(3, -2 * HOUR)
    one.ogee(one.setup)
    one.boot()
    add([two, three], to=one)
    three.ogee("pool create default --copysets 1")
    wait_for_output(three, "OK: all guests", "3 of 3 up", "is 2 h ahead", "is 2 h behind", REMEDY)
    two.set_clock(0)
    three.set_clock(0)
    wait_for_recovery(one)

    for offset in (400 * DAY, -400 * DAY):
        # Open connections outlast their certificates, so the host must boot with the wrong clock.
        three.power_off()
        three.set_clock(offset)
        three.start_mds()
        three.start_disk()
        lines = wait_for_output(one, "cut off by a wrong clock: chunkserver 3",
                                "is cut off by a wrong clock", "wrong by weeks or more", REMEDY)
        assert "down" not in lines, lines
        assert "admin mds recover" not in wait_for_output(three, "clock", "timedatectl")
        three.set_clock(0)
        wait_for_recovery(one)
