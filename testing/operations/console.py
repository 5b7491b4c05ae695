"""`ogee console` in a real Chromium, on a real cluster. The command line checks each action.

Needs chromium on PATH, and scripts/playwright.sh. `--pictures DIR` writes screenshots.
"""

import argparse
import os
import re
import shutil
import signal
import sys
from pathlib import Path

from harness.cli import attempt, command, ogee
from harness.cluster import mds
from harness.daemons import Daemon, begin_faults
from harness.waiting import WATCHDOG_SECONDS, feed_watchdog, listens, say, wait_for
from scenario import Guest, cluster, scenario

VENV = Path(os.environ.get("OGEE_PLAYWRIGHT", Path.home() / ".cache/ogee-playwright"))
sys.path[1:1] = map(str, VENV.glob("lib/*/site-packages"))
try:
    from playwright.sync_api import expect, sync_playwright
except ImportError:
    sys.exit("Playwright is missing; run: scripts/playwright.sh")

CHROMIUM = shutil.which("chromium") or sys.exit("chromium is missing; run: make deps")
FLAGS = """--disable-gpu --disable-quic --no-first-run --disable-background-networking
    --disable-component-update --disable-sync""".split()
ADDRESS = ("127.0.0.1", 7080)
URL = "http://%s:%d/" % ADDRESS
TOKENS = {role: f"{role}+".ljust(32, "x") for role in ["viewer", "operator", "admin"]}
DESKTOP, PHONE = {"width": 1120, "height": 680}, {"width": 360, "height": 740}
# Just before the watchdog, because Playwright can say what the page shows instead.
TIMEOUT_MS = (WATCHDOG_SECONDS - 10) * 1000
OK = "OK: all guests are served"


class User:
    """A person at a browser tab."""

    def __init__(self, browser):
        self.page = page = browser.new_page(viewport=DESKTOP, locale="en-GB")
        page.set_default_timeout(TIMEOUT_MS)
        self.errors = []
        page.on("pageerror", lambda error: self.errors.append(error))
        page.on("console", self.logged)
        self.main, self.dialog = page.locator("main"), page.locator("dialog")
        self.selected = page.locator("[aria-selected=true] .name")

    def logged(self, message):
        # Chromium also logs each refusal of the API.
        if message.type == "error" and "/v1/" not in message.location["url"]:
            self.errors.append(message.text)

    def sign_in(self, role):
        self.page.goto(f"{URL}#token={TOKENS[role]}")
        expect(self.page.locator(".top .tag")).to_have_text(role)
        assert self.page.url == URL

    def visit(self, name, text):
        self.page.get_by_role("link", name=name).click()
        expect(self.main).to_have_attribute("aria-label", name)
        self.sees(text)

    def sees(self, text):
        expect(self.main).to_contain_text(text)
        feed_watchdog()

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True).first

    def row(self, key):
        return self.page.locator(f'[id="row-{key}"]')

    def unfold(self, *keys):
        for key in keys:
            self.row(key).locator(".twist").click()

    def submit(self, action, **fields):
        self.button(action).click()
        for name, value in fields.items():
            self.dialog.locator(f"[name={name}]").fill(value)
        expect(self.dialog.get_by_role("heading")).to_be_visible()
        expect(self.dialog.locator("select:invalid")).to_have_count(0)
        self.dialog.get_by_role("button", name=action).click()

    def act(self, action, **fields):
        self.submit(action, **fields)
        expect(self.dialog).to_have_count(0)

    def press(self, keys):
        for key in keys.split():
            self.page.keyboard.press(key)

    def tab_to(self, target):
        for _ in range(30):
            if target.evaluate("element => element === document.activeElement"):
                return
            self.press("Tab")
        raise AssertionError(f"Tab does not reach {target}")

    def check_layout(self, name):
        """Checks that the page as it is now fits a phone. Takes pictures if asked to."""
        for suffix, size in [("-phone", PHONE), ("", DESKTOP)]:
            self.page.set_viewport_size(size)
            if folder := os.environ.get("OGEE_PICTURES"):
                self.page.screenshot(path=f"{folder}/{name}{suffix}.png", full_page=True)
            too_wide = self.page.locator("html, .card, dialog, [role=tree]").evaluate_all(
                "all => all.filter(e => e.scrollWidth > e.clientWidth).map(e => e.innerText)")
            assert not too_wide, (name, size, too_wide)


def the_api_checks_roles(user):
    def status(method, route, role):
        headers = {"Authorization": f"Bearer {TOKENS[role]}"} if role else {}
        body = {"cluster/chunkservers/1": {"out": False}, "cluster/rebalance": {"paused": False}}
        return user.page.request.fetch(
            f"{URL}v1/{route}", method=method, headers=headers, data=body.get(route)).status

    # Without its parameters, a change that is allowed gets 400 or 404.
    for method, routes, expected in [
        ("GET", "cluster/status volumes trash", [401, 200, 200, 200]),
        ("POST", "volumes volumes/x/resize clones volumes/x/rollback", [401, 403, 400, 400]),
        ("DELETE", "volumes/x volumes/x?force=true volumes/x/snapshots/s", [401, 403, 404, 404]),
        ("DELETE", "volumes/x?permanently=true", [401, 403, 403, 404]),
        ("DELETE", "volumes/x/snapshots/s?permanently=true", [401, 403, 403, 404]),
        ("DELETE", "trash/volume/999", [401, 403, 403, 204]),
        ("POST", "volumes/x/hand-over", [401, 403, 400, 400]),
        ("POST", "volumes/x/detach", [401, 403, 404, 404]),
        ("PATCH", "cluster/chunkservers/1", [401, 403, 403, 200]),
        ("PATCH", "cluster/rebalance", [401, 403, 403, 200]),
    ]:
        for route in routes.split():
            found = [status(method, route, role) for role in [None, *TOKENS]]
            assert found == expected, (method, route, found)


def a_viewer_signs_in_and_only_looks(user):
    user.page.goto(URL)
    user.page.get_by_label("Token").fill("wrong")
    user.press("Enter")
    user.sees("this token is not known")
    user.check_layout("sign-in")
    user.page.get_by_label("Token").fill(TOKENS["viewer"])
    user.press("Enter")
    user.sees(OK)
    user.page.reload()
    user.visit("Volumes", "db/data")
    user.row("db/data").click()
    user.sees("On the disks")
    expect(user.main.get_by_role("button")).to_have_count(0)
    user.visit("Tasks", "running")
    expect(user.main.get_by_role("button")).to_have_count(0)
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
    expect(user.main.get_by_role("button")).to_have_count(0)


def the_keyboard_is_enough(user):
    user.tab_to(user.page.get_by_role("link", name="Volumes"))
    user.press("Enter")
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
    assert ogee("volume info mail")["size_bytes"] == 1 << 30
    for keys, name in [
        ("Home", "db/data"), ("ArrowDown", "debian"), ("ArrowRight ArrowRight", "@v1"),
        ("Enter ArrowDown", "web1"), ("ArrowLeft", "@v1"), ("ArrowLeft ArrowLeft", "debian"),
        ("ArrowLeft ArrowDown", "mail"), ("ArrowUp", "debian"), ("End", "mail"),
    ]:
        user.press(keys)
        expect(user.selected).to_have_text(name)
    user.tab_to(user.button("Snapshot"))
    user.press("Enter n e w Enter")
    expect(user.row("mail@new")).to_be_visible()
    assert [s["name"] for s in ogee("snapshot ls mail")] == ["new"]


def an_operator_changes_volumes(user):
    user.act("Resize", size="2G")
    expect(user.row("mail")).to_contain_text("2 GiB")
    assert ogee("volume info mail")["size_bytes"] == 2 << 30
    for source, clone, level in [("mail", "mail-copy", "2"), ("mail@new", "mail-test", "3")]:
        user.row(source).click()
        user.act("Clone", volume=clone)
        expect(user.row(clone)).to_have_attribute("aria-level", level)
        assert ogee(f"volume info {clone}")["parent"] == source
    user.row("mail@new").click()
    user.act("Roll back")
    expect(user.row("mail")).to_contain_text("1 GiB")
    assert ogee("volume info mail")["size_bytes"] == 1 << 30


def a_refusal_is_that_of_the_command_line(user):
    user.unfold("debian", "debian@v1", "web1")
    user.row("web1@monday").click()
    user.submit("Roll back")
    s = ogee("snapshot ls web1")[0]
    refusal = attempt(f"rollback id:{s['volume_id']}@id:{s['id']}").stderr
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
    user.page.route(f"**/id:{ogee('volume info web1')['id']}/io", lambda r: r.fulfill(json=why))
    user.row("web1").click()
    assert why["volume"] == "web1", why
    user.sees(why["answer"])
    card = user.page.get_by_role("region", name="Where the time goes")
    expect(card.get_by_role("progressbar")).to_have_count(len(why["causes"]))
    for bar, cause in zip(card.get_by_role("progressbar").all(), why["causes"]):
        expect(bar).to_have_accessible_name(re.compile(re.escape(cause["text"])))
        expect(bar).to_have_js_property("value", cause["percent"])
    user.check_layout("volumes")
    user.page.emulate_media(color_scheme="light")


def an_admin_limits_backs_up_deletes_and_restores(user):
    user.sign_in("admin")
    user.visit("Volumes", "mail")
    user.row("mail").click()
    user.act("Set limits", iops="500", bytes="10M")
    assert ogee("volume info mail")["limits"] == {"iops": {"rate": 500}, "bytes": {"rate": 10 << 20}}
    user.act("Back up")
    wait_for("the backup", lambda: ogee("task show 2")["state"] == "done")
    user.visit("Backups", "uncovered")
    user.act("New policy", name="leap", cron="0 2 29 2 *", repository="main", backups="daily=7")
    user.sees("daily=7")
    user.act("Edit", backups="yearly=3", except_labels="backup=no")
    user.sees("all volumes except backup=no")
    assert ogee("policy show leap")["spec"]["keep_backups"]["yearly"] == 3
    search = user.page.get_by_label("Backups of one volume")
    for name, shown in [("web2", "No backups."), ("mail", "Restore")]:
        search.fill(name)
        user.press("Enter")
        user.sees(shown)
    user.act("Restore", volume="mail-back")
    user.check_layout("backups")
    wait_for("the restore", lambda: attempt("volume info mail-back").returncode == 0)
    user.act("Remove")
    user.sees("No policies")
    user.visit("Volumes", "mail-back")
    user.row("mail").click()
    user.act("Delete")
    expect(user.row("mail-test")).to_have_attribute("aria-level", "1")
    user.visit("Trash", "mail@new")
    user.check_layout("trash")
    user.act("Restore", name="post")
    assert ogee("volume info mail-test")["parent"] == "post@new"


def an_admin_balances_and_drains(user):
    user.visit("Hosts", ogee("cluster upgrade")["daemons"][0]["version"])
    for action, paused in [("Pause", True), ("Resume", False)]:
        user.act(action)
        assert ogee("cluster rebalance")["paused"] == paused
    user.act("Set limit", limit="1M")
    user.sees("Limit: 1 MiB/s")
    assert ogee("cluster rebalance")["limit_bytes_per_second"] == 1 << 20
    user.act("Drain")
    user.sees("out (asked)")
    assert [c["host"] for c in ogee("cluster chunkservers") if c["out"]] == ["node1"]
    user.check_layout("hosts")
    user.visit("Overview", re.compile(r"write [1-9]"))
    user.check_layout("overview")
    user.visit("Hosts", "node1")
    # Two hosts cannot hold three replicas.
    user.act("Drain")
    user.sees("no disk can take")
    for left in 1, 0:
        user.act("Undrain")
        expect(user.main.get_by_role("button", name="Undrain")).to_have_count(left)
    assert not any(c["out"] for c in ogee("cluster chunkservers"))


def ten_thousand_volumes_show_once_each_in_a_small_dom(user):
    # A clone of a volume, one of a deleted volume, and clones of a snapshot that has just gone.
    parents = [(None, ""), (0, "vm0"), (10**6, "id:1000000"), (None, "")] + [(3, "vm3@s")] * 9996
    model = ogee("volume ls db")[0]
    listing = [model | {"id": n, "path": f"vm{n}", "parent_volume_id": above, "parent": name}
               for n, (above, name) in enumerate(parents)]
    pages = {"items": listing[:5000], "next_cursor": "x"}, {"items": listing[5000:]}
    user.page.route(re.compile(r"/v1/volumes\?"),
                    lambda route: route.fulfill(json=pages["cursor=x" in route.request.url]))
    user.page.route(re.compile(r"/snapshots\?"), lambda route: route.fulfill(json={"items": []}))
    user.visit("Volumes", "10,000 volumes")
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
    user.page.get_by_role("searchbox").fill("VM777")
    expect(names).to_have_text(["vm777"] + [f"vm777{n}" for n in range(10)])
    user.page.unroute_all(behavior="wait")


def trouble_never_looks_healthy(user, hosts, console):
    headline = user.page.locator("h1")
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
    expect(user.page.get_by_role("row", name="web1")).to_contain_text("IO waits")
    user.check_layout("outage")
    user.visit("Events", "began")
    user.check_layout("events")
    user.visit("Volumes", "debian")
    expect(user.row("debian").locator(".tag.bad")).to_have_text("IO waits")
    user.visit("Overview", "Stalled")
    console.kill()
    user.sees("the console does not answer")
    expect(headline).to_have_text("Health unknown")


def start_console():
    users = zip(["vera", "otto", "ada"], TOKENS, TOKENS.values())
    Path("tokens").touch(0o600)
    Path("tokens").write_text("".join(" ".join(line) + "\n" for line in users))
    console = Daemon("console", command("console --tokens tokens --repo-config snapclone.toml"))
    wait_for("the console", lambda: listens(ADDRESS))
    return console


def populate():
    """Makes a few volumes, and a backup that takes much longer than this test."""
    Path("snapclone.toml").write_text(f"""mds = ["{mds()}"]
        repository = [{{ name = "main", url = "file://{Path.cwd()}/backups" }}]""")
    ogee(f"backup init --repo file://{Path.cwd()}/backups")
    Daemon("snapclone", command("snapclone --config snapclone.toml"))
    Path("image").write_bytes(os.urandom(16 << 20))
    for line in """image import image debian --format raw
        volume resize debian --size 1G; snapshot create debian@v1; clone debian@v1 web1
        clone debian@v1 web2; snapshot create web1@monday; volume set web1 --iops 5
        volume create db/data --size 2G
        backup create debian --repo main --throttle 8K --detach""".replace("\n", ";").split(";"):
        ogee(line)


def story():
    hosts = cluster(hosts=4, size="4G", copysets=4)
    populate()
    console = start_console()
    guest = Guest("web1").start()
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        user = User(playwright.chromium.launch(
            executable_path=CHROMIUM, args=FLAGS, timeout=0))
        try:
            for step in [
                the_api_checks_roles,
                a_viewer_signs_in_and_only_looks,
                an_operator_cancels_a_task_but_cannot_drain,
                the_keyboard_is_enough,
                an_operator_changes_volumes,
                a_refusal_is_that_of_the_command_line,
                why_shows_its_answer_in_dark_mode,
                an_admin_limits_backs_up_deletes_and_restores,
                an_admin_balances_and_drains,
                ten_thousand_volumes_show_once_each_in_a_small_dom,
            ]:
                say(step.__name__.replace("_", " "))
                step(user)
            guest.stop()
            trouble_never_looks_healthy(user, hosts, console)
        finally:
            assert not user.errors, user.errors


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pictures", metavar="DIR", type=os.path.abspath)
    if pictures := parser.parse_args().pictures:
        # The scenario starts this script again in another folder. The first path counts.
        os.environ.setdefault("OGEE_PICTURES", pictures)
    scenario(story)
