"""One drive fails in every way. Status names the cause and the drive, and its advice helps."""

import fcntl
import json
import os
import struct
from pathlib import Path

from harness.cli import attempt, ogee, text
from harness.commands import run
from harness.faults import LoopDisk
from harness.lan import LanHost
from harness.waiting import say, wait_for

# After this ioctl, ext4 answers with IO errors. The flag 0 flushes first.
EXT4_IOC_SHUTDOWN = 0x8004587D
MARK = b"the page that decays twice"
SMART = {"model_name": "Acme 9", "serial_number": "ZA12", "smart_status": {"passed": True},
         "nvme_smart_health_information_log": {"percentage_used": 7}}


def corrupt_marked_page(host):
    blocks, = (host.disk.data / "blocks").iterdir()
    with blocks.open("r+b") as file:
        file.seek(file.read().index(MARK))
        file.write(b"corruption")


def test_an_unhealthy_disk_is_named_with_its_cause_and_drained():
    one, two, unhealthy = hosts = [LanHost(1, 1), LanHost(2, 1), LanHost(3, 1)]
    path = unhealthy.disk.data
    disk = LoopDisk(path, 2)
    Path("smartctl").write_text(f"#!/bin/sh\necho '{json.dumps(SMART)}'\n")
    Path("smartctl").chmod(0o755)
    unhealthy.disk.env["PATH"] = f"{Path.cwd()}:{os.environ['PATH']}"
    for host in hosts:
        host.start().listed()
    ogee("pool create default --copysets 2")
    Path("image").write_bytes(MARK + os.urandom((8 << 20) - len(MARK)))
    ogee("image import image vm1 --format raw")
    content = ogee("volume verify --sha256 vm1")["sha256"]

    def expect(kind, *words):
        words = [f"chunkserver 3 on node3:{path}", "Acme 9 serial ZA12", *words]

        def is_named():
            problems = {p["kind"]: p["text"] for p in ogee("status")["problems"]}
            return all(word in problems.get(kind, "") for word in words) and problems[kind]

        say(wait_for(f"{kind} with {words}", is_named))

    def fails_to_start():
        assert unhealthy.disk.start().wait() != 0

    wait_for("a steady cluster", lambda: attempt("cluster ok-to-stop 2").returncode == 0)
    with disk.hung():
        assert attempt("cluster ok-to-stop 2").returncode == 4, "nobody writes"
        expect("disk-hung", run(f"findmnt -no SOURCE {path}"))
    assert unhealthy.listed()["drives"][0]["wear_percent"] == 7

    folder = os.open(path, os.O_RDONLY)
    fcntl.ioctl(folder, EXT4_IOC_SHUTDOWN, struct.pack("I", 0))
    os.close(folder)
    unhealthy.disk.process.wait()
    fails_to_start()
    one.mds.stop()
    one.mds.start()
    expect("disk-failed", "Input/output error")
    assert ogee("disk ls")[2]["free_bytes"] is None
    say(f"\n{text('disk ls --drives')}")

    run(f"umount {path}")
    fails_to_start()
    expect("disk-missing", "mount it")
    assert not list(path.iterdir())
    run(f"mount {disk.drive}/disk {path}; mount -o remount,ro {path}")
    fails_to_start()
    expect("disk-failed", "read-only")
    run(f"mount -o remount,rw {path}")
    unhealthy.disk.start()
    unhealthy.listed()

    # A clean stop leaves all data in the block file.
    unhealthy.disk.stop()
    blocks, = (path / "blocks").iterdir()
    with blocks.open("r+b") as file:
        file.write(os.urandom(blocks.stat().st_size))
    unhealthy.disk.start()
    unhealthy.listed()
    assert f"bad pages: chunkserver 3 on node3:{path}" in text("disk scrub start --wait")
    expect("disk-failing", "pages had read errors", "on node3: ogee disk replace 3 DEVICE")
    assert not unhealthy.listed()["out"]
    # Nobody knows yet that the failing disk has the only good copy of a page.
    for host in (one, two):
        host.disk.stop()
        corrupt_marked_page(host)
        host.disk.start()
        host.listed()
    LanHost(4, 1, "2G").start()
    expect("disk-drained", "on node3: ogee disk rm 3")
    assert (unhealthy.listed()["out"], unhealthy.listed()["copysets"]) == ("failing", 0)
    unhealthy.disk.stop()
    two.disk.stop()
    assert ogee("volume verify --sha256 vm1")["sha256"] == content
