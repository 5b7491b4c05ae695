"""All cases share one cloud."""

from pathlib import Path

import pytest

from harness.cli import binary
from openstack.cloud import Cloud


def pytest_addoption(parser):
    parser.addoption("--tempest", default=".", help="a regular expression for Tempest's tests")


@pytest.fixture(scope="session")
def simple_cloud():
    """It has one cinder-volume, until a test has asked for `cloud`."""
    library = Path(binary()).with_name("lib_ogee.so")
    assert library.exists(), f"{library} is missing; build the package ogee-python too"
    return Cloud(library)


@pytest.fixture
def cloud(simple_cloud):
    """It has a cluster of two cinder-volumes."""
    simple_cloud.add_volume_service("cinder-volume2")
    return simple_cloud
