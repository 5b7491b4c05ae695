"""The NVMe/TCP gateways against real Linux kernels. OGEE_BIN needs no test hooks."""

import pytest

from harness import linux
from harness.rig import Rig


def kernels(config):
    return config.getoption("kernel") or linux.KERNELS


def download(config):
    linux.system()
    for suite in kernels(config):
        linux.kernel(suite)


RIG = Rig("nvme", isolation="package", watchdog=True, downloads=[download])
quick = pytest.mark.rig(suites="nvme nvme-quick")
