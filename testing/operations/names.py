"""A cluster with TLS that knows its hosts only by name. The names come late, and then all hosts
get new addresses."""

import os
from pathlib import Path

from hosts import Host, begin_faults, ogee, say, scenario, sh, text, wait_for


def publish(first):
    Path("names").write_text("".join(f"10.0.0.{first + n} node{n + 1}\n" for n in range(3)))


def log(daemon):
    return Path(f"{daemon.name}.log").read_text()


def story():
    publish(1)
    sh("mount --bind names /etc/hosts; echo 'hosts: files' >nss; mount --bind nss /etc/nsswitch.conf")
    hosts = [Host(n, 3) for n in (1, 2, 3)]
    daemons = [daemon for host in hosts for daemon in host.daemons]
    for daemon in daemons:
        file = Path(f"{daemon.name}.toml")
        tls = f'[tls]\ndir = "{Path.cwd()}/{daemon.host.name}-tls"\n'
        file.write_text(file.read_text().replace("10.0.0.", "node") + tls)
    text("tls authority ca")
    text("tls member admin:ann --authority ca --out client")
    for host in hosts:
        text(f"tls member storage:{host.name} --authority ca --out {host.name}-tls")
    os.environ["OGEE_MDS"] = os.environ["OGEE_MDS"].replace("10.0.0.", "node")
    os.environ["OGEE_TLS_DIR"] = str(Path.cwd() / "client")

    begin_faults()
    Path("names").write_text("127.0.1.1 node1\n")
    for daemon in daemons:
        daemon.start()
    for daemon in daemons:
        why = "only to loopback" if daemon.host is hosts[0] else "does not resolve"
        wait_for(why, lambda: why in log(daemon) or daemon.process.poll() is not None)
        assert daemon.process.poll() is None, log(daemon)
    publish(1)
    for host in hosts:
        host.listed()
    ogee("pool create default --copysets 2")
    ogee("volume create data --size 4M")
    ogee("bench data --prefill --rw read --bs 1M --runtime 1")
    content = ogee("checksum data")["sha256"]

    say("new addresses")
    publish(11)
    for number, host in enumerate(hosts, 11):
        sh(f"ip -n {host.name} addr flush eth0; ip -n {host.name} addr add 10.0.0.{number}/24 dev eth0")
    for daemon in daemons:
        assert daemon.process.wait() == 1 and "has moved to" in log(daemon)
    for daemon in daemons:
        daemon.start()
    for number, host in enumerate(hosts, 11):
        wait_for("the disk", lambda: host.listed()["addr"].startswith(f"10.0.0.{number}:"))
        wait_for("the node", lambda: f"10.0.0.{number}:" in text("mds ls"))
    assert ogee("checksum data")["sha256"] == content


scenario(story)
