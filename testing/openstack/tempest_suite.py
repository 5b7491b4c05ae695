"""Tells stestr the volume API tests of Tempest and of its Cinder plugin."""

import unittest

from testtools import iterate_tests


def load_tests(*_):
    packages = "tempest.api.volume", "cinder_tempest_plugin.api.volume"
    suite = unittest.TestSuite(unittest.TestLoader().discover(package) for package in packages)
    # Without Neutron, Tempest skips a whole class if one of its tests boots a server.
    for test in iterate_tests(suite):
        type(test).create_default_network = False
    return suite
