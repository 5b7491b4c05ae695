"""Processes in the background, and their logs."""

import os
import re
import subprocess
from pathlib import Path

from . import TIMEOUT_SECONDS, Failure
from .commands import words
from .logs import log_check
from .waiting import wait_for


class Daemon(subprocess.Popen):
    """A process that appends its output to `{stem}.log`. The end of a `with` block kills it."""

    def __init__(self, stem, command, stdin=subprocess.DEVNULL, env=None):
        self.log = Path(f"{stem}.log").absolute()
        self.name = self.log.stem
        # Signals must reach the program, not a shell.
        command = f"exec {command}" if isinstance(command, str) else command
        with self.log.open("ab") as log:
            self.log_start = log.tell()
            super().__init__(words(command), stdin=stdin, stdout=log, stderr=log,
                             env=os.environ | (env or {}))

    def __exit__(self, *_):
        self.kill()
        self.wait()

    def said(self):
        """Its output so far, without that of earlier processes in the same log."""
        with self.log.open("rb") as log:
            log.seek(self.log_start)
            return log.read().decode(errors="replace")

    def complaints(self):
        """Its warnings and errors, without the time."""
        found = re.findall(r"^\S+Z +((?:WARN|ERROR) .*)$", self.said(), re.MULTILINE)
        return list(dict.fromkeys(found))

    def failure(self, what):
        return Failure(f"{self.name} {what}: {self.said()[-400:]}")

    def check_running(self):
        if self.poll() is not None:
            raise self.failure(f"ended with exit code {self.returncode}")

    def wait_to_say(self, text, timeout=TIMEOUT_SECONDS):
        """Waits until its output has this text. It must not end meanwhile."""
        try:
            wait_for(f"{text!r} in {self.log.name}",
                     lambda: text in self.said() or self.poll() is not None, timeout=timeout)
        except Failure:
            raise self.failure(f"did not say {text!r} in {timeout} s") from None
        self.check_running()

    def stop(self, timeout=TIMEOUT_SECONDS):
        """Ends it as an operator does. Its exit code must be 0."""
        self.terminate()
        try:
            code = self.wait(timeout)
        except subprocess.TimeoutExpired:
            raise self.failure(f"did not end in {timeout} s after SIGTERM") from None
        if code != 0:
            raise self.failure(f"ended with exit code {code}")


def begin_faults():
    """Announces the first fault. Until then, no daemon of a scenario may log a warning."""
    log_check.begin_faults()
