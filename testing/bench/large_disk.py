"""A benchmark: what a start, small IO and a deletion cost a chunkserver with a full disk of 8 TB.

Usage: large_disk.py [GIB]. The volume has that size, 6300 by default. `make bench ONLY=large-disk`.
FILL_DISK names the program `fill-disk`. The disk is a sparse file, and takes 1.2 GiB for each TiB.
"""

import contextlib
import json
import os
import re
import signal
import sys
import time
import urllib.request
from pathlib import Path

from harness import KIB, MIB
from harness.cli import ogee
from harness.cluster import DISK_METRICS
from harness.commands import run
from harness.daemons import Daemon
from harness.lan import Guest, LanHost, run_script
from harness.waiting import say, wait_for

GIB = 1 << 30
SIZE_GIB = int(sys.argv[1] if len(sys.argv) > 1 else 6300)
IOS = 20_000
READ_BYTES_MAX = 16 * KIB


def proc(host, file, field):
    text = Path(f"/proc/{host.disk.process.pid}/{file}").read_text()
    return int(re.search(rf"^{field}:\s*(\d+)", text, re.MULTILINE)[1])


def cpu_seconds(host):
    fields = Path(f"/proc/{host.disk.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def used_gib(host):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    page = opener.open(f"http://{host.ip}:{DISK_METRICS}/metrics").read().decode()
    return int(re.search(r"^ogee_store_used_block_bytes (\d+)", page, re.MULTILINE)[1]) / GIB


def fio(guest, options):
    """Only the first page of each MiB is readable: see fill-disk.rs."""
    return f"""fio --name=guest --ioengine=nbd --uri={guest.uri} --thread --bs=4k --blockalign=1m
        --norandommap --randrepeat=0 --random_generator=tausworthe64 --output-format=json
        --output=fio.json {options}""".split()


def fio_result(kind):
    report = Path("fio.json").read_text()
    job = json.loads(report[report.index("{"):])["jobs"][0]
    assert job["error"] == 0, job
    return job[kind]


def make_disk():
    host = LanHost(1, 1)
    run(f"""truncate -s {max(8 * 10**12, SIZE_GIB * GIB * 9 // 8)} disk.img
        mkfs.xfs -q -l size=64m disk.img; mount -o discard disk.img {host.disk.data}""")
    host.start().listed()
    ogee("pool create default --copysets 16 --replicas 1")
    ogee(f"volume create large --size {SIZE_GIB}G")
    ogee("volume bench large --rw write --ramp 0 --number-ios 1")
    host.stop()
    signal.alarm(0)  # This takes minutes. The next step starts the watchdog again.
    run([os.environ["FILL_DISK"], SIZE_GIB, host.mds.data, host.disk.data], timeout=3600)
    say(f"the index of {SIZE_GIB} GiB has {run(f'du -sm {host.disk.data}/meta').split()[0]} MiB")
    return host


def start(host):
    began = time.monotonic()
    host.start().disk.process.wait_to_say("chunkserver serves")
    say(f"start: {time.monotonic() - began:.1f} s, {cpu_seconds(host):.1f} s of CPU, "
        f"{proc(host, 'status', 'VmRSS') * KIB // MIB} MiB")
    wait_for("the leaders", lambda: host.listed()["leaders"] == 16)


def small_io(host, guest, kind, gib):
    """Begins with a cold page cache. Returns the bytes from the device for each request."""
    run(f"""cd {host.disk.data}; sync -f .
        for file in blocks/* meta/*.sst; do dd if=$file iflag=nocache count=0 || true; done""")

    def counters():
        return proc(host, "io", "rchar"), proc(host, "io", "read_bytes"), cpu_seconds(host)

    before = counters()
    run(fio(guest, f"--rw=rand{kind} --iodepth=16 --offset=1g --size={gib}g --number_ios={IOS}"))
    asked, fetched, cpu = ((now - then) / IOS for now, then in zip(counters(), before))
    # The file system answers a read of our unwritten blocks by itself.
    fetched += 4 * KIB if kind == "read" else 0
    say(f"4 KiB {kind}s over {gib} GiB: {fio_result(kind)['iops']:.0f} IOPS; each reads "
        f"{asked / KIB:.1f} KiB, {fetched / KIB:.1f} KiB from the device, "
        f"in {cpu * 1e6:.0f} us of CPU")
    return fetched


@contextlib.contextmanager
def writing(guest, when):
    load = fio(guest, "--rw=randwrite --rate_iops=100 --time_based --runtime=1d")
    with Daemon("fio", load) as writer:
        yield
        writer.send_signal(signal.SIGINT)
        writer.wait()
    waits = fio_result("write")["clat_ns"]
    say(f"another volume's writes {when}: p99 {waits['percentile']['99.000000'] / 1e6:.0f} ms, "
        f"longest {waits['max'] / 1e6:.0f} ms")


def delete(host):
    ogee("volume create other --size 1G")
    guest = Guest("other")
    guest.qemu_io(f"write {chunk * 16}M 4k" for chunk in range(64))
    with writing(guest, "before"):
        time.sleep(20)
    began, cpu = time.monotonic(), cpu_seconds(host)

    def wait_until_free(percent):
        left = SIZE_GIB * (100 - percent) / 100 + 1
        wait_for(f"{percent} % to be free", lambda: used_gib(host) < left, pause=0.5)
        say(f"{percent} % is free after {time.monotonic() - began:.0f} s, "
            f"and {cpu_seconds(host) - cpu:.0f} s of CPU")

    with writing(guest, "during the deletion"):
        ogee("volume rm large --now")
        for percent in range(1, 6):
            wait_until_free(percent)
    # Without a guest, the deletion does not rest.
    for percent in range(10, 101, 10):
        wait_until_free(percent)
    say(f"most memory: {proc(host, 'status', 'VmHWM') * KIB // MIB} MiB")


def story():
    host = make_disk()
    start(host)
    guest = Guest("large")
    read_bytes = [small_io(host, guest, "read", gib) for gib in (1, SIZE_GIB - 1)]
    for gib in (1, SIZE_GIB - 1):
        small_io(host, guest, "write", gib)
    guest.server.stop()
    delete(host)
    host.stop()
    start(host)
    assert max(read_bytes) <= READ_BYTES_MAX, read_bytes


run_script(story)
