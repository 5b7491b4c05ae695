"""A verifying writer on ext4, while gateways are killed, frozen and cut off.

The guest connects with the printed line. The pauses are printed, not judged.
"""

import contextlib
import random
import signal
import time

from harness.cluster import DISK_PORT, MDS_PORT
from harness.waiting import say, wait_for
from nvme.rig import PORT, frozen
from nvme.writer import Writer

ALL_PORTS = PORT, MDS_PORT, DISK_PORT
# The writer must continue while one of these lasts.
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


def test_ext4_through_faults(rig, seed, pytestconfig):
    chance = random.Random(f"{seed} {rig.suite}")
    disk = rig.disk().connect_as_printed()
    writer = Writer(disk)
    names = chance.sample(list(FAULTS), len(FAULTS))
    for number in range(pytestconfig.getoption("faults")):
        writer.goes_on()
        name, (owner, passive) = names[number % len(names)], disk.gateways()
        # Each fault first hits the owner for as long as a takeover needs.
        shapes = ["owner"] * 3 + ["owner, briefly"] * 2 + ["passive", "both"]
        shape = "owner" if number < len(names) else chance.choice(shapes)
        say(f"fault {number + 1}: {name} ({shape})")
        with contextlib.ExitStack() as lasting:
            for gateway in {"passive": [passive], "both": [owner, passive]}.get(shape, [owner]):
                lasting.enter_context(FAULTS[name](gateway))
            if shape in ("owner", "passive"):
                say(f"  the writer continued after {writer.goes_on():.1f} s")
            if shape == "owner":
                wait_for("the takeover", lambda: disk.gateways()[0] is passive)
                writer.goes_on()
            else:
                # So it may end at any step of a takeover.
                time.sleep(chance.uniform(0, 12))
        rig.wait_for_gateways()
        disk.wait_for_paths()
    writer.finish()


def test_stops_and_upgrades_under_a_writer(rig):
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
