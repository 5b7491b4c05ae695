"""Runs the commands of docs/guide/quick-start.md on three containers, with a package.

Each command must succeed, and print the lines that the page shows. `adapted` has all that differs
from the page.
"""

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

from harness import ROOT
from harness.commands import run
from harness.containers import Container
from harness.daemons import Daemon
from harness.namespaces import OWN_IP
from harness.waiting import say, wait_for
from libvirt import images
from libvirt.hosts import NSPAWN_OPTIONS, configure, prepare_machine, stop_hosts

PAGE = (ROOT / "docs/guide/quick-start.md").read_text()
GUEST = images.CACHE / "small-guest"
# QEMU writes it from the first byte, also while nobody is at the console.
CONSOLE_LOG = "/var/log/libvirt/qemu/console.log"
EMULATED = ("--virt-type qemu --cpu qemu64 --vcpus 1 --memory 256 --network none "
            f"--serial pty,log.file={CONSOLE_LOG},log.append=on")


def steps():
    """Yields where to type, what to type, and the lines of output."""
    for block in PAGE.replace("\\\n", "").split("```")[1::2]:
        kind, *parts = re.split(r"(?m)^(\w+)\$ ", block)
        assert kind == "console\n", f"a block without prompts: {block}"
        for place, text in zip(parts[::2], parts[1::2]):
            line, *output = text.splitlines()
            yield place, line, [it for it in output if it != "..."]


def adapted(line, token):
    line = re.sub(r"https://[^;\s]+", f"http://{OWN_IP}", line.replace("TOKEN", token))
    line = line.replace("apt install", "apt install -y")
    return f"{line} {EMULATED}" if line.startswith("ogee vm create") else line


def serve_image():
    name = re.search(r"[\w-]+\.qcow2", PAGE)[0]
    run(f"mkdir web; cd web; cp {GUEST}/golden.qcow2 {name}; sha512sum {name} >SHA512SUMS")
    Daemon("web", [sys.executable, "-m", "http.server", "-d", "web", "-b", OWN_IP, 80])


class Reader:
    """A person who follows the page."""

    def __init__(self, hosts):
        self.hosts, self.token, self.boots = {host.name: host for host in hosts}, "", 0
        self.log, self.console = hosts[0].path(CONSOLE_LOG), None
        self.keyboard, self.terminal = os.openpty()

    def screen(self):
        return self.log.read_bytes().decode("latin-1")

    def open_console(self, host, line):
        wait_for(f"boot {self.boots} of the guest",
                 lambda: self.screen().count("OGEE-GUEST-READY") == self.boots)
        self.console = Daemon("virsh", host.command(line), stdin=self.terminal)
        self.console.wait_to_say("Escape character")

        # virsh discards what is typed before it has set up the terminal.
        def has_prompt():
            os.write(self.keyboard, b"\n")
            return "# " in self.console.said()

        wait_for("the guest's prompt", has_prompt, pause=1)
        # Only this folder of the small guest is on its disk.
        self.in_guest("cd /mnt")

    def in_guest(self, line):
        start = len(self.screen())
        os.write(self.keyboard, f"{line}; echo exit=$?.\n".encode())
        done = wait_for(line, lambda: re.match(r"(?s)(.*)exit=(\d+)\.", self.screen()[start:]))
        assert done[2] == "0", done[0]
        return done[1]

    def type(self, place, line):
        if place not in self.hosts:
            return self.in_guest(line)
        host = self.hosts[place]
        if self.console:
            os.write(self.keyboard, b"\x1d")  # Ctrl-]
            self.console.wait(60)
            self.console = None
        if line.startswith("virsh console"):
            self.open_console(host, line)
            return ""
        if line == "ogee status":
            return wait_for("the status OK", lambda: re.match("OK.*", host.attempt(line).stdout))[0]
        said = host.run(f"cd; {adapted(line, self.token)}")
        self.boots += line.startswith(("ogee vm create", "virsh start"))
        if token := re.search(r"ogee1\.\S+", said):
            self.token = token[0]
        return said


def download(_config):
    images.host_system()
    run([ROOT / "vm-tests/scripts/mkimage.sh", GUEST])


@pytest.mark.rig(suites="quick-start", isolation="test", needs_binary=False,
                 downloads=[download])
def test_the_page_works_as_written(package, logs_folder, request):
    prepare_machine()
    serve_image()
    layer = Path("layer").absolute()
    configure(layer)
    # Unlike the rig's own system, a user's has /usr/share/doc.
    run(f"cd {layer}; mkdir -p root etc/dpkg/dpkg.cfg.d; : >etc/dpkg/dpkg.cfg.d/small")
    shutil.copy(package, layer / "root")
    hosts = []
    request.addfinalizer(lambda: stop_hosts(hosts, logs_folder))
    for n in 1, 2, 3:
        hosts.append(Container(n, [layer, images.host_system()], ["ext4"], f"node{n}",
                               Path.cwd().name, NSPAWN_OPTIONS))
    reader = Reader(hosts)
    for place, line, expected in steps():
        say(f"{place}$ {line}")
        said = reader.type(place, line)
        assert set(expected) <= set(said.splitlines()), f"expected {expected}, got:\n{said}"
    assert reader.boots == 2, "the page no longer boots a VM before and after its restore"
    # Root has used the repository of a service, which must still work the next night.
    reader.type("node1", "ogee policy run nightly")
