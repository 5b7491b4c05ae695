"""Runs in a guest: Nova's unpatched volume driver, on os-brick, as a service on port 8000."""

import json
from xmlrpc.server import SimpleXMLRPCServer

import nova.conf
import nova.objects
import os_brick
from os_brick import privileged
from os_brick.initiator import connector

nova.objects.register_all()
from nova.virt.libvirt.volume.nvme import LibvirtNVMEVolumeDriver  # noqa: E402

CONF = nova.conf.CONF
CONF([])
CONF.set_override("volume_use_multipath", True, "libvirt")
CONF.set_override("lock_path", "/tmp", "oslo_concurrency")
os_brick.setup(CONF)
# This is root already.
privileged.default.set_client_mode(False)
driver = LibvirtNVMEVolumeDriver(None)
server = SimpleXMLRPCServer(("", 8000), allow_none=True)


@server.register_function
def properties(ip):
    return connector.get_connector_properties("sudo", ip, True, enforce_multipath=True)


@server.register_function
def call(method, arguments):
    """Takes and returns JSON, because XML-RPC has no large numbers."""
    info, *more = json.loads(arguments)
    return json.dumps([getattr(driver, method)(info, None, *more), info])


server.serve_forever()
