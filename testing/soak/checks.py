"""What must hold for the cluster as a whole: status is true, repairs end, and nothing is left."""

import contextlib
import re
import time
from functools import partial

from harness import MIB, Failure
from soak import record
from soak.fleet import COMPRESSED_POOL

# The guide promises that status is not OK after 15 s. No single fault may cost nearly a minute.
WAIT_SHOWN_SECONDS, WAIT_SECONDS_MAX = 15, 60
REPAIR_SECONDS = 600
# No fault of this test may cause these problems.
NEVER = {"data-lost", "pages-lost", "reads-fail", "replicas-differ", "metadata-outdated", "orphans",
         "backup-damaged", "disk-lost", "disk-full", "disk-full-degraded"}
# These are true of a small, busy and well filled fleet.
USUAL = {"disk-slow", "link-full", "disk-nearly-full", "volumes-uncovered"}
# What no fault excuses: a panic, or a unit that fails other than by our SIGKILL.
BAD_LINE = r"panicked at|Main process exited(?!.*status=9/KILL)|timed out\. Killing"
# An empty block pool keeps twice its headroom of 8 MiB, in slabs of 4 MiB.
EMPTY_POOL_BYTES = 32 * MIB
SILENT_CLIENTS = "a group snapshot can bypass only one such client"
# If the receiver of a rebuild has died, the sender holds its blocks for ten minutes.
FREE_SECONDS = 660
# A page becomes cold within 4 minutes, twice the pool's delay. The remainder is for compressing it,
# and for the next measurement of disk usage.
COMPRESS_SECONDS = 600


class StatusWatch:
    """One thread calls `poll`, and the others read its results. `volumes()` are those in use."""

    def __init__(self, fleet, volumes):
        self.fleet, self.volumes = fleet, volumes
        # When it was asked for, and the answer.
        self.latest = 0, {"problems": []}

    def waits(self):
        """The requests that are under way: (volume, since when)."""
        return {(it, since) for it in self.volumes() if (since := it.waits_since)}

    def check_waits(self):
        for volume, since in self.waits():
            seconds = time.monotonic() - since
            assert seconds < WAIT_SECONDS_MAX * self.fleet.slowness, (
                f"an IO of {volume.name} has waited for {seconds:.0f} s")

    def poll(self):
        asked, before = time.monotonic(), self.waits()
        status = self.fleet.admin("status")
        self.latest = asked, status
        for problem in status["problems"]:
            assert problem["kind"] not in NEVER, f"status says: {problem['text']}"
        for volume, since in before & self.waits():
            if status["health"] == "served" and volume.shell.host is self.fleet.hv1:
                assert asked - since < WAIT_SHOWN_SECONDS * self.fleet.slowness, (
                    f"status is OK, but an IO of {volume.name} has waited {asked - since:.0f} s")

    def wait_for(self, seconds, what, condition):
        began = time.monotonic()
        self.fleet.within(seconds, what,
                          lambda: self.latest[0] > began and condition(self.latest[1]))

    def wait_to_name(self, kinds, victim):
        self.wait_for(90, f"status to name {victim} as {' or '.join(kinds)}", lambda status: any(
            it["kind"] in kinds and victim in it["text"] for it in status["problems"]))

    def wait_until_repaired(self):
        """Also waits for the tasks that are open now. The load continues meanwhile."""
        fleet = self.fleet

        def is_whole(status):
            kinds = {it["kind"] for it in status["problems"]}
            if "disk-flapping" in kinds:
                forgive_disks(fleet)
            return kinds <= USUAL and not any(
                status[count] for count in ("copysets_degraded", "moves", "moves_waiting"))

        def open_tasks():
            return {it["task"] for it in fleet.admin("task ls --open")}

        tasks = open_tasks()
        self.wait_for(REPAIR_SECONDS, "all repairs to end, and status to be OK", is_whole)
        fleet.within(REPAIR_SECONDS, f"the tasks {tasks} to end", lambda: not tasks & open_tasks())
        forgive_disks(fleet)
        check_tasks(fleet)
        check_journals(fleet)
        # A new drive takes over the unit of a dead one.
        fleet.dead_units.clear()


def check_tasks(fleet):
    """No task may fail, except the backup of a VM in an episode that lost a hypervisor.

    A group snapshot needs an answer from all its clients but one (docs/guide/limits.md).
    """
    for task in fleet.admin("task ls"):
        if task["state"] != "failed" or task["task"] in fleet.excused_tasks:
            continue
        lacked_clients = task["kind"] == "group" and SILENT_CLIENTS in task["result"]
        assert lacked_clients and fleet.has_lost_hypervisor, f"a task has failed: {task}"
        fleet.excused_tasks.add(task["task"])
    fleet.has_lost_hypervisor = False


def forgive_disks(fleet):
    """Our faults add up against a disk, until Ogee would give it up."""
    fleet.admin(f"disk undrain {' '.join(str(disk.id) for disk in fleet.disks)}")


def check_journals(fleet):
    for host in fleet.hosts:
        new = host.run("journalctl -q -u 'ogee-*' --cursor-file /root/cursor >/root/new; "
                       f"grep -P '{BAD_LINE}' /root/new || [ $? = 1 ]")
        for line in new.splitlines():
            ended = re.search(r"(\S+): Main process exited, code=exited", line)
            assert ended and ended[1] in fleet.dead_units, f"a daemon has failed: {line}"


def scrub(fleet):
    """All damage was repaired before, and all replicas are equal."""
    for shell in fleet.admin, fleet.west:
        for it in shell("disk scrub start --wait"):
            assert not it["bad_pages"], f"the last scrub has found bad pages: {it}"


def has_compressed_pages(disk):
    """Whether compression saved any space when the chunkserver last measured its disk usage."""
    logical, stored = record.data_bytes(disk)
    return stored < logical


def is_pool_compressed(fleet):
    """Whether every drive of the compressed pool holds some compressed pages."""
    drives = [drive for drive in fleet.drives if drive.pool == COMPRESSED_POOL]
    return all(any(map(has_compressed_pages, drive.disks)) for drive in drives)


def wait_for_compression(fleet):
    """Waits until every chunkserver of the compressed pool holds some compressed pages.

    Call this after the loads have stopped. Until then, a correct chunkserver may hold none, because
    its drive is new or because the loads rewrite its pages before they become cold.
    """
    for disk in fleet.disks:
        if disk.pool == COMPRESSED_POOL:
            fleet.within(COMPRESS_SECONDS, f"{disk} to compress some of its pages",
                         partial(has_compressed_pages, disk))


def delete_everything(fleet):
    """Then no block may be in use, and the block pools must shrink."""
    def is_empty(disk):
        pool = record.block_pool(disk)
        return pool.data == 0 and pool.size <= EMPTY_POOL_BYTES

    admin = fleet.admin
    admin("policy rm dr --yes")
    for policy in admin("policy ls"):
        admin(f"policy rm id:{policy['id']} --yes")
    fleet.within(300, "the last tasks", lambda: not admin("task ls --open"))
    for volume in admin("volume ls --recursive"):
        if not volume["folder"]:
            admin(f"volume rm {volume['path']} --with-snapshots --now")
    admin("trash empty --yes")
    for disk in fleet.disks:
        with contextlib.suppress(Failure):
            fleet.within(FREE_SECONDS, "an empty disk", lambda: is_empty(disk))
        assert is_empty(disk), f"no volume is left, but {disk} has {record.block_pool(disk)}"
