"""A user of `ogee daemon console` in a real Chromium.

Needs chromium on PATH, and scripts/playwright.sh.
"""

import os
import shutil
import sys
from contextlib import contextmanager
from pathlib import Path

from harness.cli import command
from harness.daemons import Daemon
from harness.waiting import WATCHDOG_SECONDS, feed_watchdog, listens, wait_for

VENV = Path(os.environ.get("OGEE_PLAYWRIGHT", Path.home() / ".cache/ogee-playwright"))
sys.path[1:1] = map(str, VENV.glob("lib/*/site-packages"))
try:
    from playwright.sync_api import expect, sync_playwright
except ImportError:
    raise ImportError("Playwright is missing; run: make deps") from None

CHROMIUM = shutil.which("chromium") or "/usr/bin/chromium"
FLAGS = """--disable-gpu --disable-quic --no-first-run --disable-background-networking
    --disable-component-update --disable-sync --no-proxy-server""".split()
ADDRESS = ("127.0.0.1", 7080)
URL = "http://%s:%d/" % ADDRESS
TOKENS = {role: f"{role}+".ljust(32, "x") for role in ["viewer", "operator", "admin"]}
TENANT_TOKEN = "tenant".ljust(32, "x")
DESKTOP, PHONE = {"width": 1280, "height": 720}, {"width": 360, "height": 740}
# Just before the watchdog, because Playwright can say what the page shows instead.
TIMEOUT_MS = (WATCHDOG_SECONDS - 10) * 1000
OK = "OK: all guests are served"
GROUPS = {
    "Overview": "Overview", "VMs": "VMs", "Storage": "Volumes Images NVMe Trash",
    "Protection": "Backups Policies Mirrors", "Cluster": "Hosts Pools Tenants Access Notifications",
    "Activity": "Tasks Events",
}
AXE = VENV / "axe.min.js"


class User:
    """A person at a browser tab."""

    # The folder for screenshots, if any are wanted.
    pictures = None

    def __init__(self, browser):
        self.page = page = browser.new_context(viewport=DESKTOP, locale="en-GB").new_page()
        page.set_default_timeout(TIMEOUT_MS)
        self.errors = []
        page.on("pageerror", lambda error: self.errors.append(error))
        page.on("console", self.logged)
        self.main, self.dialog = page.locator("main"), page.locator("dialog")
        self.selected = page.locator("[aria-selected=true] .name")
        self.names = page.locator("td.first > a")
        self.bulk = page.get_by_role("group", name="Selection")
        self.changes = self.main.locator("button:not(th *, [aria-pressed]), .menu")

    def logged(self, message):
        # Chromium also logs each refusal of the API.
        if message.type == "error" and "/v1/" not in message.location["url"]:
            self.errors.append(message.text)

    def sign_in(self, role, token=None):
        self.page.goto(f"{URL}#token={token or TOKENS[role]}")
        expect(self.page.locator(".top .tag")).to_have_text(role)
        assert self.page.url == URL

    def visit(self, name, text):
        group, = (group for group, pages in GROUPS.items() if name in pages.split())
        section = self.page.get_by_role("navigation", name="Sections").get_by_text(group)
        address = section.get_attribute("href")
        section.click()
        if address != f"#{name.lower()}":
            self.page.get_by_role("navigation", name=group).get_by_text(name, exact=True).click()
        expect(self.main).to_have_attribute("aria-label", name)
        self.sees(text)

    def sees(self, text):
        expect(self.main).to_contain_text(text)
        feed_watchdog()

    def link(self, name):
        return self.page.get_by_role("link", name=name, exact=True).first

    def card(self, name):
        return self.page.get_by_role("region", name=name, exact=True)

    def button(self, name, within=None):
        return (within or self.page).get_by_role("button", name=name, exact=True).first

    def open_volume(self, name):
        self.visit("Volumes", name)
        self.link(name).click()
        self.sees("Disk id")

    def open_tree(self, text):
        self.visit("Volumes", text)
        self.link("Show as a tree").click()

    def search(self, text):
        self.page.get_by_role("searchbox").fill(text)

    def tick(self, name):
        self.page.get_by_label(f"Select {name}", exact=True).first.check()

    def row(self, key):
        return self.page.locator(f'[id="row-{key}"]')

    def unfold(self, *keys):
        for key in keys:
            self.row(key).locator(".twist").click()

    def begin(self, action, within=None):
        """Presses the button of an action, which may be in a menu."""
        button = (within or self.page).get_by_role(
            "button", name=action, exact=True, include_hidden=True).first
        expect(button).to_be_attached()
        if not button.is_visible():
            button.locator("xpath=ancestor::details/summary").click()
        button.click()

    def submit(self, action, within=None, **fields):
        self.begin(action, within)
        for name, value in fields.items():
            self.dialog.locator(f"[name={name}]").fill(value)
        expect(self.dialog.get_by_role("heading")).to_be_visible()
        expect(self.dialog.locator("select:invalid")).to_have_count(0)
        self.dialog.get_by_role("button", name=action).click()

    def act(self, action, within=None, **fields):
        self.submit(action, within, **fields)
        expect(self.dialog).to_have_count(0)

    def confirm(self, action, effect):
        """Reads what the open dialog says would be lost, and accepts that."""
        expect(self.dialog).to_contain_text(effect)
        self.dialog.get_by_label("I accept this").check()
        self.dialog.get_by_role("button", name=action).click()
        expect(self.dialog).to_have_count(0)

    def press(self, keys):
        for key in keys.split():
            self.page.keyboard.press(key)

    def tab_to(self, target):
        for _ in range(80):
            if target.evaluate("element => element === document.activeElement"):
                return
            self.press("Tab")
        raise AssertionError(f"Tab does not reach {target}")

    def check_layout(self, name):
        """Checks that the page as it is now fits a phone, and that axe-core finds no violation of
        the rules for accessibility in light or dark mode. Takes pictures if asked to."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE.read_text())
        for scheme in "dark", "light":
            self.page.emulate_media(color_scheme=scheme)
            violations = self.page.evaluate("""async () => (await axe.run()).violations.map(
                (rule) => [rule.id, rule.nodes.slice(0, 3).map((node) => node.html)])""")
            assert not violations, (name, scheme, violations)
        feed_watchdog()
        for suffix, size in [("-phone", PHONE), ("", DESKTOP)]:
            self.page.set_viewport_size(size)
            if folder := self.pictures:
                expect(self.page.locator(".toast")).to_have_count(0)
                is_short = self.page.evaluate("document.body.scrollHeight") < 2000
                self.page.screenshot(path=f"{folder}/{name}{suffix}.png", full_page=is_short)
            too_wide = self.page.locator("html, .card, dialog, [role=tree]").evaluate_all(
                "all => all.filter(e => e.scrollWidth > e.clientWidth).map(e => e.innerText)")
            assert not too_wide, (name, size, too_wide)


def start_console(options="--repo-config snapclone.toml"):
    users = [*zip(["vera", "otto", "ada"], TOKENS, TOKENS.values()),
             ("tina", "operator", TENANT_TOKEN, "db")]
    Path("tokens").touch(0o600)
    Path("tokens").write_text("".join(" ".join(line) + "\n" for line in users))
    console = Daemon("console", command(f"daemon console --tokens tokens {options}"))
    wait_for("the console", lambda: listens(ADDRESS))
    return console


@contextmanager
def browser_user():
    """Yields a user at a new browser. No page may log an error."""
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        user = User(playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS, timeout=0))
        try:
            yield user
        finally:
            assert not user.errors, user.errors
