"""The systems that the benchmark compares. BENCHMARKS.md describes their settings: keep it true.

Each one offers a volume on the vhost-user socket SOCKET. The ExitStack `cleanup` stops it.
"""

import contextlib
import json
import os
import shutil

from harness import Failure
from harness.cli import binary, text
from harness.cluster import Host, listed
from harness.commands import run
from harness.daemons import Daemon
from harness.namespaces import SUBNET, on_host
from harness.waiting import eventually, wait_for
from testbed import CLIENT, HERE, IN_CHROOT, LOGS, STORAGE_HOSTS, WORK, running, uncached

SOCKET = WORK / "vhost.sock"
# Each shard of the cache must hold its uneven share of the volume. Most of it stays unused.
OSD_CONF = """osd_op_queue = wpq
bluestore_cache_autotune = false
bluestore_cache_size = 8G
bluestore_cache_meta_ratio = 0.2
bluestore_cache_kv_ratio = 0.16
bluestore_cache_kv_onode_ratio = 0.04"""


@contextlib.contextmanager
def back_end(name, *command):
    SOCKET.unlink(missing_ok=True)
    with running(Daemon(LOGS / name, [*on_host(CLIENT), *command])):
        wait_for(f"the socket of {name}", SOCKET.is_socket)
        yield


def storage_daemon(blockdev, writethrough="off"):
    export = f"vhost-user-blk,id=e,node-name=d,writable=on,writethrough={writethrough}"
    return back_end("qemu-storage-daemon", *IN_CHROOT, "qemu-storage-daemon",
                    "--blockdev", f"{blockdev},node-name=d",
                    "--export", f"{export},addr.type=unix,addr.path={SOCKET}")


class Ogee:
    def __init__(self, options, cleanup):
        home = WORK / "ogee"
        home.mkdir()
        cleanup.callback(shutil.rmtree, home)
        self.hosts = [Host(number, 1, folder=home, logs=LOGS) for number in STORAGE_HOSTS]
        # The load generator outlives these certificates.
        cleanup.callback(os.environ.pop, "OGEE_TLS_DIR")
        for host in self.hosts:
            for server in host.servers:
                cleanup.enter_context(running(server.start()))
        listed(self.hosts)
        text("pool create default")
        eventually(self.check_health)
        text(f"volume create data --size {options.size_mib}M")

    def check_health(self):
        text("status --exit-code")

    def serve(self, _variant):
        return back_end("vhost-blk", binary(), "daemon", "vhost-blk", "data", "--socket", SOCKET)

    def uncached(self):
        return uncached(WORK / "ogee")


class Ceph:
    def __init__(self, options, cleanup):
        home = WORK / "ceph"
        self.conf = home / "ceph.conf"
        script = [*on_host(CLIENT), *IN_CHROOT, f"OGEE_BENCH_SUBNET={SUBNET}",
                  f"OGEE_BENCH_OSD_GIB={2 + options.size_mib // 512}",
                  f"OGEE_BENCH_OSD_CONF={OSD_CONF}", shutil.copy(HERE / "ceph.sh", WORK)]
        cleanup.callback(run, [*script, "purge", home])
        cleanup.callback(shutil.copytree, home / "log", LOGS / "ceph")
        run([*script, "up", home], timeout=600)
        self.ask("ceph osd set noscrub")
        self.ask("ceph osd set nodeep-scrub")
        # A guest's first flush turns the client cache on, but the generator never flushes.
        self.ask("ceph config set client rbd_cache_writethrough_until_flush false")
        self.ask(f"rbd create data --size {options.size_mib}M")

    def ask(self, line):
        return run([*on_host(CLIENT), *IN_CHROOT, f"CEPH_CONF={self.conf}", *line.split()])

    def check_health(self):
        status = json.loads(self.ask("ceph status -f json"))
        states = {group["state_name"] for group in status["pgmap"]["pgs_by_state"]}
        if states != {"active+clean"} or status["osdmap"]["num_up_osds"] != len(STORAGE_HOSTS):
            raise Failure(f"Ceph is not healthy: {states}, {status['osdmap']}")

    def serve(self, variant):
        # QEMU sets `rbd_cache` to the opposite of `cache.direct`.
        direct = "off" if variant == "ceph-cache" else "on"
        return storage_daemon(f"rbd,pool=rbd,image=data,conf={self.conf},cache.direct={direct}")

    @contextlib.contextmanager
    def uncached(self):
        self.ask("ceph tell osd.* config set bluestore_default_buffered_read false")
        self.ask("ceph tell osd.* cache drop")
        yield
        self.ask("ceph tell osd.* config set bluestore_default_buffered_read true")


class LocalFile:
    def __init__(self, options, cleanup):
        self.path = WORK / "local.img"
        run(["truncate", f"--size={options.size_mib}M", self.path])
        cleanup.callback(self.path.unlink)

    def check_health(self):
        """A file has no replicas to lose."""

    def serve(self, _variant):
        return storage_daemon(f"file,filename={self.path},cache.direct=on,aio=native", "on")
