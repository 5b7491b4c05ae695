"""The Cinder driver under real OpenStack services, which are installed into ~/.cache."""

from harness import linux
from harness.rig import Rig
from openstack import system


def download(_config):
    system.installed()
    linux.kernel("trixie")
    linux.system()


RIG = Rig("cinder", isolation="package", downloads=[download])
