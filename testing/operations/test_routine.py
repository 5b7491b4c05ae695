"""Routine work in clusters that have little redundancy, as the guide describes it."""

import re

from harness.waiting import wait_for
from operations.installed import InstalledHost


def problems(host):
    return {problem["kind"]: problem["text"] for problem in host.ogee("status")["problems"]}


def one_host():
    host = InstalledHost(1)
    host.ogee(host.setup)
    host.boot()
    host.ogee("pool create default --replicas 1 --copysets 1")
    return host


def test_too_few_replicas_is_reported_only_with_volumes_and_ends_by_its_remedy():
    host = one_host()
    wait_for("an empty pool to be no problem", lambda: not problems(host))
    assert not host.ogee("cluster ok-to-stop 1 --timeout 1m")["warnings"]

    host.ogee("volume create data --size 1M")
    host.refuses("cluster ok-to-stop 1", "ogee pool set default --accept-risk")
    host.ogee(re.search(r"ogee (.*)\)$", problems(host)["too-few-replicas"])[1])
    wait_for("the remedy to work", lambda: not problems(host))
    assert "pool default" in host.ogee("cluster ok-to-stop 1 --timeout 1m")["warnings"][0]

    host.ogee("pool set default --no-accept-risk")
    assert "too-few-replicas" in problems(host)


def test_one_host_is_upgraded_and_serviced_without_waiting_for_ever():
    host = one_host()
    content = host.fill("data")
    for daemon in ("1", "--mds-node 1"):
        host.refuses(f"cluster ok-to-stop {daemon} --timeout 1h", "add --skip redundancy")
        assert host.ogee(f"cluster ok-to-stop {daemon} --timeout 1h --skip redundancy")["warnings"]
    host.refuses("host maintenance start node1 --skip replicas,mds", "add --skip redundancy")
    done = host.attempt("host maintenance start node1 --skip redundancy")
    assert "may stop now" in done.stdout and "could not move" not in done.stderr, done
    assert host.checksum("data") == content
