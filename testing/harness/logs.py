"""Checks the daemons' logs, by the same rules as testing/kit/src/logs.rs.

A panic is always a failure. A warning or an error is one until the test announces its first fault.
"""

import functools
import re
from pathlib import Path

from . import ROOT, Failure


@functools.cache
def harmless():
    """The messages that an overloaded machine can cause. Rust and Python share one list."""
    source = (ROOT / "testing/kit/src/logs.rs").read_text()
    lists = re.findall(r"const ABOUT_\w+: [^=]*=\s*\[(.*?)\];", source, re.DOTALL)
    assert lists, "logs.rs no longer has the lists of harmless messages"
    return [*re.findall(r'"([^"]+)"', " ".join(lists)), "OGEE_DISK_FAULTS"]


class LogCheck:
    """Watches the logs in the current folder. It is inactive until the plugin calls `start`."""

    def __init__(self):
        self.start("", is_strict=False)

    def start(self, patterns, is_strict, expected=()):
        self.patterns, self.is_strict, self.expected = patterns.split(), is_strict, expected

    def files(self):
        found = (file for pattern in self.patterns for file in Path().glob(pattern))
        # RocksDB gives its binary logs numbers as names.
        return sorted(file for file in found if not file.stem.isdigit())

    def is_unexpected(self, line):
        is_warning = line.split(None, 2)[1:2] in (["WARN"], ["ERROR"])
        is_suspect = " panicked at " in line or (is_warning and self.is_strict)
        return is_suspect and not any(text in line for text in (*harmless(), *self.expected))

    def check(self):
        found = []
        for file in self.files():
            # The last line may still be incomplete, and lack the expected words.
            lines = file.read_text(errors="replace").split("\n")[:-1]
            found += [f"{file}: {line}" for line in lines if self.is_unexpected(line)][:5]
        if found:
            raise Failure("\n".join(["unexpected messages in the logs:", *found]))

    def begin_faults(self):
        """Checks the logs so far, and allows any warning from now on."""
        if self.is_strict:
            self.check()
        self.is_strict = False


log_check = LogCheck()
