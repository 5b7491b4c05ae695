"""Drives the verifying writer of guests (harness/verify.c) on ext4."""

import re
import time

from harness.waiting import say, wait_for


def is_dropped_read_ahead(line):
    """Linux does not repeat a read-ahead on another path. It logs it for the hidden device of the
    path, and reads the pages again when a program wants them (seen on 6.1 and 6.12:
    findings/linux-nvme-failover-drops-read-ahead.sh)."""
    req_rahead = 1 << 19
    read = re.search(r"dev nvme\d+c\d+n\d+, .*\(READ\) flags (\w+)", line)
    return bool(read and int(read[1], 16) & req_rahead)


class Writer:
    """Runs the writer on a new file system."""

    COMMAND = "cd /mnt; verify files"

    def __init__(self, disk):
        self.disk = disk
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
        # The control.
        said = self.disk.run(f"printf x 1<>/mnt/pages0; ! ({self.COMMAND})")
        assert "WRONG pages0" in said, "the writer cannot see damage"
        self.disk.run("umount /mnt")
        self.disk.compare_with_cluster()
