"""All cases share one cluster, and one guest for each kernel."""

import pytest

from harness.linux import KERNELS, Linux
from harness.namespaces import SUBNET
from nvme import kernels
from nvme.rig import Rig


def pytest_addoption(parser):
    parser.addoption("--kernel", action="append", choices=KERNELS, help="by default all")
    parser.addoption("--faults", type=int, default=50, help="under ext4, for each kernel")


def pytest_generate_tests(metafunc):
    metafunc.parametrize("booted", kernels(metafunc.config), indirect=True, scope="session")


@pytest.fixture(scope="session")
def gateways():
    return Rig()


@pytest.fixture(scope="session")
def booted(request, gateways):
    rig = gateways
    rig.suite = request.param
    with Linux(rig.suite, lan_ip=f"{SUBNET}.21", cpus=2) as rig.linux:
        rig.linux.run("dmesg --clear; dmesg --console-level info")
        yield rig


@pytest.fixture
def rig(booted):
    booted.wait_for_gateways()
    yield booted
    booted.clean_up()
