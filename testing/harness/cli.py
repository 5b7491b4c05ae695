"""Runs the `ogee` that OGEE_BIN names. It finds its cluster through the environment.

Arguments are a list, or a line that is split at spaces.
"""

import json
import os

from .commands import capture, run
from .waiting import feed_watchdog


def use_binary(path):
    os.environ["OGEE_BIN"] = os.path.abspath(path)


def binary():
    return os.environ["OGEE_BIN"]


def command(arguments):
    return [binary(), *(arguments.split() if isinstance(arguments, str) else arguments)]


def attempt(arguments):
    """Returns the CompletedProcess of a command that may fail."""
    feed_watchdog()
    return capture(command(arguments))


def text(arguments):
    """Returns the output of a command that must succeed."""
    feed_watchdog()
    return run(command(arguments))


def ogee(line):
    """Returns the JSON of a command that must succeed."""
    return json.loads(text(f"--json {line}"))
