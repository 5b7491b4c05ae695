"""The size of the fleet, and the limit on descriptors that it needs."""

import resource

import pytest


def pytest_addoption(parser):
    parser.addoption("--exports", type=int, default=1000)
    parser.addoption("--connected", type=int, default=300, help="the exports that have a host")
    parser.addoption("--copysets", type=int, default=48)
    parser.addoption("--scenario", action="append", default=[], help="of test_bad_hosts.py")


@pytest.fixture(autouse=True)
def many_descriptors():
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)
