"""Ogee under libvirt, on hosts that are containers with Debian 13."""

from harness.rig import Rig
from libvirt import images


def download(_config):
    images.host_system()
    images.kernel()


RIG = Rig("libvirt", isolation="package", downloads=[download])
