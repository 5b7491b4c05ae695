"""An admin takes a new cluster into use from the browser, and then one of its disks dies."""

import hashlib
import os
import re
import signal
import socket
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from harness.cli import command, ogee
from harness.cluster import listed, mds
from harness.daemons import Daemon, begin_faults
from harness.lan import Guest, LanHost
from harness.namespaces import OWN_IP
from harness.receivers import Webhook, certify_receivers
from harness.waiting import say, wait_for
from operations.browser import ADDRESS, OK, TOKENS, URL, User, browser_user, expect, start_console

OPTIONS = "--state-dir state"
PASSWORD = "correct horse battery"
IMAGE = os.urandom(2 << 20)
VM_ID = "6f1d0c5e-8f0b-4c53-9d55-0c1f6a7e2b11"


def api(user, method, route, body=None):
    headers = {"Authorization": f"Bearer {TOKENS['admin']}"}
    answer = user.page.request.fetch(
        f"{URL}v1/{route}", method=method, headers=headers, data=body, timeout=0)
    assert answer.ok, answer.text()
    return answer.json()


def choose_password(user, link):
    user.page.goto(link)
    user.page.get_by_label("New password").fill(PASSWORD)
    user.press("Enter")


def enter_password(user, name, password):
    user.page.get_by_label("Name").fill(name)
    user.page.get_by_label("Password").fill(password)
    user.press("Enter")


def a_link_works_once_and_then_the_password_does(user):
    link = ogee("access login --state-dir state")["url"]
    choose_password(user, link)
    user.button("Sign out").click()
    user.check_layout("password")
    choose_password(user, link)
    expect(user.page.get_by_role("alert")).to_contain_text("link")
    user.page.reload()
    enter_password(user, "admin", "not the password")
    expect(user.page.get_by_role("alert")).to_contain_text("wrong")
    enter_password(user, "admin", PASSWORD)
    user.sees("Next step")
    assert user.page.evaluate("document.cookie") == ""


def another_site_cannot_use_the_session(user):
    def status(**headers):
        body = {"name": "forged", "role": "admin"}
        return user.page.request.post(f"{URL}v1/users", headers=headers, data=body).status

    assert status() == 401
    preflight = user.page.request.fetch(f"{URL}v1/users", method="OPTIONS", headers={
        "Origin": "https://example.org", "Access-Control-Request-Method": "POST",
        "Access-Control-Request-Headers": "x-ogee-console"})
    assert "access-control-allow-origin" not in preflight.headers
    assert api(user, "GET", "users")["items"][0]["name"] == "admin"
    assert status(**{"X-Ogee-Console": "1"}) == 201


def slow_requests_from_one_address_keep_nobody_else_out(user):
    def sign_in_from(address, body=b"{}"):
        connection = socket.create_connection(ADDRESS, source_address=(address, 0))
        connection.sendall(b"POST /v1/session HTTP/1.1\r\nHost: console\r\nContent-Length: 2\r\n"
                           b"Content-Type: application/json\r\n\r\n" + body)
        return connection

    def is_limited(address):
        with sign_in_from(address) as connection:
            return b" 429 " in connection.recv(100)

    unfinished = []

    def add_unfinished():
        unfinished.append(sign_in_from("127.0.0.2", b""))
        return is_limited("127.0.0.2")

    wait_for("the limit", add_unfinished, pause=0.01)
    assert not is_limited("127.0.0.3")
    for connection in unfinished:
        connection.close()


class ImageServer(ThreadingHTTPServer):
    """Serves the current folder, and counts its connections."""

    def __init__(self):
        super().__init__((OWN_IP, 0), partial(SimpleHTTPRequestHandler, directory=Path.cwd()))
        self.url, self.connections = f"http://{OWN_IP}:{self.server_port}/image", 0
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def verify_request(self, *_):
        self.connections += 1
        return True


def import_raw(user, action, **fields):
    user.begin(action)
    user.dialog.locator("[name=raw]").check()
    for name, value in fields.items():
        field = user.dialog.locator(f"[name={name}]")
        field.set_input_files(value) if name == "file" else field.fill(value)
    expect(user.dialog.locator("select")).to_have_value("default")
    user.button(action, user.dialog).click()
    return user.card("Imports").get_by_role("row", name=fields["volume"]).first


def the_next_steps_lead_to_a_protected_cluster(user, images, hook):
    step = user.card("Next step")
    user.check_layout("empty")
    user.act("New pool", step, copysets="4")
    expect(step).to_contain_text("Import a cloud image")
    expect(import_raw(user, "Import from a URL", url=images.url, volume="debian")) \
        .to_contain_text("done")
    expect(import_raw(user, "Upload", file="image", volume="uploaded")).to_contain_text("done")
    for volume in "debian", "uploaded":
        found = ogee(f"volume verify --sha256 {volume}")["sha256"]
        assert found == hashlib.sha256(IMAGE).hexdigest()
    expect(import_raw(user, "Import from a URL", url=f"{images.url}-typo", volume="typo")) \
        .to_contain_text("404")
    expect(user.card("Images")).to_contain_text("uploaded")
    user.check_layout("images")

    user.visit("Overview", "Add a repository")
    user.submit("Add a repository", name="main", url=f"file://{Path.cwd()}/backups")
    expect(user.button("I have stored it")).to_be_disabled()
    assert ogee("repo ls") == []
    with user.page.expect_download() as download:
        user.link("Download the recovery file").click()
    user.check_layout("repository")
    user.button("I have stored it").click()
    expect(user.dialog).to_contain_text("was added")
    user.button("Close").click()
    ogee("backup create debian --repo main")
    download.value.save_as("main.toml")
    Path("main.toml").chmod(0o600)
    assert len(ogee("backup ls --repo-config main.toml --repo main")) == 1

    user.visit("Notifications", "Nobody is told")
    user.act("Add webhook", name="chat", webhook=hook.url)
    user.act("Send a test")
    wait_for("the test message", lambda: hook.messages)
    user.check_layout("notifications")


def a_hypervisor_joins_with_the_command_that_is_shown(user):
    user.visit("Access", "No invitation is open.")
    user.submit("Invite a host", name="hv1")
    ogee(user.dialog.locator("code").inner_text().removeprefix("ogee ") + " --out hv1")
    user.button("Close").click()
    assert Path("hv1/cert.pem").exists()


def a_tenant_is_invited_stays_outside_the_network_and_is_revoked(user, images):
    ogee("tenant create acme")
    user.visit("Access", "admin")
    user.begin("Invite a user")
    user.dialog.locator("select").select_option("operator")
    for name, value in ("name", "tara"), ("tenant", "acme"):
        user.dialog.locator(f"[name={name}]").fill(value)
    user.button("Invite a user", user.dialog).click()
    link = user.dialog.locator("code").inner_text()
    user.check_layout("invitation")
    user.button("Close").click()
    user.check_layout("access")

    tenant = User(user.page.context.browser)
    choose_password(tenant, link)
    tenant.visit("Images", "No image")
    connections = images.connections
    expect(import_raw(tenant, "Import from a URL", url=images.url, volume="acme/inside")) \
        .to_contain_text("failed")
    assert images.connections == connections
    expect(import_raw(tenant, "Upload", file="image", volume="acme/own")).to_contain_text("done")
    expect(tenant.main).not_to_contain_text("debian")
    import_raw(tenant, "Upload", file="image", volume="foreign")
    expect(tenant.dialog.get_by_role("alert")).to_contain_text("may not create")
    tenant.button("Close").click()
    tenant.open_volume("acme/own")
    expect(tenant.page.get_by_role("figure", name="IOPS")).to_be_visible()
    tenant.check_layout("tenant")

    user.act("Revoke", user.page.get_by_role("row", name="tara"))
    tenant.sees("your session has ended")
    for _ in range(20):
        answer = tenant.page.request.post(f"{URL}v1/session", headers={"X-Ogee-Console": "1"},
                                          data={"name": "tara", "password": PASSWORD})
        if answer.status != 401:
            break
    assert answer.status == 429, answer.text()
    assert not tenant.errors, tenant.errors
    tenant.page.close()


def a_vm_is_snapshotted_rolled_back_and_restored_as_a_whole(user):
    disks = ["shop-root", "shop-data"]

    def sizes():
        return [ogee(f"volume show {disk}")["size_bytes"] >> 20 for disk in disks]

    def grow():
        for disk in disks:
            ogee(f"volume resize {disk} --size 8M")

    def hand_over(disk, to):
        api(user, "POST", f"volumes/{disk}/hand-over", {"to": to})

    def restore():
        user.begin("Restore")
        expect(user.dialog).to_contain_text("from that time")
        user.button("Restore", user.dialog).click()

    shop = {"kind": "vm", "id": VM_ID, "name": "shop"}
    for disk in disks:
        ogee(f"volume clone debian {disk}")
        hand_over(disk, to=shop)
    user.visit("VMs", "shop")
    user.check_layout("vms")
    user.link("shop").click()
    user.act("Snapshot", name="monday")
    grow()
    user.act("Roll back")
    assert sizes() == [2, 2]
    user.act("Back up")
    wait_for("the backups", lambda: all(ogee(f"backup ls {disk} --repo main") for disk in disks))
    grow()
    user.page.reload()
    expect(user.button("Restore")).to_be_visible()
    user.check_layout("vm")
    restore()
    wait_for("the restores", lambda: sizes() == [2, 2])

    # It has as many disks as before, but the old snapshot and backup are not those of this VM.
    wait_for("the end of the tasks",
             lambda: all(task["ended_unix_ms"] for task in api(user, "GET", "tasks")["items"]))
    tasks = api(user, "GET", "tasks")["items"]
    hand_over("shop-root", to={"kind": "vm", "id": "2", "name": "other"})
    ogee("volume create shop-new --size 2M")
    hand_over("shop-new", to=shop)
    user.visit("VMs", "other")
    user.link("shop").click()
    expect(user.card("Snapshots")).to_contain_text("No snapshots.")
    restore()
    expect(user.dialog).to_contain_text("no usable backup of shop-new")
    expect(user.dialog.get_by_role("alert")).to_contain_text("nothing was restored")
    user.button("Close").click()
    assert api(user, "GET", "tasks")["items"] == tasks


def the_history_survives_a_restart(user, console):
    ogee("volume create db --size 64M")
    guest = Guest("db").start()
    routes = [f"history?range=hour&{part}"
              for part in ("", "volume=db", "pool=default", "host=node1", "disk=1")]

    def busy_times(route):
        history = api(user, "GET", route)
        points = zip(history["unix_seconds"], history["write_iops"], history["p99_micros"])
        return {time for time, iops, p99 in points if iops and (p99 or "=node" in route
                                                                or "disk=" in route)}

    before = [wait_for(route, partial(busy_times, route)) for route in routes]
    user.open_volume("db")
    expect(user.page.get_by_role("figure", name="IOPS")).to_contain_text(re.compile("write [1-9]"))
    user.button("Week").click()
    expect(user.button("Week")).to_have_attribute("aria-pressed", "true")
    user.page.locator(".u-over").first.hover()
    expect(user.page.locator("figcaption small").first).to_contain_text(re.compile(r"\d\d:\d\d"))
    user.button("Hour").click()
    user.open_volume("debian")
    expect(user.card("Snapshots and clones")).to_contain_text("shop-root")
    user.check_layout("family")
    user.page.goto("about:blank")
    console.stop(signal.SIGKILL)
    start_console(OPTIONS)
    for route, times in zip(routes, before):
        assert times <= busy_times(route), route
    user.page.goto(URL)
    enter_password(user, "admin", PASSWORD)
    user.sees(OK)
    return guest


def a_dead_disk_has_a_short_title_and_a_complete_command(user, host):
    disk_id = host.listed()["id"]
    user.visit("Volumes", "db")
    begin_faults()
    host.disk_faults.write_text("sync - 0 always errno:5\nwrite - 0 always errno:5\n")
    host.disk.process.wait()
    host.disk.start().wait()
    user.page.get_by_role("link", name="At risk").click()
    problem = user.page.locator(".problems > li", has_text="More on disk-failed")
    expect(problem.get_by_role("heading")).to_contain_text("node3")
    assert len(problem.get_by_role("heading").inner_text()) < 100
    expect(problem).to_contain_text("Guests are not affected")
    expect(problem.get_by_text("Input/output error")).to_be_hidden()
    user.check_layout("dead-disk")
    replace = problem.locator(".command", has_text="ogee disk replace")
    expect(user.button("Copy", replace)).to_be_disabled()
    replace.get_by_role("textbox").fill("/dev/sdq")
    expect(user.button("Copy", replace)).to_be_enabled()
    expect(replace.locator("code")).to_have_text(f"ogee disk replace {disk_id} /dev/sdq")
    problem.get_by_text("Details").click()
    expect(problem.get_by_text("Input/output error")).to_be_visible()
    # The newest events are marked at the right edge of the charts.
    plot = user.page.locator(".u-over").first
    plot.hover(position={"x": plot.bounding_box()["width"] - 2, "y": 20})
    expect(user.page.locator(".marks").first).to_contain_text("began")


def test_an_admin_runs_a_new_cluster_from_the_browser(pytestconfig):
    User.pictures = pytestconfig.getoption("pictures")
    tls, trusted = certify_receivers()
    os.environ.update(SSL_CERT_FILE=trusted, NO_PROXY="*")
    hosts = [LanHost(number, 1, "4G").start() for number in (1, 2, 3)]
    listed(hosts)
    Path("snapclone.toml").write_text(f'mds = ["{mds()}"]')
    Daemon("snapclone", command("daemon snapclone --config snapclone.toml"))
    Path("image").write_bytes(IMAGE)
    images, hook, console = ImageServer(), Webhook(tls, "/hook"), start_console(OPTIONS)
    with browser_user() as user:
        def run(step, *arguments):
            say(step.__name__.replace("_", " "))
            return step(user, *arguments)

        run(a_link_works_once_and_then_the_password_does)
        run(another_site_cannot_use_the_session)
        run(slow_requests_from_one_address_keep_nobody_else_out)
        run(the_next_steps_lead_to_a_protected_cluster, images, hook)
        run(a_hypervisor_joins_with_the_command_that_is_shown)
        run(a_tenant_is_invited_stays_outside_the_network_and_is_revoked, images)
        run(a_vm_is_snapshotted_rolled_back_and_restored_as_a_whole)
        guest = run(the_history_survives_a_restart, console)
        run(a_dead_disk_has_a_short_title_and_a_complete_command, hosts[2])
        guest.stop()
