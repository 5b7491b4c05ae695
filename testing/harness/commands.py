"""Runs a command to its end.

A command is a list of words, or a script for bash that stops at its first error. To get a
transcript of all commands and their output, turn on `logging` at level INFO.
"""

import logging
import subprocess

from . import TIMEOUT_SECONDS, Failure

transcript = logging.getLogger(__name__)


def words(command):
    return ["bash", "-ec", command] if isinstance(command, str) else list(map(str, command))


def shown(command):
    return command if isinstance(command, str) else " ".join(words(command))


def capture(command, stdin="", timeout=TIMEOUT_SECONDS, stderr=subprocess.PIPE):
    """Returns the CompletedProcess of a command that may fail."""
    transcript.info("$ %s", shown(command))
    try:
        done = subprocess.run(words(command), input=stdin, stdout=subprocess.PIPE, stderr=stderr,
                              text=True, errors="replace", timeout=timeout)
    except subprocess.TimeoutExpired as error:
        said = ((error.stdout or b"") + (error.stderr or b"")).decode(errors="replace")
        transcript.info("%s", said)
        raise Failure(f"{shown(command)} did not end in {timeout} s: {said[-400:]}") from error
    transcript.info("%s%s", done.stdout, done.stderr or "")
    return done


def run(command, stdin="", timeout=TIMEOUT_SECONDS):
    """Returns the stripped output of a command that must succeed."""
    done = capture(command, stdin, timeout)
    if done.returncode != 0:
        said = (done.stdout[-2000:] + done.stderr[-2000:]).strip()
        raise Failure(f"{shown(command)} ended with exit code {done.returncode}: {said}")
    return done.stdout.strip()


def succeeds(command):
    return capture(command).returncode == 0
