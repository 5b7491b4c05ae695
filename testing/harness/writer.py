"""The verifying writer for tests that run on a host. Guests use verify.c.

A `Model` knows what a volume must contain. A `Volume` sends NBD requests and checks them against
its model, and a `Writer` keeps such requests going in the background. Every write has new random
content, so a lost, stale or misplaced write cannot go unnoticed when its range is read.
"""

import contextlib
import random
import threading
import time

from . import KIB, MIB, Failure
from .waiting import wait_for

PAGE, CHUNK = 4 * KIB, 16 * MIB


def offset_of(position, window):
    """Where a position of the content is on the volume.

    A test can use only a window at the start of each chunk, so that little data reaches many
    copysets. The content is then these windows in a row.
    """
    return position // window * CHUNK + position % window


def compare(what, found, wanted, window=CHUNK, start=0):
    """Both are content from the position `start` on."""
    if found == wanted:
        return
    if len(found) != len(wanted):
        raise Failure(f"{what} has {len(found)} bytes of content, not {len(wanted)}")
    bad = [at for at in range(0, len(found), 512) if found[at:at + 512] != wanted[at:at + 512]]
    at = bad[0]
    raise Failure(f"{what} has {len(bad)} wrong sectors; the one at byte "
                  f"{offset_of(start + at, window)} begins with {found[at:at + 8].hex()}, "
                  f"not {wanted[at:at + 8].hex()}")


class SparseContent:
    """Replaces a bytearray for a large volume, of which only the pages that we wrote are known."""

    def __init__(self, size):
        self.size, self.pages = size, {}

    def __len__(self):
        return self.size

    def __getitem__(self, part):
        """None unless the whole range is known."""
        pages = [self.pages.get(at) for at in range(part.start, part.stop, PAGE)]
        return None if None in pages else b"".join(pages)

    def __setitem__(self, part, data):
        assert part.start % PAGE == 0 == len(data) % PAGE, "it holds only whole pages"
        self.pages.update({part.start + at: data[at:at + PAGE] for at in range(0, len(data), PAGE)})


class History:
    """The states that a volume had while a copy of it was made. The copy must be one of them."""

    def __init__(self, content, window):
        self.first, self.window, self.writes = bytes(content), window, []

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
                    "meanwhile. Compared with the first, it", content, self.first, self.window)
        return content


class Model:
    """`content` is a bytearray or a SparseContent, and holds all acknowledged writes."""

    def __init__(self, name, content, window=CHUNK):
        self.name, self.content, self.window, self.history = name, content, window, None

    def knows(self, at, length):
        return self.content[at:at + length] is not None

    def has_read(self, at, found, length):
        wanted = self.content[at:at + length]
        assert wanted is not None, f"nothing has been written at {at}"
        compare(self.name, found, wanted, self.window, at)

    def has_written(self, at, data):
        self.content[at:at + len(data)] = data
        if self.history:
            self.history.writes.append((at, data))

    def known_ranges(self):
        if isinstance(self.content, SparseContent):
            return [(at, PAGE) for at in sorted(self.content.pages)]
        return [(at, min(MIB, len(self.content) - at)) for at in range(0, len(self.content), MIB)]


class Volume(Model):
    """A volume on NBD. Several threads may use it, and their requests take turns."""

    def __init__(self, name, content, window=CHUNK):
        super().__init__(name, content, window)
        self.rng, self.lock = random.Random(), threading.RLock()
        self.nbd = self.waits_since = None

    def connect(self, uri):
        """Without `content`, the model starts with no knowledge of the volume."""
        # Not every rig that uses a Model has libnbd.
        import nbd

        connection, self.nbd_error = nbd.NBD(), nbd.Error
        connection.connect_uri(uri)
        if self.content is None:
            self.content = SparseContent(connection.get_size())
        size, wanted = connection.get_size(), offset_of(len(self.content), self.window)
        assert size == wanted, f"{self.name} has {size} bytes, not {wanted}"
        self.nbd = connection
        return self

    def disconnect(self):
        with self.lock:
            self.nbd.shutdown()
            self.nbd = None

    @contextlib.contextmanager
    def recorded(self):
        """Yields the History of the block."""
        with self.lock:
            self.history = History(self.content, self.window)
        yield self.history
        with self.lock:
            self.history = None

    def new_data(self, length):
        return self.rng.randbytes(length)

    def request(self, kind, at, length):
        """Does a "read", "write" or "zero", and returns its seconds. Does nothing while offline."""
        offset = offset_of(at, self.window)
        data = self.new_data(length) if kind == "write" else bytes(length)
        with self.lock:
            if not self.nbd:
                return 0
            self.waits_since = began = time.monotonic()
            try:
                if kind == "read":
                    self.has_read(at, self.nbd.pread(length, offset), length)
                elif kind == "write":
                    self.nbd.pwrite(data, offset)
                else:
                    self.nbd.zero(length, offset)
            except self.nbd_error as error:
                raise Failure(f"{self.name}: {kind} of {length} at {offset}: {error}") from None
            self.waits_since = None
            if kind != "read":
                self.has_written(at, data)
            return time.monotonic() - began

    def do_io(self, kind=None):
        """One request of a random kind and size. It is within one MiB, so it must be atomic."""
        kind = kind or self.rng.choices(["read", "write", "zero"], [45, 52, 3])[0]
        length = self.rng.choices([512, 4 * KIB, 32 * KIB, 256 * KIB], [10, 70, 17, 3])[0]
        with self.lock:
            at = self.rng.randrange(0, len(self.content), length)
            return kind, self.request(kind, at, length)

    def sweep(self, kind):
        for at, length in self.known_ranges():
            self.request(kind, at, length)

    def check(self):
        """Reads everything that the model knows."""
        self.sweep("read")

    def check_that_damage_is_noticed(self):
        """The control: changes one byte without telling the model, and repairs it afterwards."""
        with self.lock:
            at, _ = self.known_ranges()[-1]
            good, offset = bytes(self.content[at:at + PAGE]), offset_of(at, self.window)
            self.nbd.pwrite(good[:-1] + bytes([good[-1] ^ 1]), offset)
            try:
                self.request("read", at, PAGE)
            except Failure as failure:
                assert "1 wrong sectors" in str(failure), failure
            else:
                raise Failure(f"the writer of {self.name} did not notice a changed byte")
            self.waits_since = None
            self.nbd.pwrite(good, offset)


class Writer(threading.Thread):
    """Rewrites random pages of a Volume at a steady rate, with one request in flight.

    It checks each page before overwriting it, if the content is known, and again one turn after.
    It stops at the first error, and the next call of one of its methods reports that.
    """

    def __init__(self, volume, writes_per_second):
        super().__init__(name=volume.name, daemon=True)
        self.volume, self.interval = volume, 1 / writes_per_second
        self.writes, self.longest_pause, self.error = 0, 0, None
        self.stopping = threading.Event()
        self.start()

    def run(self):
        volume, previous, took = self.volume, None, 0
        try:
            while not self.stopping.wait(max(0, self.interval - took)):
                at = volume.rng.randrange(len(volume.content) // PAGE) * PAGE
                with volume.lock:
                    known = [it for it in {previous, at} - {None} if volume.knows(it, PAGE)]
                    took = sum(volume.request("read", it, PAGE) for it in known)
                    took += volume.request("write", at, PAGE)
                    previous, self.writes = at, self.writes + 1
                    self.longest_pause = max(self.longest_pause, took)
                # Locks are not fair, so a writer that never pauses would starve other threads.
                time.sleep(0.0005)
        except Exception as error:
            self.error = error

    def raise_error(self):
        if self.error:
            raise self.error

    def wait_for_writes(self, count):
        wanted = self.writes + count
        wait_for(f"the writes to {self.name}", lambda: self.error or self.writes >= wanted)
        self.raise_error()

    def goes_on(self):
        """Waits for more writes, and checks all data. Returns the longest pause in seconds."""
        self.wait_for_writes(40)
        with self.volume.lock:
            self.volume.check()
            pause, self.longest_pause = self.longest_pause, 0
        return pause

    def stop(self):
        """Waits for the request in flight. The volume stays connected."""
        self.stopping.set()
        self.join()
        self.raise_error()
        assert self.writes > 1, f"the writer of {self.name} has verified nothing"
