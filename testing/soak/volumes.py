"""The verifying writer of harness/writer.py, on a volume that a hypervisor of the fleet serves.

Only a *window* at the start of each chunk is written, so that little data reaches many copysets.
A volume's *content* is these windows in a row. Its length thus tells the volume's size.
"""

import contextlib
import itertools
from pathlib import Path

from harness import MIB, writer
from harness.writer import CHUNK
from soak.fleet import NOT_FOUND, Shell

WINDOW = 2 * MIB
# Leaves four random bits in each byte, so that a page compresses to about half its size.
HALF_RANDOM = bytes(byte % 16 for byte in range(256))
numbers = itertools.count(1)


def compare(what, found, wanted):
    writer.compare(what, found, wanted, WINDOW)


def exported(shell, name):
    """The content of a volume or snapshot, as `ogee image export` reads it."""
    file = Path(f"share/export{next(numbers)}.raw")
    shell(f"image export {name} /{file}")
    content = b""
    with file.open("rb") as image:
        while window := image.read(WINDOW):
            content += window
            is_blank = image.read(CHUNK - WINDOW) == bytes(CHUNK - WINDOW)
            assert is_blank, f"{name} has data that nobody has written, before byte {image.tell()}"
    file.unlink()
    return content


class Volume(writer.Volume):
    """It is attached from the start."""

    def __init__(self, fleet, name, content, window=WINDOW):
        super().__init__(name, bytearray(content), window)
        self.fleet, self.snapshots = fleet, {}
        self.rng.seed(name)
        self.attach()

    def new_data(self, length):
        """Only one write in three is compressible, so that a compressed pool stays well filled."""
        data = super().new_data(length)
        return data.translate(HALF_RANDOM) if self.rng.randrange(3) == 0 else data

    def attach(self, host=None):
        self.shell = Shell(self.fleet, host or self.fleet.hv1)
        self.socket = self.shell(f"volume attach --nbd {self.name}")["socket"]
        self.connect(f"nbd+unix:///?socket={self.shell.host.path(self.socket)}")

    def detach(self):
        self.disconnect()
        self.shell(f"volume detach --local --socket {self.socket}", if_repeated=[NOT_FOUND])

    @contextlib.contextmanager
    def detached(self, then_on=None):
        self.detach()
        yield
        self.attach(then_on)
        self.check()
