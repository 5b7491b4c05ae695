"""All cases share a storage host and two hypervisors. A case with `protocol` runs once for each."""

from pathlib import Path

import pytest

from harness.cli import binary
from harness.waiting import say
from libvirt.hosts import Rig
from libvirt.vms import PROTOCOLS


def pytest_addoption(parser):
    parser.addoption("--protocol", choices=PROTOCOLS, help="only this kind of disk")
    parser.addoption("--steps", type=int, default=200, help="of the random walk")
    parser.addoption("--failures", type=int, default=20, help="of the hosts of a restarted VM")
    parser.addoption("--takeover-seconds", type=int, default=20, help="raise it on a busy machine")


def chosen_protocols(config):
    return [config.getoption("protocol")] if config.getoption("protocol") else PROTOCOLS


def pytest_generate_tests(metafunc):
    if "protocol" in metafunc.fixturenames:
        metafunc.parametrize("protocol", chosen_protocols(metafunc.config))


@pytest.fixture
def protocols(pytestconfig):
    """For a case with long waits, which the VMs of all protocols can then share."""
    return chosen_protocols(pytestconfig)


@pytest.fixture(scope="session")
def hosts(pytestconfig, logs_folder):
    rig = Rig(pytestconfig.getoption("takeover_seconds"))
    try:
        rig.start(binary())
        say(f"for a shell on a host, run {Path.cwd()}/on hv1 (or hv2, node1)")
        yield rig
    finally:
        rig.stop(logs_folder)


@pytest.fixture
def rig(hosts):
    """After the case, every remaining guest must still work, and nothing may be left behind."""
    yield hosts
    for vm in hosts.vms:
        vm.check()
    hosts.clear()
    hosts.check_nothing_is_served()
