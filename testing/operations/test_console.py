"""`ogee daemon console` in a real Chromium, on a real cluster. The command line checks each action.

`--pictures=DIR` writes screenshots, and also tries the console with 2,000 real volumes.
test_console_first_day.py covers passwords, imports, VMs, the history and a dead disk.
"""

import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.cli import attempt, command, ogee
from harness.cluster import mds, second_site
from harness.commands import capture
from harness.daemons import Daemon, begin_faults
from harness.lan import Guest, LanHost, cluster
from harness.namespaces import OWN_IP
from harness.waiting import feed_watchdog, say, wait_for
from operations.browser import (ADDRESS, OK, TENANT_TOKEN, TOKENS, URL, User, browser_user, expect,
                                start_console)

CURVE_PORT = 5555


def an_admin_replaces_the_empty_pool(user):
    user.sign_in("admin")
    user.visit("Pools", "default")
    user.act("Remove")
    user.sees("There is no pool")
    user.act("New pool", name="default", copysets="4")
    assert [(p["replicas"], p["copysets"]) for p in ogee("pool ls")] == [(3, 4)]
    user.button("Sign out").click()


def the_api_checks_roles(user):
    def status(method, route, role):
        headers = {"Authorization": f"Bearer {TOKENS[role]}"} if role else {}
        body = {
            "cluster/chunkservers/1": {"out": False}, "cluster/hosts/node1": {"out": False},
            "cluster/rebalance": {"paused": False}, "cluster/hosts/x/maintenance": {"seconds": 600},
        }
        return user.page.request.fetch(
            f"{URL}v1/{route}", method=method, headers=headers, data=body.get(route)).status

    # Without its parameters, a change that is allowed gets 400 or 404.
    for method, routes, expected in [
        ("GET", "cluster/status cluster/hosts volumes usage trash", [401, 200, 200, 200]),
        ("GET", "mirrors peers secondary", [401, 200, 200, 200]),
        ("DELETE", "peers/x policies/x", [401, 403, 403, 404]),
        ("POST", "mirrors/promote mirrors/typo peer-tokens volumes/x/move", [401, 403, 400, 400]),
        ("GET", "invitations", [401, 403, 403, 200]),
        ("PUT", "cluster/hosts/x/maintenance", [401, 403, 403, 404]),
        ("DELETE", "cluster/hosts/x/maintenance pools/x", [401, 403, 403, 404]),
        ("POST", "volumes volumes/x/resize clones volumes/x/rollback", [401, 403, 400, 400]),
        ("DELETE", "volumes/x volumes/x?force=true volumes/x/snapshots/s", [401, 403, 404, 404]),
        ("DELETE", "volumes/x?permanently=true", [401, 403, 403, 404]),
        ("DELETE", "volumes/x/snapshots/s?permanently=true", [401, 403, 403, 404]),
        ("DELETE", "trash/volume/999", [401, 403, 403, 204]),
        ("POST", "volumes/x/hand-over", [401, 403, 400, 400]),
        ("POST", "volumes/x/detach", [401, 403, 404, 404]),
        ("PATCH", "cluster/chunkservers/1 cluster/hosts/node1", [401, 403, 403, 200]),
        ("PATCH", "cluster/rebalance", [401, 403, 403, 200]),
    ]:
        for route in routes.split():
            found = [status(method, route, role) for role in [None, *TOKENS]]
            assert found == expected, (method, route, found)


def a_viewer_signs_in_and_only_looks(user):
    user.page.goto(URL)
    user.button("Use a token").click()
    user.page.get_by_label("Token").fill("wrong")
    user.press("Enter")
    user.sees("this token is not known")
    user.check_layout("sign-in")
    user.page.get_by_label("Token").fill(TOKENS["viewer"])
    user.press("Enter")
    user.sees(OK)
    user.page.reload()
    user.visit("Volumes", "db/data")
    expect(user.main.get_by_role("checkbox")).to_have_count(0)
    user.open_volume("db/data")
    user.sees("On the disks")
    expect(user.changes).to_have_count(0)
    user.visit("Tasks", "running")
    expect(user.changes).to_have_count(0)
    user.button("Sign out").click()
    user.sees("Sign in")
    assert user.page.evaluate("sessionStorage.length + localStorage.length") == 0


def an_operator_cancels_a_task_but_cannot_drain(user):
    user.sign_in("operator")
    user.visit("Tasks", "backup debian")
    expect(user.page.get_by_role("progressbar")).to_be_visible()
    user.check_layout("tasks")
    user.act("Cancel task")
    user.sees("cancelled")
    assert ogee("task show 1")["state"] == "cancelled"
    user.visit("Hosts", "Balance")
    expect(user.changes).to_have_count(0)


def the_keyboard_is_enough(user):
    user.tab_to(user.link("Storage"))
    user.press("Enter")
    user.tab_to(user.link("Show as a tree"))
    user.press("Enter")
    user.sees("Select a volume")
    user.tab_to(user.button("Create"))
    user.press("Enter Escape")
    expect(user.dialog).to_have_count(0)
    expect(user.button("Create")).to_be_focused()
    user.press("Enter")
    expect(user.dialog.locator("select")).to_have_value("default")
    user.press("m a i l Tab 1 G")
    user.check_layout("create")
    user.press("Enter")
    expect(user.selected).to_have_text("mail")
    assert ogee("volume show mail")["size_bytes"] == 1 << 30
    for keys, name in [
        ("Home", "db/data"), ("ArrowDown", "debian"), ("ArrowRight ArrowRight", "@v1"),
        ("Enter ArrowDown", "web1"), ("ArrowLeft", "@v1"), ("ArrowLeft ArrowLeft", "debian"),
        ("ArrowLeft ArrowDown", "mail"), ("ArrowUp", "debian"), ("End", "mail"),
    ]:
        user.press(keys)
        expect(user.selected).to_have_text(name)
    user.tab_to(user.main.get_by_text("More", exact=True))
    user.press("Enter Tab")
    expect(user.button("Back up")).to_be_focused()
    user.press("Escape")
    expect(user.main.get_by_text("More", exact=True)).to_be_focused()
    user.tab_to(user.button("Snapshot"))
    user.press("Enter n e w Enter")
    expect(user.row("mail@new")).to_be_visible()
    assert [s["name"] for s in ogee("snapshot ls mail")] == ["new"]


def an_operator_changes_volumes(user):
    user.submit("Resize", size="2")
    expect(user.dialog).to_contain_text("2 has no unit")
    user.button("Close").click()
    user.act("Resize", size="2GB")
    expect(user.row("mail")).to_contain_text("2 GiB")
    assert ogee("volume show mail")["size_bytes"] == 2 << 30
    for source, clone, level in [("mail", "mail-copy", "2"), ("mail@new", "mail-test", "3")]:
        user.row(source).click()
        user.act("Clone", volume=clone)
        expect(user.row(clone)).to_have_attribute("aria-level", level)
        assert ogee(f"volume show {clone}")["parent"] == source
    user.row("mail@new").click()
    user.act("Roll back")
    expect(user.row("mail")).to_contain_text("1 GiB")
    assert ogee("volume show mail")["size_bytes"] == 1 << 30


def a_refusal_is_that_of_the_command_line(user):
    user.unfold("debian", "debian@v1", "web1")
    user.row("web1@monday").click()
    user.submit("Roll back")
    s = ogee("snapshot ls web1")[0]
    refusal = attempt(f"snapshot rollback id:{s['volume_id']}@id:{s['id']}").stderr
    refusal = refusal.strip().removeprefix("ogee: ")
    assert "stop that client first" in refusal, refusal
    expect(user.dialog.get_by_role("alert")).to_have_text(refusal)
    user.check_layout("refusal")
    user.button("Close").click()


def why_shows_its_answer_in_dark_mode(user):
    def brightness():
        colour = user.page.evaluate("getComputedStyle(document.body).backgroundColor")
        return max(map(int, re.findall(r"\d+", colour)))

    assert brightness() > 200
    user.page.emulate_media(color_scheme="dark")
    assert brightness() < 50
    # The main cause depends on the machine's load, so why.py judges it. The page must show it, and
    # every poll gets this one answer.
    headers = {"Authorization": f"Bearer {TOKENS['viewer']}"}
    why = user.page.request.get(f"{URL}v1/volumes/web1/io", headers=headers, timeout=0).json()
    user.page.route(f"**/id:{ogee('volume show web1')['id']}/io", lambda r: r.fulfill(json=why))
    user.row("web1").click()
    assert why["volume"] == "web1", why
    user.sees(why["answer"])
    card = user.page.get_by_role("region", name="Where the time goes")
    expect(card.get_by_role("progressbar")).to_have_count(len(why["causes"]))
    for bar, cause in zip(card.get_by_role("progressbar").all(), why["causes"]):
        expect(bar).to_have_accessible_name(re.compile(re.escape(cause["text"])))
        expect(bar).to_have_js_property("value", cause["percent"])
    user.check_layout("tree")


def an_admin_limits_backs_up_deletes_and_restores(user):
    user.sign_in("admin")
    user.open_volume("mail")
    user.act("Set limits", iops="500", bytes="10M")
    assert ogee("volume show mail")["limits"] == {"iops": {"rate": 500}, "bytes": {"rate": 10 << 20}}
    user.act("Back up")
    wait_for("the backup", lambda: ogee("task show 2")["state"] == "done")
    user.act("Restore in place", user.card("Backups in main"))
    wait_for("the restore in place", lambda: ogee("task show 3")["state"] == "done")
    user.check_layout("volume")
    user.open_volume("web2")
    user.sees("No backups.")
    user.visit("Policies", "uncovered")
    user.act("New policy", name="leap", cron="0 2 29 2 *", repository="main", backups="daily=7")
    user.sees("daily=7")
    user.submit("Edit", backups="yearly=3", except_labels="backup=no")
    expect(user.dialog).to_contain_text("lowers daily from 7 to 0")
    assert ogee("policy show leap")["spec"]["keep_backups"]["daily"] == 7
    user.confirm("Edit", "permanently deletes the backups")
    user.sees("all volumes except backup=no")
    assert ogee("policy show leap")["spec"]["keep_backups"]["yearly"] == 3
    user.check_layout("policies")
    user.submit("Remove")
    user.confirm("Remove", "would no longer be backed up")
    user.sees("No policies")
    user.visit("Backups", "mail")
    search = user.page.get_by_label("Backups of one volume")
    for name, shown in [("web2", "No backups."), ("mail", "Restore")]:
        search.fill(name)
        user.press("Enter")
        user.sees(shown)
    user.act("Restore", volume="mail-back")
    user.check_layout("backups")
    wait_for("the restore", lambda: attempt("volume show mail-back").returncode == 0)
    user.open_tree("mail-back")
    user.row("mail").click()
    user.act("Delete")
    expect(user.row("mail-test")).to_have_attribute("aria-level", "1")
    user.visit("Trash", "mail@new")
    user.check_layout("trash")
    user.search("kind:volume")
    user.sees("1 found")
    user.act("Restore", name="post")
    assert ogee("volume show mail-test")["parent"] == "post@new"


def a_link_survives_a_rename_and_opens_in_a_new_tab(user):
    user.open_volume("post")
    link = user.page.url
    user.act("Rename", path="letters")
    ogee("volume create post --size 1G")
    tab = user.page.context.new_page()
    tab.goto(link, timeout=0)
    expect(tab.get_by_role("heading", level=2).first).to_have_text("letters")
    expect(tab.get_by_text("Restore in place")).to_have_count(1)
    ogee("volume rm letters")
    expect(tab.locator("main")).to_contain_text("There is no such volume")
    tab.close()


def the_table_finds_the_largest_and_the_busiest(user):
    user.visit("Volumes", "web1")
    for column, first in [("Size", "db/data"), ("Stored", "debian"), ("IOPS", "web1")]:
        user.button(column).click()
        expect(user.names.first).to_have_text(first)
    user.search(f"host:{os.uname().nodename}")
    expect(user.names).to_have_text(["web1"])
    user.search("web")
    user.button("Volume").click()
    user.button("Volume").click()
    user.page.reload()
    expect(user.names).to_have_text(["web2", "web1"])


def a_bulk_action_hits_what_is_shown_and_names_what_failed(user):
    user.visit("Volumes", "db/data")
    user.tick("db/data")
    user.search("web")
    user.tick("this page")
    user.act("Label", set="tier=gold")
    assert [v["path"] for v in ogee("volume ls --label tier=gold")] == ["web1", "web2"]
    user.submit("Snapshot", name="monday")
    expect(user.dialog.get_by_role("alert")).to_have_text("1 done, 1 failed")
    expect(user.dialog.get_by_role("listitem")).to_have_text(re.compile("^web1: "))
    user.check_layout("bulk")
    user.dialog.locator("[name=name]").fill("tuesday")
    user.button("Try the rest again").click()
    expect(user.dialog).to_have_count(0)
    for volume, names in [("web1", ["monday", "tuesday"]), ("web2", ["monday"]), ("db/data", [])]:
        assert [s["name"] for s in ogee(f"snapshot ls {volume}")] == names


def the_trash_tells_items_of_one_name_apart(user):
    for size in 1, 2:
        ogee(f"volume create twin --size {size}G")
        ogee(f"snapshot create twin@s{size}")
        ogee(f"snapshot rm twin@s{size}")
        ogee("volume rm twin")
    user.visit("Trash", "twin@s2")
    user.search("twin")
    user.tick("this page")
    user.submit("Restore", user.bulk)
    expect(user.dialog.get_by_role("alert")).to_contain_text("2 of these are called twin")
    user.button("Close").click()
    user.button("Clear").click()
    user.tick("twin")  # The newest comes first.
    user.tick("twin@s2")
    user.act("Restore", user.bulk)
    assert ogee("volume show twin")["size_bytes"] == 2 << 30
    assert [s["name"] for s in ogee("snapshot ls twin")] == ["s2"]
    user.sees("2 found")
    ogee("snapshot rm twin@s2")
    ogee("volume rm twin")
    user.page.evaluate("dispatchEvent(new Event('refresh'))")
    user.sees("4 found")
    expect(user.bulk).to_have_count(0)
    others = [i["id"] for i in ogee("trash ls") if i["kind"] == "volume" and i["volume"] != "twin"]
    user.tick("this page")
    user.act("Delete permanently", user.bulk)
    assert [i["id"] for i in ogee("trash ls") if i["kind"] == "volume"] == others


def tasks_are_cancelled_together(user):
    slow = "backup create debian --repo main --full --bandwidth 8K --background"
    tasks = [ogee(slow)["task"] for _ in range(2)]
    user.visit("Tasks", f"task {tasks[1]}")
    user.search("volume:debian")
    user.tick("this page")
    user.act("Cancel tasks")
    wait_for("their end", lambda: {ogee(f"task show {n}")["state"] for n in tasks} == {"cancelled"})


def an_encrypted_volume_and_its_backup_name_their_key(user):
    ogee("key create vault --key-dir keys")
    ogee("volume create secrets --size 1G --encrypt vault --key-dir keys")
    key = f"vault ({ogee('volume show secrets')['key_fingerprint']})"
    user.open_volume("secrets")
    user.act("Back up")
    user.sees(f"needs the key {key}")
    user.act("Verify")
    user.link(key).click()
    expect(user.names).to_have_text(["secrets"])
    user.visit("Tasks", "verify")
    expect(user.main.get_by_role("row", name="verify").locator(".tag")).to_have_text("done")


def an_unhealthy_disk_shows_its_cause_and_its_drive(user):
    # These disks are in memory, so the test supplies a drive.
    disks = ogee("disk ls")
    drive = {"device": "/dev/nvme1n1", "model": "Example SSD 3.84TB", "serial": "S64HNE0T",
             "health": "failed", "wear_percent": 97, "media_errors": 12}
    disks[2] |= {"state": "hung", "disk_error": "a flush hangs", "drives": [drive]}
    user.page.route("**/chunkservers", lambda route: route.fulfill(json={"items": disks}))
    user.visit("Hosts", "97 % worn")
    user.check_layout("drives")
    user.search("s64hne")
    expect(user.card("Disks").locator("tbody tr")).to_have_text(
        [re.compile(f"{disks[2]['host']}:/.*a flush hangs.*/dev/nvme1n1.*serial S64HNE0T")])
    user.page.unroute_all(behavior="wait")


def an_admin_manages_pools_and_tenants(user):
    user.visit("Pools", "the loss of 1 zone")
    user.check_layout("pools")
    for action, fields, refusal in [
        ("Edit", {"replicas": "2"}, "fewer than 3 replicas"), ("Remove", {}, "remove pool default"),
        ("New pool", {"name": "ssd"}, "create pool ssd"),
    ]:
        user.submit(action, **fields)
        expect(user.dialog.get_by_role("alert")).to_contain_text(refusal)
        user.button("Close").click()
    user.act("Edit", copysets="5")
    assert [(p["replicas"], p["copysets_wanted"]) for p in ogee("pool ls")] == [(3, 5)]
    wait_for("the new copyset", lambda: ogee("pool ls")[0]["copysets"] == 5)
    ogee("access invite admin eve")
    user.visit("Tenants", "No tenants")
    user.act("New tenant", name="db", bytes="10Gi", ceiling_iops="300")
    user.act("Edit", volumes="5")
    user.sees("1 of 5")
    quota = ogee("tenant ls")[0]["quota"]
    assert (quota["bytes"], quota["ceiling"]) == (10 << 30, {"iops": {"rate": 300}}), quota
    user.check_layout("tenants")
    user.visit("Access", "admin:eve")
    user.act("Cancel invitation")
    user.sees("No invitation is open.")


def a_tenant_sees_only_its_own_and_no_page_fails(user):
    user.sign_in("operator of db", TENANT_TOKEN)
    user.visit("Trash", "The trash is empty.")
    answers = []
    user.page.on("response", note := lambda response: answers.append(response))
    for page, text in [
        ("Overview", "Moves"), ("Backups", "No backups."), ("Policies", "db/data"),
        ("Tenants", "iops 300"), ("Tasks", "No tasks."), ("Events", "Events"),
        ("Mirrors", "No volume is mirrored."), ("NVMe", "Nothing is exported."),
        ("VMs", "No VM"), ("Images", "No image"), ("Volumes", "1 volume"),
    ]:
        user.visit(page, text)
    user.open_volume("db/data")
    user.sees("iops 300")
    user.page.remove_listener("response", note)
    assert all(answer.ok for answer in answers), [a.url for a in answers if not a.ok]
    headers = {"Authorization": f"Bearer {TENANT_TOKEN}"}
    usage = user.page.request.get(f"{URL}v1/usage", headers=headers, timeout=0)
    assert {u["volume_id"] for u in usage.json()["items"]} <= {ogee("volume show db/data")["id"]}
    for method, route, body in [
        ("GET", "cluster/hosts", None), ("GET", "invitations", None), ("GET", "users", None),
        ("GET", "history?range=hour", None), ("GET", "history?range=hour&pool=default", None),
        ("GET", "history?range=hour&volume=web1", None), ("GET", "notifications", None),
        ("POST", "users", {"name": "x", "role": "admin"}), ("DELETE", "users/x", None),
        ("POST", "imports", {"volume": "foreign", "url": "http://127.0.0.1/"}),
        ("POST", "pools", {"name": "x"}), ("PATCH", "pools/default", {"replicas": 1}),
        ("PUT", "tenants/db", {}), ("PUT", "cluster/hosts/node2/maintenance", {"seconds": 60}),
    ]:
        answer = user.page.request.fetch(
            f"{URL}v1/{route}", method=method, headers=headers, data=body, timeout=0)
        assert answer.status == 403, (method, route, answer.status)
    user.sign_in("admin")


def a_browser_cannot_use_curves_api(user):
    # Over plain HTTP, a browser sends Sec-Fetch-Site only to loopback.
    url = (f"http://{OWN_IP}:{CURVE_PORT}/SnapshotCloneService?Version=1&Action=GetFileSnapshotInfo"
           "&User=x&File=/web1")
    tab = user.page.context.new_page()
    assert tab.goto(url, timeout=0).status == 403
    tab.close()
    assert json.loads(capture(["curl", "--noproxy", "*", url]).stdout)["Code"] == "0"


def an_admin_puts_a_host_into_maintenance(user):
    disk = ogee("disk ls")[0]
    user.visit("Hosts", f"{disk['host']}:{disk['path']}")
    user.submit("Start maintenance")  # It has the only MDS node.
    expect(user.dialog.get_by_role("alert")).to_contain_text("MDS")
    user.button("Close").click()
    user.act("Start maintenance", user.card("Storage hosts").get_by_role("row", name="node2"))
    user.sees("its leaders have moved")
    assert [h["name"] for h in ogee("host ls") if h["maintenance_seconds_left"]] == ["node2"]
    user.check_layout("maintenance")
    user.act("Extend")
    assert max(h["maintenance_seconds_left"] or 0 for h in ogee("host ls")) > 3600
    user.act("End maintenance")
    assert not any(h["maintenance_seconds_left"] for h in ogee("host ls"))


def an_admin_balances_and_drains(user):
    user.visit("Hosts", ogee("cluster upgrade")["daemons"][0]["version"])
    for action, paused in [("Pause", True), ("Resume", False)]:
        user.act(action)
        assert ogee("cluster rebalance")["paused"] == paused
    user.act("Set limit", limit="1M")
    user.sees("Limit: 1 MiB/s")
    assert ogee("cluster rebalance")["limit_bytes_per_second"] == 1 << 20
    user.act("Drain", user.card("Storage hosts"))
    user.sees("out (asked)")
    assert [c["host"] for c in ogee("disk ls") if c["out"]] == ["node1"]
    user.check_layout("hosts")
    user.visit("Overview", re.compile(r"write [1-9]"))
    user.check_layout("overview")
    user.visit("Hosts", "node1")
    # Two hosts cannot hold three replicas.
    disks = user.card("Disks")
    user.act("Drain", disks)
    user.sees("no disk can take")
    for left in 1, 0:
        user.act("Undrain", disks)
        expect(disks.get_by_role("button", name="Undrain")).to_have_count(left)
    assert not any(c["out"] for c in ogee("disk ls"))


def ten_thousand_volumes_show_once_each_in_a_small_dom(user):
    # A clone of a volume, one of a deleted volume, and clones of a snapshot that has just gone.
    parents = [(None, ""), (0, "vm0"), (10**6, "id:1000000"), (None, "")] + [(3, "vm3@s")] * 9996
    model = ogee("volume ls db")[0]
    listing = [model | {"id": n, "path": f"vm{n}", "parent_volume_id": above, "parent": name}
               for n, (above, name) in enumerate(parents)]
    for n, details in [
        (9001, {"labels": {"tier": "gold"}}), (9002, {"labels": {"tier": "golden", "to": "a b"}}),
        (9003, {"owner": {"kind": "vm", "id": "9001", "name": "shop"}}),
        (9004, {"hosts": ["hv1"]}),
        (9005, {"owner": {"kind": "claim", "id": "2", "name": "shop/data"}, "hosts": ["hv10"]}),
        (9006, {"size_bytes": 10 << 30, "labels": {"note": "<i>text</i>"}}),
    ]:
        listing[n] |= details
    # A rename can put a volume on two pages.
    pages = {"items": listing[:5001], "next_cursor": "x"}, {"items": listing[5000:]}
    user.page.route(re.compile(r"/v1/volumes\?"),
                    lambda route: route.fulfill(json=pages["cursor=x" in route.request.url]))
    user.page.route(re.compile(r"/snapshots\?"), lambda route: route.fulfill(json={"items": []}))
    user.visit("Volumes", "10,000 volumes")
    assert user.page.locator("*").count() < 1500
    user.button("Next").click()
    expect(user.names.first).to_have_text("vm50")
    user.button("Size").click()
    expect(user.names.first).to_have_text("vm9006")
    user.sees("note=<i>text</i>")
    for text, found in [
        ("tier=gold", [1]), ("label:tier", [1, 2]), ("gold -tier=gold", [2]), ("vm:shop", [3]),
        ('to="a b"', [2]), ("SHOP", [3, 5]), ("claim:data", [5]), ("host:hv1", [4]),
        ("host:hv1*", [4, 5]), ("name:(", []), ("id:9001", [1]), ("gold -lable:to", []),
        ("owner:9001", [3]),
    ]:
        user.search(text)
        expect(user.names).to_have_text([f"vm900{n}" for n in found])
    a_large_deletion_asks_for_its_number_and_stops_in_an_outage(user)
    user.link("Show as a tree").click()
    user.unfold("vm0", "vm3", "vm3@s")
    expect(user.row("vm4")).to_have_attribute("aria-setsize", "9996")
    names = user.page.locator(".name")
    assert names.all_inner_texts()[:6] == ["vm0", "vm1", "vm2", "vm3", "@s", "vm4"]
    user.press("End")
    expect(user.row("vm9999")).to_be_in_viewport()
    user.page.get_by_role("tree").evaluate("tree => tree.scrollTop = tree.scrollHeight / 2")
    expect(user.row("vm5002")).to_be_in_viewport()
    assert user.page.locator("*").count() < 1000
    user.check_layout("many")
    user.search("VM777")
    expect(names).to_have_text(["vm777"] + [f"vm777{n}" for n in range(10)])
    user.page.unroute_all(behavior="wait")


def a_large_deletion_asks_for_its_number_and_stops_in_an_outage(user):
    user.page.route(re.compile("with_snapshots"), lambda route: route.fulfill(status=503, json={}))
    user.search("name:vm77*")
    user.tick("this page")
    user.button("Select all 111").click()
    user.submit("Delete")
    user.dialog.get_by_label("Type 111 to confirm").fill("11")
    expect(user.dialog.locator("input:invalid")).to_have_count(1)
    user.press("1 Enter")
    expect(user.dialog.get_by_role("alert")).to_have_text("0 done, 4 failed, 107 not tried")
    user.button("Close").click()


def two_thousand_real_volumes(user):
    def post(route, **body):
        headers = {"Authorization": f"Bearer {TOKENS['admin']}", "Content-Type": "application/json"}
        with closing(HTTPConnection(*ADDRESS)) as connection:
            connection.request("POST", f"/v1/{route}", json.dumps(body), headers)
            return json.load(connection.getresponse())["id"]

    def create(n):
        name = ["web", "mail", "build", "db"][n % 4] + str(n)
        folder, kind = ("vms", "vm") if n % 3 else ("shop", "claim")
        made = post("volumes", path=f"{folder}/{name}", size_bytes=1 << (30 + n % 7),
                    labels={"tier": "silver" if n % 5 else "gold"})
        if n > 3:
            post(f"volumes/id:{made}/hand-over", to={"kind": kind, "id": str(n), "name": name})

    ogee("tenant create shop")
    with ThreadPoolExecutor(16) as pool:
        for _ in pool.map(create, range(2000)):
            feed_watchdog()
    say("2,000 volumes exist")
    guests = [Guest(name).start(iops) for name, iops in [("shop/db3", 60), ("vms/mail1", 8)]]
    user.visit("Volumes", re.compile(r"2,0\d\d volumes"))
    user.search("tenant:shop tier=gold")
    user.tick("this page")
    user.button("Select all 134").click()
    user.act("Snapshot", name="friday")
    assert sum(s["name"] == "friday" for s in ogee("snapshot ls")) == 134
    user.search("tier=silver")
    user.button("IOPS").click()
    expect(user.names.first).to_have_text("shop/db3")
    for name in "shop/db3", "vms/mail1":
        user.tick(name)
    user.check_layout("volumes")
    for guest in guests:
        guest.stop()
    user.visit("Policies", "1–50 of 2,0")
    user.check_layout("policies-many")


def trouble_never_looks_healthy(user, hosts, console):
    headline = user.page.locator(".health h2")
    user.visit("Overview", OK)
    begin_faults()
    hosts[0].mds.process.send_signal(signal.SIGSTOP)  # Calls hang; they do not fail at once.
    expect(headline).to_have_text("Health unknown")
    user.sees("Stale")
    user.check_layout("stale")
    hosts[0].mds.process.send_signal(signal.SIGCONT)
    expect(user.page.locator(".stale")).to_have_count(0)
    # A replica must survive to report the stall; else the state of an idle copyset is unknown.
    # The drain may have left the first host without one.
    for host in [hosts[0], *hosts[2:]]:
        host.disk.stop(signal.SIGKILL)
    expect(headline).to_contain_text("Stalled")
    expect(user.card("Affected volumes").get_by_role("listitem")).to_contain_text(["web1"])
    expect(user.main).not_to_contain_text("Guests are not affected")
    user.check_layout("outage")
    with user.page.expect_popup() as guide:
        user.link("More on copysets-stopped").click()
    expect(guide.value.locator(":target")).to_have_text("copysets-stopped")
    user.sees(guide.value.locator(":target + p").inner_text().split("ogee ")[0])
    guide.value.close()
    user.visit("Events", "began")
    user.check_layout("events")
    user.visit("Volumes", "debian")
    expect(user.page.locator(".badge")).to_contain_text("Stalled")
    expect(user.page.get_by_role("row", name="debian").locator(".tag.bad")).to_have_text("IO waits")
    user.visit("Overview", "Stalled")
    console.kill()
    user.sees("the console does not answer")
    expect(headline).to_have_text("Health unknown")


def an_admin_mirrors_a_volume_and_fails_back(user):
    def post(route, **body):
        headers = {"Authorization": f"Bearer {TOKENS['admin']}"}
        return user.page.request.post(f"{URL}v1/{route}", headers=headers, data=body, timeout=0)

    west = second_site("west")
    ogee("volume create prod/db --size 1M")
    west(f"peer add east {post('peer-tokens', name='west').json()['token']} --timeout 2m")
    user.visit("Mirrors", "paired")
    user.visit("Policies", "Protection")
    user.act("New policy", name="dr", folders="prod", peer="west", interval="600")
    user.act("Edit", user.page.get_by_role("row", name="mirrors at west"), interval="900")
    policy = ogee("policy show dr")
    assert (policy["mirrored"], policy["spec"]["mirror"]["interval_seconds"]) == (1, 900)
    user.visit("Mirrors", "paired")
    user.act("Edit", user.card("Peers"), bandwidth="20M")
    assert ogee("peer show west")["bandwidth"] == 20 << 20
    user.act("Demote")
    user.sees("handed-over")
    west("mirror promote prod")
    user.sees("from west")
    user.act("Rehearse", name="trial")
    user.sees("1 clone")
    user.check_layout("mirrors")
    user.act("End")
    assert not ogee("volume ls --label ogee-rehearsal=trial")
    user.submit("Promote")
    expect(user.dialog.get_by_role("alert")).to_contain_text("is still primary at west")
    user.button("Close").click()
    user.visit("Overview", "Mirror lag")
    user.open_volume("prod/db")
    user.sees(re.compile(r"secondary, from west ok lag \d+ s"))
    west("mirror demote prod")
    # A promotion that still waits is no success.
    assert [post(f"mirrors/{action}", all=True, wait_seconds=0).status
            for action in ("promote", "sync")] in ([409, 202], [409, 200])
    user.visit("Mirrors", "handed-over")
    user.act("Promote")
    assert ogee("volume show prod/db")["mirror_role"] == "primary"
    user.visit("Policies", "Protection")
    user.submit("Remove", user.page.get_by_role("row", name="mirrors at west"))
    user.confirm("Remove", "would no longer be mirrored")
    user.visit("Mirrors", "paired")
    user.act("Revoke")
    user.sees("unpaired")
    west("dev down")


def a_clone_moves_after_a_warning(user):
    host = LanHost(5, 1)
    host.disk.configure('pool = "fast"')
    host.start().listed()
    ogee("pool create fast --replicas 1 --copysets 1")
    Path("small").write_bytes(os.urandom(1 << 20))
    ogee("image import small small --format raw")
    ogee("volume clone small guest")
    user.open_volume("guest")
    user.begin("Move")
    expect(user.dialog).to_contain_text("stops sharing")
    user.check_layout("move")
    user.button("Close").click()
    user.act("Move")
    expect(user.link("fast")).to_be_visible()
    assert ogee("volume show guest")["pool"] == "fast"
    ogee("volume rm guest --now")
    ogee("pool rm fast")


def a_volume_is_exported_and_only_a_click_shows_its_secret(user):
    nqn = "nqn.2014-08.org.nvmexpress:uuid:11111111-2222-4333-8444-555555555555"
    ogee("volume create bare --size 1G")
    with Daemon("gateway", command(f"daemon host --control gateway --nvme-listen {OWN_IP}:4420")):
        user.visit("NVMe", f"{OWN_IP}:4420")
        user.open_volume("bare")
        user.begin("Export")
        user.dialog.locator("[name=hosts]").fill(nqn)
        user.dialog.locator("[name=chap]").check()
        user.button("Export", user.dialog).click()
        user.sees("serving")
        expect(user.main).not_to_contain_text("DHHC")
        user.button("Show command").click()
        user.sees(ogee("nvme connect-command bare")["command"])
        user.sees("DHHC")
        user.check_layout("nvme-export")
        user.act("Disallow")
        user.sees("No host may connect.")
        user.act("Allow", hosts="nqn.next")
        assert [host["nqn"] for host in ogee("nvme show bare")["hosts"]] == ["nqn.next"]
        user.visit("NVMe", "bare")
        user.check_layout("nvme")
        user.link("bare").click()
        user.act("Unexport")
        user.sees("Nothing is exported.")
    user.act("Forget")
    assert ogee("nvme gateway ls") == []
    ogee("volume rm bare --now")


def start_snapclone():
    Path("snapclone.toml").write_text(f"""mds = ["{mds()}"]
        curve = {{ listen = "0.0.0.0:{CURVE_PORT}", trust_network = true }}
        repository = [{{ name = "main", url = "file://{Path.cwd()}/backups" }}]""")
    ogee(f"backup init --repo file://{Path.cwd()}/backups")
    Daemon("snapclone", command("daemon snapclone --config snapclone.toml"))


def populate():
    """Makes a few volumes, and a backup that takes much longer than this test."""
    Path("image").write_bytes(os.urandom(16 << 20))
    for line in """image import image debian --format raw
        volume resize debian --size 1G; snapshot create debian@v1; volume clone debian@v1 web1
        volume clone debian@v1 web2; snapshot create web1@monday; volume set web1 --iops 5
        volume create db/data --size 2G
        backup create debian --repo main --bandwidth 8K --background""".replace("\n", ";").split(";"):
        ogee(line)


# It revokes a peer that still runs.
@pytest.mark.rig(warnings=["it asks for a pairing that this cluster does not have"])
def test_the_console_works_in_a_browser(pytestconfig):
    User.pictures = pytestconfig.getoption("pictures")
    hosts = cluster(hosts=4, size="4G", copysets=4)
    start_snapclone()
    console = start_console()
    with browser_user() as user:
        an_admin_replaces_the_empty_pool(user)
        populate()
        guest = Guest("web1").start()
        for step in [
            the_api_checks_roles,
            a_viewer_signs_in_and_only_looks,
            an_operator_cancels_a_task_but_cannot_drain,
            the_keyboard_is_enough,
            an_operator_changes_volumes,
            a_refusal_is_that_of_the_command_line,
            why_shows_its_answer_in_dark_mode,
            an_admin_limits_backs_up_deletes_and_restores,
            a_link_survives_a_rename_and_opens_in_a_new_tab,
            the_table_finds_the_largest_and_the_busiest,
            a_bulk_action_hits_what_is_shown_and_names_what_failed,
            the_trash_tells_items_of_one_name_apart,
            tasks_are_cancelled_together,
            an_encrypted_volume_and_its_backup_name_their_key,
            an_admin_puts_a_host_into_maintenance,
            an_unhealthy_disk_shows_its_cause_and_its_drive,
            an_admin_manages_pools_and_tenants,
            a_tenant_sees_only_its_own_and_no_page_fails,
            a_browser_cannot_use_curves_api,
            an_admin_balances_and_drains,
            an_admin_mirrors_a_volume_and_fails_back,
            a_clone_moves_after_a_warning,
            a_volume_is_exported_and_only_a_click_shows_its_secret,
            ten_thousand_volumes_show_once_each_in_a_small_dom,
        ]:
            say(step.__name__.replace("_", " "))
            step(user)
        if User.pictures:
            two_thousand_real_volumes(user)
        guest.stop()
        trouble_never_looks_healthy(user, hosts, console)
