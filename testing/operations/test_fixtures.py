"""This build opens the data of every release, as docs/guide/stability.md promises.

Each archive in testing/fixtures holds the configuration and the data folders of a killed cluster,
two backup repositories, and `expected.json`. The digests in that file come from a model, not from
Ogee. Certificates expire, so every run makes a new authority.

`--make-fixture` writes the archive of OGEE_BIN's version. Never replace that of a released version.
"""

import hashlib
import json
import os
import signal
import socket
from pathlib import Path

from harness import KIB, MIB, ROOT
from harness.cli import ogee, text
from harness.cluster import listed
from harness.commands import run
from harness.daemons import begin_faults
from harness.lan import Guest, LanHost
from harness.waiting import say, wait_for

FIXTURES = ROOT / "testing/fixtures"
# The archives name this folder, wherever the scratch folder is.
FOLDER = "/run/fixture"
REPOSITORIES = {
    "plain": f"--repo file://{FOLDER}/repo-plain",
    "encrypted": f"--repo file://{FOLDER}/repo-encrypted --key-file backup.key",
}
CONTENTS = "expected.json repo-* node?-mds node?-chunkserver node?-*.toml"


class Cluster:
    """Three hosts with TLS, each with an MDS node and a chunkserver."""

    def __init__(self):
        socket.sethostname("fixture")
        run(f"mount -t tmpfs none /run; mkdir /run/netns {FOLDER}; mount -c --bind . {FOLDER}")
        os.chdir(FOLDER)
        run(f"umask 077; echo {'0123456789abcdef' * 4} >backup.key")
        self.hosts = [LanHost(number, 3, reserve=30 * MIB) for number in (1, 2, 3)]
        self.servers = [server for host in self.hosts for server in host.servers]

    def start(self):
        def all_serve():
            for server in self.servers:
                server.process.check_running()
            return all("chunkserver serves" in host.disk.process.said() for host in self.hosts)

        for host in self.hosts:
            host.start()
        wait_for("the chunkservers", all_serve)
        listed(self.hosts)

    def stop(self, how=signal.SIGTERM):
        for server in sorted(self.servers, key=lambda server: server.kind == "mds"):
            server.stop(how)

    def check_disks(self):
        """Reads each disk's last checkpoint. A running cluster would hide a bad replica."""
        command = "admin check-disk --data --config"
        reports = [ogee(f"{command} {host.disk.name}.toml") for host in self.hosts]
        assert all(r["used_blocks"] and not r["marked_pages"] for r in reports), reports
        return reports


def digest(content):
    return hashlib.sha256(content).hexdigest()


def read(name, expected):
    """Returns all bytes of a volume or snapshot, which must have this digest."""
    text(f"image export {name} exported.raw")
    content = bytearray(Path("exported.raw").read_bytes())
    os.remove("exported.raw")
    assert digest(content) == expected, f"{name} has wrong bytes"
    return content


def write(volume, content, tag, ranges, zeros=()):
    """Changes a volume and its model. All sectors differ, but they compress well."""
    commands = []
    for offset, length in ranges:
        sectors = range(offset, offset + length, 512)
        data = b"".join(f"{volume} {tag} {at}".ljust(32).encode()[-32:] * 16 for at in sectors)
        content[offset:offset + length] = data
        Path(f"data-{offset}").write_bytes(data)
        commands.append(f"write -q -s data-{offset} {offset} {length}")
    for offset, length in zeros:
        content[offset:offset + length] = bytes(length)
        commands.append(f"write -q -z -u {offset} {length}")
    guest = Guest(volume)
    guest.qemu_io(commands)
    guest.server.stop()


def make(cluster):
    model = {}
    backups = []

    def create(volume, size, options=""):
        ogee(f"volume create {volume} --size {size} {options}")
        model[volume] = bytearray(size)

    def change(volume, tag, *ranges, zeros=()):
        write(volume, model[volume], tag, ranges, zeros)

    def snapshot(*names):
        ogee(f"snapshot create {' '.join(names)}")
        model.update({name: model[name.split("@")[0]].copy() for name in names})

    def clone(source, volume):
        ogee(f"volume clone {source} {volume}")
        model[volume] = model[source].copy()

    def back_up(volume):
        for name, options in REPOSITORIES.items():
            made = ogee(f"backup create {volume} {options}")
            backups.append({"repository": name, "id": made["backup"], "sha256": digest(model[volume])})

    cluster.start()
    ogee("pool create default --copysets 2")
    ogee("tenant create acme --size 1G --volumes 10")
    for options in REPOSITORIES.values():
        ogee(f"backup init {options}")

    # A large write, a part of a page, a write across two chunks, and the last sector.
    create("golden", 17 * MIB + 512)
    change("golden", "a", (0, 256 * KIB), (MIB + 512, 1024), (16 * MIB - 4096, 8192),
           (17 * MIB, 512))
    snapshot("golden@v1")
    change("golden", "b", (4096, 4096))
    clone("golden@v1", "vm")
    change("vm", "a", (512, 512), zeros=[(64 * KIB, 64 * KIB)])
    back_up("vm")
    snapshot("vm@deleted")
    clone("vm@deleted", "grandchild")
    ogee("snapshot rm vm@deleted --now")
    del model["vm@deleted"]
    change("vm", "b", (2 * MIB, 8192))
    back_up("vm")

    create("acme/db", MIB, "--sector-size 4096 --label team=db")
    ogee("volume set acme/db --iops 5000")
    change("acme/db", "a", (0, 16 * KIB))
    snapshot("acme/db@group", "vm@group")
    change("acme/db", "undone", (8192, 16 * KIB))
    ogee("snapshot rollback acme/db@group")
    model["acme/db"] = model["acme/db@group"].copy()
    clone("acme/db@group", "flat")
    ogee("volume flatten flat --wait")
    create("trashed", MIB)
    change("trashed", "a", (0, 4096))
    ogee("volume rm trashed")
    ogee("policy create nightly --all --at 02:00 --paused --repo main --keep last=3")
    cluster.stop()
    checkpoints = cluster.check_disks()

    say("writes that only a replay of the log brings back")
    cluster.start()
    change("vm", "logged", (1024, 512), (3 * MIB, 128 * KIB), zeros=[(8192, 4096)])
    snapshot("vm@logged")
    change("vm", "last", (3 * MIB, 4096))
    cluster.stop(signal.SIGKILL)
    assert cluster.check_disks() == checkpoints, "a checkpoint came before the kill; run it again"

    version = text("--version")
    Path("expected.json").write_text(json.dumps({
        "made_by": version,
        "sha256": {name: digest(content) for name, content in model.items()},
        "backups": backups,
    }, indent=1))
    archive = FIXTURES / f"{version.split()[1]}.tar.zst"
    # RocksDB's LOG files are for people, and describe this machine. A repository's reserve is
    # filler that does not compress, and a collection creates it again.
    run(f"""tar --create --sparse --sort=name --numeric-owner --exclude='LOG*' --exclude=reserve \
        --use-compress-program='zstd -12' --file='{archive}' {CONTENTS}""")
    say(f"{archive}: {archive.stat().st_size // KIB} KiB")


def check(cluster, archive):
    say(f"{archive.name}: read")
    run(f"rm -rf {CONTENTS}; tar --extract --file='{archive}'")
    expected = json.loads(Path("expected.json").read_text())
    digests = expected["sha256"]
    volumes = [name for name in digests if "@" not in name]
    cluster.check_disks()
    cluster.start()
    ogee("trash restore trashed")
    model = {name: read(name, sha256) for name, sha256 in digests.items()}
    info = ogee("volume show acme/db")
    assert info["sector_bytes"] == 4096 and info["labels"] == {"team": "db"}, info
    assert info["limits"]["iops"]["rate"] == 5000, info
    assert [tenant["quota"]["volumes"] for tenant in ogee("tenant ls")] == [10]
    assert len(ogee("policy ls")) == 1

    say("finalise and write")
    ogee("cluster upgrade --finalize")
    for volume in volumes:
        write(volume, model[volume], "new", [(4096, 4096), (192 * KIB, 128 * KIB)])
        digests[volume] = digest(model[volume])

    say("back up and restore")
    backups = expected["backups"]
    for name, options in REPOSITORIES.items():
        made = ogee(f"backup create vm {options}")
        backups.append({"repository": name, "id": made["backup"], "sha256": digests["vm"]})
        ogee(f"backup gc {options}")
    for number, backup in enumerate(backups):
        ogee(f"backup restore {backup['id']} restored{number} {REPOSITORIES[backup['repository']]}")
        digests[f"restored{number}"] = backup["sha256"]

    say("compare the replicas that replayed their logs")
    wait_for("all replicas", lambda: ogee("status")["copysets_degraded"] == 0)
    views = ogee("volume verify vm")
    assert len(views) == 3 and all(v["pages"] and not v["bad_pages"] for v in views), views

    say("restart and read")
    cluster.stop()
    cluster.check_disks()
    cluster.start()
    for name, sha256 in digests.items():
        read(name, sha256)
    cluster.stop()


def test_the_fixtures_of_every_release_open(pytestconfig):
    # Every fixture begins with a crash.
    begin_faults()
    cluster = Cluster()
    if pytestconfig.getoption("make_fixture"):
        make(cluster)
    archives = sorted(FIXTURES.glob("*.tar.zst"))
    assert archives, f"{FIXTURES} has no archive"
    for archive in archives:
        check(cluster, archive)
