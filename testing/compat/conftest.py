"""All rows share one cluster and the chroots."""

from pathlib import Path

import pytest

from compat.chroots import CACHE, SUITES, Chroot
from harness.cluster import dev_up
from harness.namespaces import try_lock


def pytest_addoption(parser):
    parser.addoption("--limit", type=int, default=300, help="seconds for a guest's two boots")


@pytest.fixture(scope="session")
def chroots():
    """By Debian release."""
    assert try_lock(CACHE), f"another run uses {CACHE}; wait until it has finished"
    # The programs in a chroot run as other users too.
    Path.cwd().chmod(0o755)
    dev_up("cluster")
    return {release: Chroot(release, Path.cwd()) for release in SUITES}
