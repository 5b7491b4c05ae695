"""A cluster with TLS that knows its hosts only by name. The names come late, and then all hosts
get new addresses."""

import os
from pathlib import Path

from harness.cli import ogee, text
from harness.cluster import listed
from harness.commands import run
from harness.daemons import begin_faults
from harness.lan import PREFILL, LanHost
from harness.waiting import say, wait_for


def publish(first):
    Path("names").write_text("".join(f"10.0.0.{first + n} node{n + 1}\n" for n in range(3)))


def test_a_cluster_follows_its_host_names():
    publish(1)
    run("mount --bind names /etc/hosts")
    run("echo 'hosts: files' >nss; mount --bind nss /etc/nsswitch.conf")
    hosts = [LanHost(n, 3) for n in (1, 2, 3)]
    servers = [server for host in hosts for server in host.servers]
    for server in servers:
        server.config.write_text(server.config.read_text().replace("10.0.0.", "node"))
    os.environ["OGEE_MDS"] = os.environ["OGEE_MDS"].replace("10.0.0.", "node")

    begin_faults()
    Path("names").write_text("127.0.1.1 node1\n")
    for server in servers:
        server.start()
    for server in servers:
        why = "only to loopback" if server.host is hosts[0] else "does not resolve"
        server.process.wait_to_say(why)
    publish(1)
    listed(hosts)
    ogee("pool create default --copysets 2")
    ogee("volume create data --size 4M")
    ogee(f"volume bench data {PREFILL}")
    content = ogee("volume verify --sha256 data")["sha256"]

    say("new addresses")
    publish(11)
    for number, host in enumerate(hosts, 11):
        run(f"ip -n {host.name} addr flush eth0")
        run(f"ip -n {host.name} addr add 10.0.0.{number}/24 dev eth0")
    for server in servers:
        assert server.process.wait() == 1 and "has moved to" in server.process.said()
    for server in servers:
        server.start()
    for number, host in enumerate(hosts, 11):
        wait_for("the disk", lambda: host.listed()["addr"].startswith(f"10.0.0.{number}:"))
        wait_for("the node", lambda: f"10.0.0.{number}:" in text("admin mds ls"))
    assert ogee("volume verify --sha256 data")["sha256"] == content
