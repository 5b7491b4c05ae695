#!/usr/bin/env python3
"""`make test-all ONLY=cinder`: the driver under real OpenStack services. Needs root.

It installs them into ~/.cache, and runs them in namespaces of their own.
"""

import argparse
import shutil
import sys
import tempfile
import traceback
from pathlib import Path

import cases
import system
from api_tests import tempest
from cloud import Cloud
from harness import Failure, cli, linux, namespaces
from harness.waiting import say

CASES = {case.__name__: case for case in (
    tempest, cases.images, cases.pools, cases.records, cases.swap, cases.attach, cases.sharing,
    cases.migration, cases.backup, cases.crash, cases.outage)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ogee", help="the program; lib_ogee.so must be beside it")
    parser.add_argument("cases", nargs="*", default=list(CASES), help=" ".join(CASES))
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"there is no case {unknown.pop()}; choose from: {' '.join(CASES)}")
    if not namespaces.is_isolated():
        cli.use_binary(options.ogee)
    library = Path(cli.binary()).with_name("lib_ogee.so")
    if not library.exists():
        parser.error(f"{library} is missing; build the package ogee-python too")
    return run_cases(library, options.cases) if namespaces.is_isolated() else isolate()


def isolate():
    # Inside there is no network for downloads.
    system.installed()
    linux.kernel("trixie")
    linux.system()
    folder = tempfile.mkdtemp(prefix="ogee-cinder-")
    if namespaces.run_isolated(cwd=folder, reap=True) != 0:
        return f"the logs are in {folder}"
    shutil.rmtree(folder)
    return 0


def run_cases(library, names):
    namespaces.make_lan()
    cloud, failed = Cloud(library), []
    for name in (name for name in CASES if name in names):
        # Tempest expects a volume's host to stay. In a cluster, Cinder names any member there.
        if name != "tempest":
            cloud.add_volume_service("cinder-volume2")
        say(f"{name}: {CASES[name].__doc__}")
        try:
            CASES[name](cloud)
        except Failure:
            traceback.print_exc()
            failed.append(name)
    say(f"FAILED: {' '.join(failed)}" if failed else "all passed")
    return len(failed)


if __name__ == "__main__":
    sys.exit(main())
