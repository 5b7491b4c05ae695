"""A verifying writer on ext4, while gateways are killed, frozen and cut off.

The guest connects with the printed line. The pauses are printed, not judged.
"""

import contextlib
import random
import re
import signal
import time
from pathlib import Path

from harness.cluster import DISK_PORT, MDS_PORT
from harness.waiting import say, wait_for
from rig import PORT, frozen

ALL_PORTS = PORT, MDS_PORT, DISK_PORT
# The writer must go on while one of these lasts.
FAULTS = {
    "kill": lambda gateway: gateway.ended(),
    "freeze": lambda gateway: frozen(gateway.process),
    "cut": lambda gateway: gateway.cut(*ALL_PORTS),
    "cut from the host": lambda gateway: gateway.cut(PORT),
    "cut from the MDS": lambda gateway: gateway.cut(MDS_PORT),
    "cut from the chunkservers": lambda gateway: gateway.cut(DISK_PORT),
    "cut from the cluster": lambda gateway: gateway.cut(MDS_PORT, DISK_PORT),
    "cut of what it sends": lambda gateway: gateway.cut(*ALL_PORTS, directions=["output"]),
    "cut of what it receives": lambda gateway: gateway.cut(*ALL_PORTS, directions=["input"]),
}


def is_dropped_read_ahead(line):
    """Linux does not repeat a read-ahead on another path. It logs it for the hidden device of the
    path, and reads the pages again when a program wants them (seen on 6.1 and 6.12:
    findings/linux-nvme-failover-drops-read-ahead.sh)."""
    req_rahead = 1 << 19
    read = re.search(r"dev nvme\d+c\d+n\d+, .*\(READ\) flags (\w+)", line)
    return bool(read and int(read[1], 16) & req_rahead)


class Writer:
    """Runs writer.py on a new file system."""

    COMMAND = "cd /mnt; python3 /run/writer.py"

    def __init__(self, disk):
        self.disk = disk
        disk.linux.put("/run/writer.py", Path(__file__).with_name("writer.py").read_text())
        disk.run("""mkfs.ext4 -qF -b 4096 -E nodiscard $D
            mount -o discard,errors=remount-ro $D /mnt
            rm -f /run/{stop,model}; : >/run/progress""")
        self.job = disk.start(self.COMMAND)
        wait_for("the writer", self.progress)

    def progress(self, column=0):
        if self.job.exit_code():
            raise AssertionError(f"the writer has ended: {self.job.finish()}")
        return [float(n) for n in self.disk.run("echo $(</run/progress)").split()[column::2]]

    def goes_on(self):
        """Waits until each worker has begun and finished a round. Returns the seconds."""
        began, before = time.monotonic(), self.progress()
        wait_for("the writer", lambda: all(a >= b + 3 for a, b in zip(self.progress(), before)))
        return time.monotonic() - began

    def finish(self):
        say(f"{sum(self.progress()):.0f} rounds; the longest took {max(self.progress(1))} s")
        self.disk.run("touch /run/stop")
        self.job.finish()
        self.disk.run(f"umount /mnt; e2fsck -fn $D; mount $D /mnt; {self.COMMAND}")
        errors = re.findall(r".*(?:error, dev|I/O error|EXT4-fs error).*", self.disk.run("dmesg"))
        errors = [line for line in errors if not is_dropped_read_ahead(line)]
        assert not errors, errors
        said = self.disk.run(f"printf x 1<>/mnt/pages0; ! ({self.COMMAND})")
        assert "wrong bytes" in said, "the writer cannot see damage"
        self.disk.run("umount /mnt")
        self.disk.compare_with_cluster()


def drill(rig, faults, seed):
    chance = random.Random(seed)
    disk = rig.disk().connect_as_printed()
    writer = Writer(disk)
    names = chance.sample(list(FAULTS), len(FAULTS))
    for number in range(faults):
        writer.goes_on()
        name, (owner, standby) = names[number % len(names)], disk.gateways()
        # Each fault first hits the owner for as long as a takeover needs.
        shapes = ["owner"] * 3 + ["owner, briefly"] * 2 + ["standby", "both"]
        shape = "owner" if number < len(names) else chance.choice(shapes)
        say(f"fault {number + 1}: {name} ({shape})")
        with contextlib.ExitStack() as lasting:
            for gateway in {"standby": [standby], "both": [owner, standby]}.get(shape, [owner]):
                lasting.enter_context(FAULTS[name](gateway))
            if shape in ("owner", "standby"):
                say(f"  the writer went on after {writer.goes_on():.1f} s")
            if shape == "owner":
                wait_for("the takeover", lambda: disk.gateways()[0] is standby)
                writer.goes_on()
            else:
                # So it may end at any step of a takeover.
                time.sleep(chance.uniform(0, 12))
        rig.wait_for_gateways()
        disk.wait_for_paths()
    writer.finish()


def stops_and_upgrades_under_a_writer(rig):
    disk = rig.disk().connect_as_printed()
    writer = Writer(disk)
    for _ in range(2):
        with disk.gateways()[0].ended(signal.SIGTERM):
            writer.goes_on()
        disk.wait_for_paths()
        disk.gateways()[0].upgrade()
        writer.goes_on()
        disk.wait_for_paths()
    writer.finish()
