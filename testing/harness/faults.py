"""Faults of networks, disks and hosts. Each lasts as long as its `with` block."""

import contextlib
import functools
import signal
import threading
import time

from .commands import run
from .daemons import begin_faults


@contextlib.contextmanager
def dropped(host, packets):
    """A Host or a Container drops the packets from other hosts that match an nftables rule.

    Yields a function that removes the rule before the block ends.
    """
    begin_faults()
    nft = [*host.in_network, "nft"]
    run([*nft, f"""add table ip fault
        add chain ip fault in {{ type filter hook input priority 0; }}
        add rule ip fault in iifname != lo {packets} drop"""])
    repair = functools.cache(lambda: run([*nft, "delete table ip fault"]))  # It runs only once.
    yield repair
    repair()


class LoopDisk:
    """An empty file system at `path`, on a loop device that can hang.

    The device's file is in another file system, which can be frozen. Then the page cache works,
    and only requests to the device hang, as with a dying drive.
    """

    def __init__(self, path, gib, file_system="ext4"):
        self.path = path
        self.drive = drive = f"{path}.drive"
        run(f"""mkdir -p {drive} {path}
            truncate -s {gib + 1}G {drive}.img; mkfs.ext4 -q {drive}.img; mount {drive}.img {drive}
            truncate -s {gib}G {drive}/disk; mkfs.{file_system} -q {drive}/disk
            mount {drive}/disk {path}""")

    @contextlib.contextmanager
    def hung(self):
        begin_faults()
        run(f"fsfreeze --freeze {self.drive}")
        try:
            yield
        finally:
            # A process that waits for a frozen disk could not even be killed.
            run(f"fsfreeze --unfreeze {self.drive}")


@contextlib.contextmanager
def starved(process):
    """Lets a process run only a fifth of the time, as on an overloaded host."""
    over = threading.Event()

    def starve():
        while not over.wait(0.03):
            process.send_signal(signal.SIGSTOP)
            time.sleep(0.12)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=starve)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
