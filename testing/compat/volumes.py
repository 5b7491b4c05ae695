"""How the rows of the suite `compat` serve a volume, and read what it holds afterwards."""

import contextlib

from harness.cli import text
from harness.daemons import Daemon

START_SECONDS, STOP_SECONDS = 60, 30


@contextlib.contextmanager
def served(row, run_dir, command):
    """Runs a daemon, such as `ogee daemon vhost-blk VOLUME`. Its complaints become notes of the row."""
    with Daemon(run_dir / row.name, command) as daemon:
        daemon.wait_to_say("ready", START_SECONDS)
        yield daemon
        daemon.stop(STOP_SECONDS)
        row.notes += daemon.complaints()


def read(volume, offset, length, run_dir):
    """Bytes of a volume, as `ogee image export` reads them."""
    image = run_dir / "exported"
    text(["image", "export", volume, image, "--force"])
    try:
        with image.open("rb") as file:
            file.seek(offset)
            return file.read(length)
    finally:
        image.unlink()
