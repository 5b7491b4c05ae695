"""Ogee's driver for OpenStack Cinder. See docs/guide/openstack.md.

    driver   the class that Cinder loads
    backend  what its calls do in the cluster; runs without Cinder
    qos      turns QoS specs into rate limits
"""

VERSION = "0.1.0"
