"""What tenants and the admin do. Each step checks its own result against the model.

A tenant's volumes are written all the time. Moves, flattens and hydrations run in the background,
so the next steps meet them. No name is used twice.
"""

import itertools
import json
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

from harness import MIB, TIMEOUT_SECONDS
from soak.faults import REBUILD_SECONDS
from soak.fleet import CONFLICT, DENIED, NOT_FOUND, POOLS, TENANTS
from soak.record import folder_mib
from soak.volumes import CHUNK, WINDOW, Volume, compare, exported

# These bounds keep the tenants within the room that is left on the disks.
VOLUMES_MAX, SNAPSHOTS_MAX, CHUNKS_MAX = 3, 2, 4
# What a chunkserver's log grows to on a small disk.
LOG_MIB = 160
# More entries than the MDS's log retains (`tail_entries` in server/raft/src/tuning.rs).
AGING_CHANGES = 70_000
AGING_CLIENTS, AGING_PORT = 32, 7090
PROTECTED = "--label protected=yes"


def filling_volume(fleet, pool, percent):
    """An empty volume that will fill its pool this far, once the logs have grown."""
    def room_mib(disk):
        listed = fleet.listed(disk)
        room = listed["free_bytes"] - listed["capacity_bytes"] * (100 - percent) / 100
        return room / MIB - max(0, LOG_MIB - folder_mib(disk.path / "ogee/wal"))

    room = min(sum(map(room_mib, drive.disks)) for drive in fleet.drives if drive.pool == pool)
    size = max(1, int(room * MIB / CHUNK)) * CHUNK
    fleet.admin(f"volume create aged-{pool} --size {size}B --pool {pool}")
    return Volume(fleet, f"aged-{pool}", bytes(size), window=CHUNK)


def age(volume):
    """Fills it, and scatters its pages by small overwrites."""
    volume.sweep("write")
    for _ in range(4 * len(volume.content) // MIB):
        volume.do_io("write")


def age_mds(fleet):
    """Changes labels until the MDS's log has its full length.

    The log's index takes memory for each entry. The other users would need hours to fill it, and
    until then its growth cannot be told from a leak. Commands are too slow, so this uses REST.
    """
    host, token = fleet.nodes[0], secrets.token_hex(32)
    host.run(f"""(umask 077; echo aging operator {token} >/root/aging-tokens)
        systemd-run --unit aging ogee daemon console --listen {host.ip}:{AGING_PORT} \
            --tokens /root/aging-tokens""")
    host.wait_until(f"ss -Htln sport = {AGING_PORT} | grep .")
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def relabel(number):
        name = f"aging-{number}"
        fleet.admin(f"volume create {name} --size 1M")
        with closing(HTTPConnection(host.ip, AGING_PORT, timeout=TIMEOUT_SECONDS)) as connection:
            for count in range(AGING_CHANGES // AGING_CLIENTS):
                body = json.dumps({"set": {"count": str(count)}})
                connection.request("PATCH", f"/v1/volumes/{name}/labels", body, headers)
                reply = connection.getresponse()
                text = reply.read()
                assert reply.status == 204, f"labelling {name}: {reply.status} {text}"
        fleet.admin(f"volume rm {name} --now")

    with ThreadPoolExecutor(AGING_CLIENTS) as clients:
        list(clients.map(relabel, range(AGING_CLIENTS)))
    host.run("systemctl stop aging")


def protect(fleet):
    """Backs up and mirrors all volumes with the label."""
    fleet.admin(f"policy create backups {PROTECTED} --cron '*/2 * * * *' --repo main --keep last=4")
    fleet.admin(f"policy create dr --mirror-to west {PROTECTED} --mirror-every 30s")


def start_move(shell, name, options=""):
    """Moves a volume to the other pool, unless it is on its way."""
    info = shell(f"volume show {name} --space-timeout 0")
    if not info["move_task"]:
        [pool] = set(POOLS) - {info["pool"]}
        shell(f"volume move {name} --pool {pool} --no-wait {options}")


def remove_old_syncs(shell, seconds=120):
    """A mirror keeps the sync before each failover or full copy for a week."""
    for volume in [it["volume"] for it in shell("mirror status")]:
        syncs = [it for it in shell(f"snapshot ls {volume}") if it["name"].startswith("mirror-")]
        for it in sorted(syncs, key=lambda it: it["id"])[:-2]:
            if it["created_unix_ms"] < 1000 * (time.time() - seconds):
                # It may just have expired.
                shell(f"snapshot rm {volume}@{it['name']} --now", may_end=[NOT_FOUND])


def tidy_up(fleet):
    """Does what the days would do to the trash, and to old syncs and backups."""
    remove_old_syncs(fleet.admin)
    remove_old_syncs(fleet.west)
    fleet.admin("trash empty --no-tenant --yes")
    fleet.west("trash empty --yes")
    fleet.admin.task("backup prune --grace 5m", "prune")
    fleet.admin.task("backup gc", "gc")


class Tenant:
    """An operator with its own certificate and key. `db` is its volume that is protected."""

    def __init__(self, fleet, name, rng):
        self.fleet, self.name, self.rng, self.numbers = fleet, name, rng, itertools.count(1)
        self.ogee = fleet.member("operator", f"{name}-operator", f"--tenant {name}")
        self.volumes = []
        self.db = self.new_volume(f"{name}/db", f"--encrypt {name} {PROTECTED}")
        self.ogee(f"policy create {name}/snapshots --volume {self.db.name} --cron '* * * * *' "
                  "--keep-snapshots last=1")

    def do_io(self):
        self.db.rng.choice(self.volumes[:]).do_io()

    def take(self, step):
        step(self)
        while len(self.volumes) > VOLUMES_MAX:
            self.remove(self.spare())
        self.fleet.admin(f"trash empty --tenant {self.name} --yes")

    def new_name(self):
        return f"{self.name}/v{next(self.numbers)}"

    def new_volume(self, name, options):
        pool = self.rng.choice(list(POOLS))
        self.ogee(f"volume create {name} --size {2 * CHUNK}B --pool {pool} {options}",
                  if_repeated=[CONFLICT])
        volume = self.add(name, bytes(2 * WINDOW))
        volume.sweep("write")
        return volume

    def add(self, name, content):
        self.volumes.append(Volume(self.fleet, name, content))
        self.volumes[-1].check()
        return self.volumes[-1]

    def any_volume(self):
        return self.rng.choice(self.volumes)

    def spare(self):
        return self.rng.choice(self.volumes[1:] or [self.create()])

    def any_snapshot(self, volume):
        """Its full name, and its content."""
        if not volume.snapshots:
            self.snapshot(volume)
        name = self.rng.choice(list(volume.snapshots))
        return f"{volume.name}@{name}", volume.snapshots[name]

    def wait_until_without(self, volume, *fields):
        def is_done():
            info = self.ogee(f"volume show {volume.name} --space-timeout 0")
            return not any(info[field] for field in fields)

        self.fleet.within(900, f"{volume.name} to have no {' or '.join(fields)}", is_done)

    def remove(self, volume, options="--with-snapshots"):
        # A task whose volume is deleted would fail, and no task may.
        self.wait_until_without(volume, "move_task", "backup")
        volume.check()
        volume.detach()
        self.volumes.remove(volume)
        self.ogee(f"volume rm {volume.name} {options}", if_repeated=[NOT_FOUND])

    def back_up(self, volume):
        with volume.recorded() as history:
            result = self.ogee.task(f"backup create {volume.name}", "backup", volume.name)
        return result["backup"], history

    def restored(self, backup, history, name, options):
        """Restores a backup, at random lazily, and returns its content."""
        options += self.rng.choice(["", " --lazy"])
        self.ogee.task(f"backup restore {backup} {name} {options}", "restore", backup)
        return history.check(f"{name} from backup {backup}", exported(self.ogee, name))

    def restore_as_new(self, backup, history):
        name, pool = self.new_name(), self.rng.choice(list(POOLS))
        return self.add(name, self.restored(backup, history, name, f"--pool {pool}"))

    def remove_backup(self, backup):
        """Its pin goes with the task that hydrates from it. That task waits for all replicas."""
        self.fleet.within(REBUILD_SECONDS, f"the hydrations of {self.name} to end", lambda: all(
            it["kind"] != "hydrate" for it in self.ogee("task ls --open")))
        self.fleet.admin.task(f"backup rm {backup}", "remove", backup)

    # The steps

    def create(self):
        return self.new_volume(self.new_name(), self.rng.choice(["", f"--encrypt {self.name}"]))

    def snapshot(self, volume=None):
        volume, name = volume or self.any_volume(), f"s{next(self.numbers)}"
        full_name = f"{volume.name}@{name}"
        with volume.recorded() as history:
            self.ogee(f"snapshot create {full_name} --exist-ok")
        volume.snapshots[name] = history.check(full_name, exported(self.ogee, full_name))
        if len(volume.snapshots) > SNAPSHOTS_MAX:
            self.remove_snapshot(volume)

    def remove_snapshot(self, volume=None):
        volume = volume or self.any_volume()
        name, content = self.any_snapshot(volume)
        compare(name, exported(self.ogee, name), content)
        self.ogee(f"snapshot rm {name}", if_repeated=[NOT_FOUND])
        del volume.snapshots[name.split("@")[1]]

    def clone(self):
        (source, content), name = self.any_snapshot(self.any_volume()), self.new_name()
        self.ogee(f"volume clone {source} {name}", if_repeated=[CONFLICT])
        return self.add(name, content)

    def flatten(self):
        volume = self.clone()
        self.wait_until_without(volume, "backup")
        self.ogee(f"volume flatten {volume.name}")

    def roll_back(self):
        volume = self.any_volume()
        name, content = self.any_snapshot(volume)
        with volume.detached():
            self.ogee(f"snapshot rollback {name}")
            volume.content = bytearray(content)

    def grow(self):
        small = [it for it in self.volumes if len(it.content) < CHUNKS_MAX * WINDOW]
        volume = self.rng.choice(small or [self.create()])
        with volume.detached():
            volume.content += bytes(WINDOW)
            self.ogee(f"volume resize {volume.name} {len(volume.content) // WINDOW * CHUNK}B")

    def rename(self):
        volume, name = self.spare(), self.new_name()
        self.ogee(f"volume rename {volume.name} {name}", if_repeated=[NOT_FOUND, CONFLICT])
        volume.name = name

    def undelete(self):
        volume = self.spare()
        self.remove(volume, options="")
        self.ogee(f"trash restore {volume.name}", if_repeated=[NOT_FOUND])
        self.add(volume.name, volume.content).snapshots = volume.snapshots

    def move(self):
        volume = self.any_volume()
        self.wait_until_without(volume, "backup")
        start_move(self.ogee, volume.name)
        return volume

    def cancel_move(self):
        volume = self.move()
        time.sleep(self.rng.uniform(0, 2))
        # It may just have arrived.
        self.ogee(f"volume move {volume.name} --cancel", may_end=[CONFLICT])
        volume.check()

    def rekey(self):
        self.ogee(f"key rotate {self.name}")
        self.ogee(f"volume rekey --from-key {self.name}")
        # A volume keeps at most eight former keys, each for a day.
        self.fleet.admin(f"volume rekey {self.db.name} --now")
        with self.db.detached():
            pass

    def restore(self):
        backup, history = self.back_up(self.any_volume())
        self.restore_as_new(backup, history)
        self.remove_backup(backup)

    def restore_in_place(self):
        volume = self.any_volume()
        backup, history = self.back_up(volume)
        self.wait_until_without(volume, "move_task")
        with volume.detached():
            volume.content = bytearray(self.restored(backup, history, volume.name, "--replace"))
        self.remove_backup(backup)

    def restore_from_policy(self):
        def new_backup():
            [last] = [it["last_backup"] for it in self.ogee("policy volumes")
                      if it["volume"] == self.db.name]
            # The time is not exactly that of the snapshot's cut.
            return last and last["snapshot_unix_ms"] > 1000 * (began + 5) and last["backup"]

        with self.db.recorded() as history:
            began = time.time()
            backup = self.fleet.within(600, f"the policy to back up {self.db.name}", new_backup)
        self.restore_as_new(backup, history)

    def read_secondary(self):
        with self.db.recorded() as history:
            self.fleet.admin(f"mirror sync {self.db.name}")
            content = exported(self.fleet.west, self.db.name)
        history.check(f"the secondary of {self.db.name}", content)

    def fail_over_and_back(self):
        east, west, name = self.fleet.admin, self.fleet.west, self.db.name
        self.wait_until_without(self.db, "move_task")
        for old, new in (east, west), (west, east):
            old(f"mirror sync {name}")
            with self.db.detached(then_on=new.host):
                old(f"mirror demote {name}")
                new(f"mirror promote {name}")
            self.db.do_io("write")
            # Each failover adds a layer with its data. Ogee would wait until there are 32.
            new(f"volume flatten {name}")

    def trespass(self):
        [other] = set(TENANTS) - {self.name}
        for line in f"volume verify --sha256 {other}/db", f"volume clone {other}/db {self.new_name()}":
            result = self.ogee(line, may_end=[DENIED, NOT_FOUND])
            assert result is None, f"tenant {self.name} could run: ogee {line}"

    def audit(self):
        """The cluster has exactly the model's volumes, and all of its bytes."""
        listed = {it["path"] for it in self.ogee(f"volume ls {self.name}")}
        wanted = {volume.name for volume in self.volumes}
        assert listed == wanted, f"{self.name} has the volumes {listed}, not {wanted}"
        for volume in self.volumes:
            volume.check()
            for name, content in volume.snapshots.items():
                name = f"{volume.name}@{name}"
                compare(name, exported(self.ogee, name), content)

    STEPS = [create, snapshot, remove_snapshot, clone, flatten, roll_back, grow, rename, undelete,
             move, cancel_move, rekey, restore, restore_in_place, restore_from_policy, read_secondary,
             fail_over_and_back, trespass, audit]
