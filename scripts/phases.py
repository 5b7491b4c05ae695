#!/usr/bin/env python3
"""Says where the time of `make test` and `make lint` goes.

    phases.py run NAME COMMAND...   runs a phase, prints its time and notes it
    phases.py reset                 forgets the notes
    phases.py report [JUNIT...]     prints the notes, and the slowest tests of nextest's reports
"""
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

NOTES = Path(os.environ.get("CARGO_TARGET_DIR", "target")) / "phases"
SLOWEST = 10


def run(name, *command):
    # Ctrl-C reaches the command too, and we end when it has cleaned up.
    signal.signal(signal.SIGINT, lambda *_: None)
    began = time.monotonic()
    code = subprocess.call(command)
    minutes, seconds = divmod(round(time.monotonic() - began), 60)
    line = f"{minutes:4} min {seconds:2} s  {name}{' (failed)' if code else ''}"
    print(line)
    NOTES.parent.mkdir(parents=True, exist_ok=True)
    with NOTES.open("a") as notes:
        print(line, file=notes)
    sys.exit(code if code >= 0 else 128 - code)


def reset():
    NOTES.unlink(missing_ok=True)


def report(*junit_files):
    for file in junit_files:
        suite = ElementTree.parse(file).getroot()
        tests = sorted(suite.iter("testcase"), key=lambda test: -float(test.get("time")))
        print(f"\nThe slowest of {len(tests):,} {suite.get('name')}:")
        for test in tests[:SLOWEST]:
            print(f"{float(test.get('time')):11.0f} s  {test.get('classname')} {test.get('name')}")
    print(f"\nPhases:\n{NOTES.read_text()}", end="")


if __name__ == "__main__":
    actions = {"run": run, "reset": reset, "report": report}
    if len(sys.argv) < 2 or sys.argv[1] not in actions:
        sys.exit(__doc__)
    actions[sys.argv[1]](*sys.argv[2:])
