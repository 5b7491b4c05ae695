"""The faults of the soak test, and the rolling upgrade.

A fault *claims* what it uses up: a pool's spare replica, the MDS's spare node, or a part of the
fleet. Faults overlap only if their claims differ. So Ogee promises to serve guests throughout.

No fault restarts a daemon of node1 or hv1, because a restart would hide a leak.
"""

import contextlib
import signal
import time
from collections import namedtuple
from functools import partial

from harness.faults import dropped
from soak.drives import LAYOUTS
from soak.fleet import CONFLICT, POOLS, UNAVAILABLE

REBUILD_SECONDS = 900
# A scrub must advance by this many rows of 1 MiB in this time. Beside guests, it pauses for up to
# 0.5 s after each row (BACKGROUND_REST_MAX), so the pauses take at most 45 of the 180 seconds. The
# remainder is for the reads, and for other faults that delay the scrub or its reports.
SCRUB_STEP_ROWS, SCRUB_STEP_SECONDS = 90, 180
# Well below the 64 at which Ogee gives a disk up.
BAD_SECTORS = 24
# The exit code of timeout(1).
INTERRUPTED = 124

# `name` is how status names it. `part` is a Disk, a Drive or a Host.
Victim = namedtuple("Victim", "name part claims")
# It lasts as long as `with lasting(fleet, part, rng)`. Status must show one of `problems`.
Fault = namedtuple("Fault", "name lasting victims problems")
ALL = []


def fault(victims, *problems):
    def register(function):
        ALL.append(Fault(function.__name__, contextlib.contextmanager(function), victims, problems))
    return register


def draw(fleet, deck, rng):
    """Takes up to four faults from a deck that may overlap, and chooses their victims.

    The first comes from near the top, so that no kind waits long. The others come from anywhere, or
    the same faults would always meet.
    """
    episode, claimed = [], set()
    first = rng.sample(deck[:3], min(1, len(deck)))
    for kind in first + [it for it in rng.sample(deck, len(deck)) if it not in first]:
        free = [victim for victim in kind.victims(fleet) if not victim.claims & claimed]
        if free and len(episode) < 4:
            episode.append((kind, rng.choice(free)))
            claimed |= episode[-1][1].claims
            deck.remove(kind)
    return episode


def disks(fleet):
    return [Victim(str(disk), disk, {disk.pool}) for disk in fleet.disks]


def restartable_disks(fleet):
    return [it for it in disks(fleet) if it.part.host is not fleet.nodes[0]]


def drives(fleet):
    return [Victim(str(drive), drive, {drive.pool}) for drive in fleet.drives]


def replaceable_drives(fleet):
    return [it._replace(claims=it.claims | {"spare drive"}) for it in drives(fleet)
            if it.part.host is not fleet.nodes[0]]


def mds_nodes(fleet):
    return [Victim(node.ip, node, {"mds"}) for node in fleet.nodes]


def restartable_mds_nodes(fleet):
    return mds_nodes(fleet)[1:]


def nodes(fleet):
    return [Victim(it.name, it, {*POOLS, "mds", "links", "worker"}) for it in fleet.nodes]


def restartable_nodes(fleet):
    return nodes(fleet)[1:]


def workers(fleet):
    return [Victim(it.name, it, {"worker"}) for it in [*fleet.nodes[1:], fleet.west.host]]


def hypervisors(fleet):
    return [Victim(it.name, it, {"hypervisor", "links"}) for it in fleet.hypervisors]


def stopped(host, unit):
    host.run(f"systemctl stop {unit}")
    yield
    host.run(f"systemctl start {unit}")


def hung(host, unit):
    host.run(f"systemctl kill --signal STOP {unit}")
    yield
    host.run(f"systemctl kill --signal CONT {unit}")


def kill(host, unit):
    """systemd starts it again."""
    host.run(f"systemctl kill --kill-whom main --signal KILL {unit}")


# Daemons

@fault(restartable_disks)
def killed_chunkserver(_fleet, disk, _rng):
    yield kill(disk.host, disk.unit)


@fault(restartable_disks, "chunkserver-silent")
def stopped_chunkserver(_fleet, disk, _rng):
    yield from stopped(disk.host, disk.unit)


@fault(disks, "chunkserver-silent")
def hung_chunkserver(_fleet, disk, _rng):
    yield from hung(disk.host, disk.unit)


@fault(restartable_mds_nodes)
def killed_mds(_fleet, node, _rng):
    yield kill(node, "ogee-mds")


@fault(mds_nodes, "mds-at-risk")
def hung_mds(_fleet, node, _rng):
    yield from hung(node, "ogee-mds")


@fault(workers)
def killed_snapclone(_fleet, host, _rng):
    yield kill(host, "ogee-snapclone")


@fault(workers)
def hung_snapclone(_fleet, host, _rng):
    yield from hung(host, "ogee-snapclone")


@fault(lambda fleet: [Victim("hv2", fleet.hv2, {"hypervisor"})])
def killed_host_daemon(_fleet, host, _rng):
    yield kill(host, "ogee-host")


# Disks

@fault(drives, "disk-hung")
def hung_drive(_fleet, drive, _rng):
    drive.process.send_signal(signal.SIGSTOP)
    yield
    drive.process.send_signal(signal.SIGCONT)


def wait_for_scrub(fleet, disk, since_ms):
    """Orders a scrub of the disk, and waits until one that began after `since_ms` has finished.

    A scrub yields to guests, so its duration depends on the data and the machine. The test
    therefore requires steady progress instead of setting one deadline.
    """
    def reached(rows):
        [it] = [it for it in fleet.admin("disk scrub status") if it["chunkserver"] == disk.id]
        if it["started_unix_ms"] >= since_ms:
            return (it["state"] == "done" or it["done_rows"] >= rows) and it
        if it["state"] in ("done", "never"):
            # Only the MDS leader knows of an order, and another fault may hit that.
            fleet.admin(f"disk scrub start {disk.id}")
        return None

    goal = SCRUB_STEP_ROWS
    while True:
        scrub = fleet.within(SCRUB_STEP_SECONDS, f"the scrub of {disk} to reach row {goal}",
                             partial(reached, goal))
        if scrub["state"] == "done":
            return
        # The total was counted at the start, and the load adds some rows meanwhile.
        assert scrub["done_rows"] < 2 * scrub["total_rows"] + SCRUB_STEP_ROWS, (
            f"the scrub of {disk} does not end: {scrub}")
        goal = scrub["done_rows"] + SCRUB_STEP_ROWS


def corrupted(fleet, disk, rng, unreadable):
    """Guests may meet the damage first, and a scrub finds the rest. The last scrub checks that."""
    disk.corrupt(BAD_SECTORS, rng, unreadable)
    began_ms = 1000 * time.time()
    yield
    wait_for_scrub(fleet, disk, began_ms)
    fleet.within(60, f"the list to show bad pages on {disk}",
                 lambda: fleet.listed(disk)["bad_pages"])
    disk.drive.set_unreadable([])


@fault(disks)
def bad_sectors(fleet, disk, rng):
    before = disk.drive.process.said()
    yield from corrupted(fleet, disk, rng, unreadable=True)
    assert disk.drive.process.said() != before, f"nobody has read a bad sector of {disk}"


@fault(disks)
def corrupt_sectors(fleet, disk, rng):
    yield from corrupted(fleet, disk, rng, unreadable=False)


def replace(fleet, old, rng):
    """As docs/guide/replace-a-drive.md says, but the command is interrupted and repeated.

    The new drive has a random layout, and one of its chunkservers crashes while it is filled.
    """
    host = old.host
    new = fleet.new_drive(host, old.pool, rng.choice(list(LAYOUTS)))
    line = f"ogee disk replace {rng.choice(old.disks).id} {new.prepare()}"

    def is_replaced(seconds):
        done = host.attempt(f"timeout {seconds * fleet.slowness} {line}")
        assert done.returncode in (0, INTERRUPTED, UNAVAILABLE), f"{line}: {done.stderr}"
        return done.returncode == 0

    def has_joined():
        is_replaced(rng.randint(5, 30))
        return fleet.has_joined(new)

    fleet.within(300, f"{new} to join", has_joined)
    kill(host, rng.choice(new.disks).unit)
    fleet.within(REBUILD_SECONDS, f"`{line}` to end", lambda: is_replaced(60))
    fleet.drives.remove(old)
    listed = {it["id"] for it in fleet.admin("disk ls")}
    assert not listed & {disk.id for disk in old.disks}, f"{old} is still listed after: {line}"
    assert not old.mount_points(), f"{old} is still mounted after: {line}"
    old.pull()


@fault(replaceable_drives, "disk-failed")
def dead_drive(fleet, drive, rng):
    fleet.dead_units |= {f"{disk.unit}.service" for disk in drive.disks}
    drive.process.kill()
    yield
    replace(fleet, drive, rng)


@fault(replaceable_drives)
def worn_drive(fleet, drive, rng):
    yield replace(fleet, drive, rng)


# Hosts and links

@fault(restartable_nodes, "chunkserver-silent")
def crashed_host(_fleet, node, _rng):
    node.power_off()
    yield
    node.boot()


@fault(nodes, "chunkserver-silent")
def isolated_host(_fleet, node, _rng):
    with dropped(node, ""):
        yield


@fault(nodes, "link-broken", "chunkserver-silent")
def cut_between_nodes(fleet, node, rng):
    peer = rng.choice([it for it in fleet.nodes if it is not node])
    with dropped(node, f"ip saddr {peer.ip}"):
        yield


@fault(nodes, "link-broken", "chunkserver-silent")
def wrong_mtu(_fleet, node, _rng):
    with dropped(node, "ip length > 1400"):
        yield


@fault(nodes, "link-lossy")
def lossy_link(_fleet, node, _rng):
    with dropped(node, "numgen random mod 100 < 8"):
        yield


@fault(hypervisors)
def hypervisor_misses_a_node(fleet, host, rng):
    with dropped(host, f"ip saddr {rng.choice(fleet.nodes).ip}"):
        yield


@fault(lambda fleet: [Victim(it.name, it, {"hypervisor"}) for it in fleet.hypervisors])
def cut_nvme_path(_fleet, host, _rng):
    with dropped(host, "tcp dport 4420"):
        yield


def second_hypervisor(fleet):
    """A VM needs a host to which it can fail over, and that host needs all its links."""
    victims = [Victim("hv2", fleet.hv2, {"hypervisor", "links"})]
    return victims if fleet.guests else []


@fault(second_hypervisor)
def crashed_hypervisor(fleet, host, _rng):
    fleet.has_lost_hypervisor = True
    with fleet.guests.failing_over(host) as wait_for_restarts:
        host.power_off()
        wait_for_restarts()
        yield
        host.make_ready()


@fault(second_hypervisor)
def isolated_hypervisor(fleet, host, _rng):
    fleet.has_lost_hypervisor = True
    with fleet.guests.failing_over(host) as wait_for_restarts, dropped(host, ""):
        wait_for_restarts()
        yield


@fault(lambda fleet: [Victim("west", fleet.west.host, {"west"})])
def cut_between_sites(_fleet, host, _rng):
    with dropped(host, ""):
        yield


def upgrade(fleet):
    """As docs/guide/upgrade.md says. Without an older release, the package replaces itself."""
    for host in fleet.hosts:
        daemons = {disk.unit: disk.id for disk in fleet.disks if disk.host is host}
        daemons |= {"ogee-mds": f"--mds-node {it['id']}" for it in fleet.admin("status")["mds"]
                    if it["addr"].startswith(f"{host.ip}:")}
        with fleet.changing:
            fleet.upgrades += 1
            host.run("dpkg -i /share/ogee.deb")
        for unit in fleet.units_of(host):
            if unit in daemons:
                line = f"cluster ok-to-stop {daemons[unit]}"
                fleet.within(300, f"`ogee {line}` to agree",
                             lambda: fleet.admin(line, may_end=[CONFLICT]))
            if unit != "ogee-host":
                with fleet.changing:
                    fleet.upgrades += 1
                    host.run(f"systemctl restart {unit}")
            program = host.run(f"readlink /proc/{host.pid_of(unit)}/exe").strip()
            assert program == "/usr/bin/ogee", f"{unit} on {host.name} still runs {program}"
    fleet.admin("cluster upgrade --finalize")
