"""A volume on NBD, and the model of what it must hold.

Only a *window* at the start of each chunk is written, so that little data reaches many copysets.
A volume's *content* is these windows in a row. Its length thus tells the volume's size.
"""

import contextlib
import itertools
import random
import threading
import time
from pathlib import Path

import nbd

from fleet import NOT_FOUND, Shell
from harness import KIB, MIB, Failure

CHUNK, WINDOW = 16 * MIB, 2 * MIB
numbers = itertools.count(1)


def compare(what, found, wanted, window=WINDOW, start=0):
    """Both are content from `start` on.

    >>> compare("db", bytes(WINDOW) + b"x", bytes(WINDOW + 1))
    Traceback (most recent call last):
    harness.Failure: db has 1 wrong sectors; the one at byte 16777216 begins with 78, not 00
    """
    if found == wanted:
        return
    if len(found) != len(wanted):
        raise Failure(f"{what} has {len(found) // window} chunks, not {len(wanted) // window}")
    bad = [at for at in range(0, len(found), 512) if found[at:at + 512] != wanted[at:at + 512]]
    at = bad[0]
    raise Failure(f"{what} has {len(bad)} wrong sectors; the one at byte "
                  f"{offset_of(start + at, window)} begins with {found[at:at + 8].hex()}, "
                  f"not {wanted[at:at + 8].hex()}")


def offset_of(position, window):
    return position // window * CHUNK + position % window


def exported(shell, name):
    """The content of a volume or snapshot, as `ogee export` reads it."""
    file = Path(f"share/export{next(numbers)}.raw")
    shell(f"export {name} /{file}")
    content = b""
    with file.open("rb") as image:
        while window := image.read(WINDOW):
            content += window
            is_blank = image.read(CHUNK - WINDOW) == bytes(CHUNK - WINDOW)
            assert is_blank, f"{name} has data that nobody has written, before byte {image.tell()}"
    file.unlink()
    return content


class History:
    """The states that a volume had while a copy of it was made. The copy must be one of them.

    >>> history = History(b"aa")
    >>> history.writes += [(0, b"b"), (1, b"c")]
    >>> [history.has(copy) for copy in (b"aa", b"ba", b"bc", b"ac")]
    [True, True, True, False]
    """

    def __init__(self, content):
        self.first, self.writes = bytes(content), []

    def has(self, content):
        state = bytearray(self.first)
        for at, data in [(0, b""), *self.writes]:
            state[at:at + len(data)] = data
            if state == content:
                return True
        return False

    def check(self, name, content):
        if not self.has(content):
            compare(f"{name} is none of the {len(self.writes) + 1} states that its source had "
                    "meanwhile. Compared with the first, it", content, self.first)
        return content


class Volume:
    """One thread may call `do_io` while another does the rest. It is attached from the start."""

    def __init__(self, fleet, name, content, window=WINDOW):
        self.fleet, self.name, self.content, self.window = fleet, name, bytearray(content), window
        self.rng, self.lock, self.snapshots = random.Random(name), threading.RLock(), {}
        self.nbd = self.history = self.waits_since = None
        self.attach()

    def attach(self, host=None):
        self.shell = Shell(self.fleet, host or self.fleet.hv1)
        self.socket = self.shell(f"nbd attach {self.name}")["socket"]
        connection = nbd.NBD()
        connection.connect_unix(str(self.shell.host.path(self.socket)))
        size, wanted = connection.get_size(), offset_of(len(self.content), self.window)
        assert size == wanted, f"{self.name} has {size} bytes, not {wanted}"
        self.nbd = connection

    def detach(self):
        with self.lock:
            self.nbd.shutdown()
            self.nbd = None
        self.shell(f"nbd detach --socket {self.socket}", if_repeated=[NOT_FOUND])

    @contextlib.contextmanager
    def detached(self, then_on=None):
        self.detach()
        yield
        self.attach(then_on)
        self.check()

    @contextlib.contextmanager
    def recorded(self):
        with self.lock:
            self.history = History(self.content)
        yield self.history
        with self.lock:
            self.history = None

    def request(self, kind, at, length):
        """Returns its seconds. Does nothing while the volume is detached."""
        offset = offset_of(at, self.window)
        data = self.rng.randbytes(length) if kind == "write" else bytes(length)
        with self.lock:
            if not self.nbd:
                return 0
            self.waits_since = began = time.monotonic()
            try:
                if kind == "read":
                    found = self.nbd.pread(length, offset)
                    compare(self.name, found, self.content[at:at + length], self.window, at)
                elif kind == "write":
                    self.nbd.pwrite(data, offset)
                else:
                    self.nbd.zero(length, offset)
            except nbd.Error as error:
                raise Failure(f"{self.name}: {kind} of {length} at {offset}: {error}") from None
            self.waits_since = None
            if kind != "read":
                self.content[at:at + length] = data
                if self.history:
                    self.history.writes.append((at, data))
            return time.monotonic() - began

    def do_io(self, kind=None):
        """One random request. It lies within one MiB, so no snapshot may hold a part of it."""
        kind = kind or self.rng.choices(["read", "write", "zero"], [45, 52, 3])[0]
        length = self.rng.choices([512, 4 * KIB, 32 * KIB, 256 * KIB], [10, 70, 17, 3])[0]
        with self.lock:
            at = self.rng.randrange(0, len(self.content), length)
            return kind, self.request(kind, at, length)

    def sweep(self, kind):
        for at in range(0, len(self.content), MIB):
            self.request(kind, at, MIB)

    def check(self):
        self.sweep("read")
