"""Takes the guide's pictures of the console, on a small real cluster. `make pictures` runs it."""

import os
import socket
import time
from pathlib import Path

from harness import ROOT
from harness.cli import command, ogee
from harness.daemons import Daemon, begin_faults
from harness.lan import Guest, cluster, isolate_from_load, run_script
from operations.browser import OK, browser_user, expect, start_console

VOLUMES = "shop/db shop/web1 shop/web2 shop/cache office/mail office/wiki ci/runner1 ci/runner2"
IOPS = {"shop/db": 60, "shop/web1": 20, "office/mail": 10}


def populate():
    url = f"file://{Path.cwd()}/backups"
    Path("snapclone.toml").write_text(f'repository = [{{ name = "main", url = "{url}" }}]')
    ogee(f"backup init --repo {url}")
    Daemon("snapclone", command("daemon snapclone --config snapclone.toml"))
    Path("image").write_bytes(os.urandom(4 << 20))
    ogee("image import image debian --format raw")
    ogee("volume resize debian --size 1G")
    ogee("snapshot create debian@v1")
    for name in VOLUMES.split():
        ogee(f"volume clone debian@v1 {name}")
        ogee(f"volume label {name} tier={'gold' if 'shop' in name else 'silver'}")
    ogee("snapshot create shop/db@before-upgrade")
    ogee("policy create nightly --all --at 02:00 --repo main --keep daily=7")
    ogee("policy run nightly")
    for name, iops in IOPS.items():
        Guest(name).start(iops)


def story():
    def take(name, **options):
        user.page.mouse.move(0, 0)
        user.page.screenshot(path=ROOT / f"docs/guide/console-{name}.png", **options)

    isolate_from_load()
    socket.sethostname("hv1")  # The scenario has its own.
    hosts = cluster(mds_nodes=3, size="16G", copysets=4)
    populate()
    start_console()
    with browser_user() as user:
        user.sign_in("admin")
        for _ in range(30):  # The charts fill.
            time.sleep(10)
            user.sees(OK)
        take("overview", full_page=True)
        user.visit("Volumes", "shop/db")
        user.button("IOPS").click()
        expect(user.names.first).to_have_text("shop/db")
        user.tick("shop/db")
        user.tick("shop/web1")
        take("volumes")
        user.link("shop/db").click()
        user.sees("before-upgrade")
        expect(user.button("Restore")).to_be_visible()
        expect(user.main).not_to_contain_text("Watching its IO")
        take("volume", full_page=True)
        begin_faults()
        hosts[2].disk_faults.write_text("sync - 0 always errno:5\nwrite - 0 always errno:5\n")
        hosts[2].disk.process.wait()
        hosts[2].disk.start().wait()
        user.visit("Overview", "More on disk-failed")
        take("problem")


if __name__ == "__main__":
    run_script(story)
