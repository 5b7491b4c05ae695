#!/usr/bin/env python3
"""Tests Ogee under libvirt on two hypervisors: the cases of cases.py, then walk.py's random steps.

Needs root. `make test-all ONLY=libvirt` runs it; docs/internals/testing.md says more.
"""

import argparse
import logging
import os
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.dont_write_bytecode = True

import images
from cases import CASES, check_all
from harness.namespaces import interrupt_on, is_isolated, run_isolated
from harness.waiting import say
from hosts import Rig
from vms import PROTOCOLS
from walk import Walk


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    add, names = parser.add_argument, [*CASES, "walk"]
    add("cases", nargs="*", metavar="CASE", default=names,
        help=f"all by default: {', '.join(names)}; or none")
    add("--ogee", required=True, type=os.path.abspath, metavar="PATH", help="the program to test")
    add("--protocol", choices=PROTOCOLS, help="only this kind of disk")
    add("--seed", type=int, default=random.randrange(10**6), help="of the walk")
    add("--steps", type=int, default=200, help="of the walk; 0 leaves it out")
    add("--takeover-seconds", type=int, default=20, help="raise it on a very busy machine")
    add("--keep", action="store_true", help="stay up at the first failure or the end, until Ctrl-C")
    add("--folder", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if unknown := set(args.cases) - {*names, "none"}:
        parser.error(f"no case is called {unknown.pop()}; --help lists them")
    if not os.access(args.ogee, os.X_OK):
        parser.error(f"{args.ogee} is not a program")
    if os.geteuid() != 0:
        parser.error("it needs root; type make test-all ONLY=libvirt")
    return args


def selected(args):
    """Yields the title, the function and the protocols of each test."""
    def walk(rig, protocols):
        Walk(rig, protocols, args.seed).run(args.steps)

    protocols = [args.protocol] if args.protocol else PROTOCOLS
    for name in args.cases:
        if name == "walk" and args.steps:
            yield f"walk --seed {args.seed}", walk, protocols
        elif name in CASES:
            function, takes_all = CASES[name]
            if takes_all:
                yield name, function, protocols
            else:
                yield from ((f"{name} --protocol {it}", function, [it]) for it in protocols)


def run_tests(rig, args):
    """Returns the titles of those that have failed."""
    failed = []
    for title, function, protocols in selected(args):
        say(title)
        logging.info("==== %s", title)
        began = time.monotonic()
        try:
            function(rig, protocols)
            check_all(rig.vms)
            rig.clear()
            # An earlier failure may have left something.
            if not failed:
                rig.check_nothing_is_served()
            say(f"PASS {title} in {time.monotonic() - began:.0f} s")
        except Exception as error:
            logging.exception("FAIL %s", title)
            frames = traceback.extract_tb(error.__traceback__)
            places = " ".join(f"{Path(it.filename).name}:{it.lineno}" for it in frames)
            say(f"FAIL {title}: {str(error).strip()}\n    at {places}")
            failed.append(title)
            if args.keep:
                break
            rig.clear()
    return failed


def inside(args):
    os.chdir(args.folder)
    os.umask(0o022)
    logs = Path(f"{args.folder}.logs")
    logs.mkdir()
    logging.basicConfig(filename=logs / "commands.log", level=logging.INFO,
                        format="%(asctime)s %(message)s")
    rig = Rig(args.takeover_seconds)
    try:
        rig.start(args.ogee)
        say(f"up; for a shell on a host, type {args.folder}/on hv1 (or hv2, node1)")
        failed = run_tests(rig, args)
        say(f"FAILED: {'; '.join(failed)}" if failed else "all passed")
        if args.keep:
            say(f"the rig stays up until you type Ctrl-C or delete {args.folder}/on")
            while Path("on").exists():
                time.sleep(1)
        return 1 if failed else 0
    except KeyboardInterrupt:
        return 130
    finally:
        rig.stop(logs)


def main():
    args = parse_arguments()
    if is_isolated():
        return inside(args)
    # These need the network.
    images.host_system()
    images.kernel()
    if any(name.startswith("cloud_init") for name in args.cases):
        images.cloud_image()
    # Ctrl-C also reaches the process inside, which needs time to save the journals.
    signal.signal(signal.SIGINT, lambda *_: None)
    interrupt_on(signal.SIGTERM)
    parent = os.environ.get("OGEE_TEST_DIR", "/var/tmp")
    with tempfile.TemporaryDirectory(prefix="ogee-libvirt-", dir=parent) as folder:
        code = run_isolated("--folder", folder, reap=True)
    if code == 0:
        shutil.rmtree(f"{folder}.logs")
    else:
        say(f"the commands, journals and consoles are in {folder}.logs")
    return code


if __name__ == "__main__":
    sys.exit(main())
