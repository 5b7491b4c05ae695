"""A host is reinstalled, and its operator makes every mistake. The cluster loses nothing.

The ways back are those of docs/guide/lost-hosts.md.
"""

import contextlib

from harness.commands import run
from harness.faults import dropped
from harness.waiting import say, wait_for
from operations.installed import InstalledHost, three_hosts

RECOVER_ALONE = "admin mds recover --without 2,3 --accept-zeros"


@contextlib.contextmanager
def as_rival(host):
    """Setup makes a new MDS only for a host that is cut off."""
    with dropped(host, "ip protocol tcp"):
        host.ogee(f"{host.setup} --new-mds")
        host.boot()
        yield


def rejoin(host, others):
    host.reinstall()
    nodes = others[0].ogee("admin mds ls")
    old = max(node["id"] for node in nodes if node["addr"].startswith(f"{host.ip}:"))
    host.join(others)
    host.start_mds()
    others[0].ogee(f"admin mds rm {old}")
    return host.start_disk()


def another_cluster_refuses(data):
    host = InstalledHost(4)
    host.ogee(host.setup)
    host.boot()
    run(f"mkdir {host.name}/srv/ogee; cp '{data}/superblock' {host.name}/srv/ogee")
    host.refuses(f"setup {host.ip} --disk /srv", "different clusters")
    host.power_off()


def test_a_reinstalled_host_does_its_cluster_no_harm():
    one, two, three = three_hosts()
    contents = {"early": two.fill("early")}
    one.wait_for_copy()
    one.reinstall()
    contents["later"] = two.fill("later")
    one.refuses(one.setup, "add --token")
    one.refuses(f"{one.setup} --insecure", "add --join")
    one.refuses(f"{one.setup} --new-mds", "an MDS node runs at")
    assert not (one.root / "etc/ogee").exists()
    another_cluster_refuses(one.data)
    run(f"chown 999 '{one.data}'")
    one.refuses(f"{one.setup} --insecure --join {two.ip}", "chown -R ogee: /srv/disk1/ogee")
    run(f"chown 0 '{one.data}'")

    say("a refused certificate is a heartbeat")
    with as_rival(one):
        pass
    one.refuses(RECOVER_ALONE, "is not lost")
    rejoin(one, [two, three])
    two.wait_for_health()

    say("a disk that a rival has used is set aside")
    one.reinstall()
    contents["last"] = two.fill("last")
    with as_rival(one):
        one.ogee(RECOVER_ALONE)
        one.wait_for_copy()
    one.refuses("admin declare-lost 2 3", "is not lost")
    disk = rejoin(one, [two, three])
    assert disk.wait() == 1 and "set aside" in disk.said(), disk.said()
    assert "has served another MDS" in two.attempt("status").stdout
    assert two.ogee("admin mds recover") == {"outdated": False}
    two.ogee("disk drain 1")
    one.data.rename(one.data.with_name("aside"))
    one.start_disk("--new-disk").wait_to_say("chunkserver serves")
    wait_for("the rebuild", lambda: two.attempt("disk rm --forget 1").returncode == 0, pause=1)
    two.wait_for_health()
    assert {volume: one.checksum(volume) for volume in contents} == contents
