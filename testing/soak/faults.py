"""The faults of the soak test. Each lasts as long as its `with` block, and yields its victim.

No process of the first host is ever restarted, because a restart would hide a leak.
"""

import os
import signal
from contextlib import contextmanager

from harness.faults import dropped


def server_of(host, rng):
    return rng.choice(["ogee-mds", *(disk.unit for disk in host.disks)])


@contextmanager
def killed_server(hosts, rng):
    host = rng.choice(hosts[1:])
    unit = server_of(host, rng)
    host.run(f"systemctl kill --signal KILL {unit}")
    yield f"{host.name} {unit}"


@contextmanager
def killed_vhost_daemon(hosts, _rng):
    hosts[1].run("systemctl kill --signal KILL ogee-host")
    yield hosts[1].name


@contextmanager
def stopped_server(hosts, rng):
    host = rng.choice(hosts[1:])
    unit = server_of(host, rng)
    host.run(f"systemctl stop {unit}")
    yield f"{host.name} {unit}"
    host.run(f"systemctl start {unit}")


@contextmanager
def hung_server(hosts, rng):
    host = rng.choice(hosts)
    unit = server_of(host, rng)
    host.run(f"systemctl kill --signal STOP {unit}")
    yield f"{host.name} {unit}"
    host.run(f"systemctl kill --signal CONT {unit}")


@contextmanager
def crashed_host(hosts, _rng):
    """The page cache survives. `make power-cuts` covers its loss."""
    host = hosts[2]
    os.kill(host.pid, signal.SIGKILL)
    host.nspawn.wait()
    yield host.name
    host.boot()


@contextmanager
def hung_disk(hosts, rng):
    disk = rng.choice([disk for host in hosts for disk in host.disks])
    with disk.hung():
        yield disk.path.name


@contextmanager
def lost_packets(host, packets):
    with dropped(host, packets):
        yield f"{host.name} {packets}"


def isolated_host(hosts, rng):
    return lost_packets(rng.choice(hosts[1:]), "")


def cut_link(hosts, rng):
    host, peer = rng.sample(hosts, 2)
    return lost_packets(host, f"ip saddr {peer.ip}")


def wrong_mtu(hosts, _rng):
    return lost_packets(hosts[2], "ip length > 1400")


ALL = [killed_server, killed_vhost_daemon, stopped_server, hung_server, crashed_host, hung_disk,
       isolated_host, cut_link, wrong_mtu]
