"""Follows docs/guide/lost-hosts.md: two hosts of three burn, and later all lose their systems."""

import shutil

from harness.commands import run
from harness.lan import PREFILL
from harness.waiting import say, wait_for
from operations.installed import InstalledHost, add, three_hosts


def two_hosts_burn(lost, survivor):
    survivor.ogee("volume verify data")
    survivor.ogee("volume create thin --size 2M")
    survivor.wait_for_copy()
    for host in lost:
        host.reinstall()
        shutil.rmtree(host.data)
        run(f"ip link set {host.name} down")
    new_mds = f"setup {survivor.ip} --new-mds"
    survivor.refuses(new_mds, "systemctl stop ogee-mds")
    survivor.mds.stop()
    survivor.refuses(new_mds, "mv -T /var/lib/ogee/mds /var/lib/ogee/mds.old")
    run(f"cd {survivor.name}/var/lib/ogee; mv -T mds mds.old")
    survivor.ogee(new_mds)
    survivor.start_mds()
    survivor.refuses("admin mds recover --without 1,2", "add --accept-zeros")
    assert survivor.ogee("admin mds recover --without 1,2 --accept-zeros")["volumes"] == 2
    survivor.ogee("admin declare-lost 1 2 --yes")
    for disk in (1, 2):
        survivor.ogee(f"disk rm --forget {disk}")
    for host in lost:
        run(f"ip link set {host.name} up")
    add(lost, to=survivor)
    survivor.wait_for_health()
    survivor.ogee(f"volume bench thin {PREFILL}")


def all_are_reinstalled(hosts):
    first = hosts[0]
    first.wait_for_copy()
    for host in hosts:
        host.reinstall()
    first.ogee(f"{first.setup} --new-mds")
    first.boot()
    wait_for("the advice", lambda: "ogee admin mds recover" in first.attempt("status").stdout)
    token = add(hosts[1:], to=first)
    assert first.ogee("admin mds recover")["unknown"] == []
    intruder = InstalledHost(4)
    assert "used already" in intruder.attempt(f"{intruder.setup} --token {token}").stderr
    first.wait_for_health()


def test_a_cluster_comes_back_after_most_hosts_are_lost():
    one, two, three = hosts = three_hosts()
    content = one.fill("data")
    two_hosts_burn([one, two], survivor=three)
    assert one.checksum("data") == content
    say("continued from one host")
    all_are_reinstalled(hosts)
    assert two.checksum("data") == content
