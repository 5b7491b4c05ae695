"""Follows docs/guide/hosts.md. Nobody edits a file, or tells one host about another that joins."""

import json
import os
import shutil
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from harness.commands import run
from harness.daemons import begin_faults
from harness.waiting import say, wait_for
from operations.installed import CONFLICT, InstalledHost


def disks(host):
    return {disk["id"]: disk for disk in host.ogee("disk ls")}


def stop(host, unit):
    run([*host.enter, "systemctl", "stop", f"ogee-{unit}"])


def invite(host, role):
    return host.ogee(f"access invite {role}")["token"]


def fetch(url):
    return build_opener(ProxyHandler({})).open(f"http://{url}").read()


def install(hosts, hypervisor):
    """The hypervisor joins while there is only one host."""
    first = hosts[0]
    for number, host in enumerate(hosts, 1):
        token = f"--token {invite(first, 'storage')}" if host != first else ""
        host.ogee(f"{host.setup} --start {token}")
        wait_for("its disk", lambda: number in disks(first))
        if host == first:
            hypervisor.ogee(f"access join {invite(first, 'host node4')}")
    first.ogee("pool create default --copysets 3")
    first.wait_for_health()
    hypervisor.ogee("access renew")


def service_the_first_host(one, two, hypervisor):
    start = "host maintenance start"
    wait_for("the maintenance", lambda: one.attempt(f"{start} node1").returncode == 0, pause=1)
    listed = two.ogee("host ls")[0]
    assert not listed["leaders"] and not listed["leads_mds"], listed
    second = two.attempt(f"{start} {two.ip}")
    assert second.returncode == CONFLICT and len(second.stderr.splitlines()) == 2, second
    warning, refusal = second.stderr.splitlines()
    assert "waiting, because" in warning and "node1 is in maintenance" in refusal, second
    stop(one, "mds")
    assert one.ogee("volume ls") and hypervisor.ogee("admin mds ls"), "they find the later nodes"
    shutil.rmtree(one.root / "var/lib/ogee/mds")
    shutil.copy(one.root / "etc/ogee/chunkserver/disk1.toml", "left-behind.toml")
    one.ogee("setup --remove-disk /srv/disk1")
    one.ogee("setup --start")
    wait_for("its new MDS node", lambda: len(two.ogee("admin mds ls")) == 4)
    two.ogee("admin mds rm 1")
    one.ogee("host maintenance end node1")


def move_its_disk(one, two):
    (two.root / "srv/disk2").mkdir()
    one.data.rename(two.root / "srv/disk2/ogee")
    two.refuses("setup --disk /srv/disk2 --pool slow --start", "ogee disk drain 1")
    two.ogee("setup --disk /srv/disk2 --start")
    wait_for("the warning", lambda: "if host node2 fails" in two.attempt("status").stdout)
    old = one.attempt("daemon chunkserver --config left-behind.toml")
    assert old.returncode == 2 and "--remove-disk" in old.stderr and not one.data.exists(), old
    one.ogee("setup --disk /srv/disk1 --start")
    wait_for("the replicas to move apart", lambda: disks(one).get(4, {}).get("copysets") == 3)


def give_it_to_another_pool(two):
    assert two.ogee("host drain node2")["chunkservers"] == [1, 2]
    two.ogee("disk undrain 2")
    wait_for("the drain", lambda: disks(two)[1]["copysets"] == 0, pause=1)
    two.refuses("host rm node2", "drain it")
    two.refuses("disk rm --forget 1", "it still runs")
    two.refuses("setup --zone node3 --start", "fewer zones")
    two.ogee("setup --disk /srv/disk2 --pool slow")  # As if it was killed before the restart.
    assert two.ogee("setup --start")["restarts"] == ["ogee-chunkserver@disk2"]
    assert not two.ogee("setup --start")["restarts"]
    wait_for("its new pool", lambda: disks(two)[1]["pool"] == "slow")
    two.ogee("setup --remove-disk /srv/disk2")
    # Its successor comes before the cluster has forgotten it.
    (two.root / "srv/disk3").mkdir()
    two.ogee("setup --disk /srv/disk3 --pool slow --start")
    wait_for("its successor", lambda: 5 in disks(two))
    two.ogee("disk drain 5")
    two.ogee("setup --remove-disk /srv/disk3")


def renumber(hosts, hypervisor):
    for host in hosts:
        stop(host, "chunkserver@disk1")
        stop(host, "mds")
    run("ip address add 10.1.0.254/24 dev lan")
    for host in [*hosts, hypervisor]:
        host.ip = host.ip.replace("10.0.", "10.1.")
        run(f"""ip -n {host.name} address flush dev eth0
            ip -n {host.name} address add {host.ip}/24 dev eth0""")
    join = "--join " + ",".join(host.ip for host in hosts)
    for host in hosts:
        host.refuses(f"setup {host.ip}", "--change-address")
        more = f"--zone rack-{host.name} --start"
        host.ogee(f"setup {host.ip} --change-address {join} {more}")
    hypervisor.ogee(f"setup --client {join}")
    hosts[0].ogee("disk rm --forget 1")
    hosts[0].ogee("disk rm --forget 5")
    hosts[0].wait_for_health()
    assert [host["zones"] for host in hosts[0].ogee("host ls")] == [
        [f"rack-{host.name}"] for host in hosts]
    assert hypervisor.ogee("admin mds ls")


def switch_metrics(hosts):
    """One command on one host reaches all daemons."""
    def page(url):
        try:
            return fetch(url)
        except OSError:
            return b""

    assert not page(f"{hosts[0].ip}:7200/metrics")
    for url in hosts[0].ogee("cluster metrics on")["targets"]:
        groups = json.loads(wait_for(url, lambda: page(url.removeprefix("http://"))))
        targets = [target for group in groups for target in group["targets"]]
        assert len(targets) == 6, targets
    wait_for("all metrics", lambda: all(b"ogee_" in page(f"{t}/metrics") for t in targets))
    hosts[1].ogee("cluster metrics off")
    wait_for("closed ports", lambda: not any(page(f"{t}/metrics") for t in targets))


def prepare():
    os.environ["PATH"] = f"{Path(__file__).with_name('bin')}:{os.environ['PATH']}"
    run("mount -t tmpfs none /run; mkdir -p /run/systemd/system /run/netns")
    return [InstalledHost(number) for number in (1, 2, 3, 4)]


def test_hosts_are_serviced_regrouped_and_renumbered_without_editing_a_file():
    *hosts, hypervisor = prepare()
    one, two, three = hosts
    install(hosts, hypervisor)
    content = one.fill("data")
    begin_faults()
    service_the_first_host(one, two, hypervisor)
    say("serviced a host")
    move_its_disk(one, two)
    give_it_to_another_pool(two)
    say("moved a disk")
    renumber(hosts, hypervisor)
    switch_metrics(hosts)
    assert three.checksum("data") == content


def test_renewal_covers_the_certificate_of_a_second_cluster():
    east, west, hypervisor, _ = prepare()
    for site in (east, west):
        site.ogee(site.setup)
        site.boot()
        wait_for("its disk", lambda: disks(site))
    hypervisor.ogee(f"access join {invite(east, 'host node3')}")
    hypervisor.ogee(f"access join {invite(west, 'host node3')} --out /etc/ogee/tls/west")
    renewed = hypervisor.ogee("access renew")["days_left"]
    assert set(renewed) == {"/etc/ogee/tls/host", "/etc/ogee/tls/west"}, renewed
