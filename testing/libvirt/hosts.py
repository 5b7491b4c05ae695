"""A storage host and two hypervisors, set up as the guide says, and what can go wrong with them.

They are containers with systemd, Ogee's own units and hook, TLS, and SSH between the hypervisors.
They have no KVM, AppArmor or cgroup limits. The folder `share` is /share on all of them.
"""

import contextlib
import json
import os
import signal
from pathlib import Path

from harness import ROOT
from harness.commands import capture, run
from harness.containers import Container
from harness.namespaces import SUBNET
from harness.waiting import wait_for
from libvirt import images

NUMBERS = {"node1": 1, "hv1": 11, "hv2": 12, "hv3": 13, "west": 21}
# Selectors of `ip rule` for what a hypervisor sends to the storage host.
LINKS = {"mds": "dport 7000", "chunkservers": "dport 7100-7199", "storage": ""}
# A hypervisor's own certificate may only attach.
AS_OPERATOR = "ogee --tls-dir /share/operator"
METRICS = "127.0.0.1:9200"
NSPAWN_OPTIONS = ["--capability=all", "--resolv-conf=off"]

FILES = {
    "etc/hosts": ["127.0.0.1 localhost", *(f"{SUBNET}.{n} {name}" for name, n in NUMBERS.items())],
    "etc/libvirt/qemu.conf": ['security_driver="none"', "remember_owner=0", "namespaces=[]",
                              "cgroup_controllers=[]", "max_core=0", 'stdio_handler="file"'],
    "etc/libvirt/libvirtd.conf": ['host_uuid_source="machine-id"', 'auth_unix_rw="none"'],
    "etc/ssh/ssh_config.d/rig.conf": ["IdentityFile /share/ssh", "StrictHostKeyChecking no",
                                      "LogLevel ERROR"],
    "etc/ssh/sshd_config.d/rig.conf": ["AuthorizedKeysFile /share/ssh.pub", "UsePAM no"],
    # Otherwise a boot waits for IPv6.
    "etc/systemd/network/10-host0.network.d/rig.conf": ["[Network]", "LinkLocalAddressing=no"],
}
ENTER = """#!/bin/sh
# on HOST [LINE]: a shell on a host of the rig.
init=$(pgrep -x systemd -P "$(pgrep -f "^systemd-nspawn.*={folder}/$1.root")") || exit
exec nsenter -t "$init" -a env -i PATH=/usr/sbin:/usr/bin HOME=/root TERM="$TERM" \\
    bash -c "cd /share; ${{2:-bash}}"
"""


def install_program(binary, root):
    run([ROOT / "scripts/copy-program.sh", binary, root / "usr/bin"])


def make_layer(binary):
    """What all hosts have on top of Debian."""
    root = Path("installed").absolute()
    install_program(binary, root)
    run(["make", "-C", ROOT, "install-units", f"DESTDIR={root}", "PREFIX=/usr"])
    (root / "etc/ogee").mkdir(exist_ok=True)
    (root / "etc/ogee/host.conf").write_text(f"OGEE_HOST_OPTIONS=--metrics-listen {METRICS}\n")
    configure(root)
    return root


def configure(root):
    """Writes into a layer what systemd and libvirt need in a container."""
    for name, lines in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text("\n".join(lines) + "\n")
    run(f"""cd {root}/etc/systemd; mkdir -p system/multi-user.target.wants; cd system
        ln -s /usr/lib/systemd/system/systemd-networkd.service multi-user.target.wants
        for unit in timers.target getty.target ldconfig.service systemd-hwdb-update.service; do
            ln -s /dev/null $unit
        done
        # libvirt would probe this emulator too. The device hides it.
        mkdir -p {root}/usr/bin; mknod {root}/usr/bin/qemu-system-i386 c 0 0""")


def prepare_machine():
    # Debian 13's systemd needs cgroups of version 2, whatever this machine uses.
    os.environ.update(SYSTEMD_NSPAWN_UNIFIED_HIERARCHY="1", SYSTEMD_SECCOMP="0")
    run("mount -t tmpfs run /run; umount -l /sys/fs/cgroup; mount -t cgroup2 x /sys/fs/cgroup")


def power_off(host):
    # The cable goes first: a dead host closes no connection.
    run(f"ip link del vb-{host.name}")
    os.kill(host.pid, signal.SIGKILL)
    host.nspawn.wait()


def stop_hosts(hosts, logs):
    """Turns all hosts off, and copies their journals and the guests' consoles."""
    for host in hosts:
        if host.nspawn.poll() is None:
            host.attempt("journalctl --sync")
            power_off(host)
        # This machine's journalctl may be too old for the files.
        capture(f"""mount -t proc proc {host.root}/proc; set +e; cp {host.name}.log {logs}
            chroot {host.root} journalctl -o short-precise >{logs}/{host.name}.journal
            cp -r {host.root}/var/log/libvirt/qemu {logs}/{host.name}-guests
            find /sys/fs/cgroup/{host.cgroup} -depth -type d -delete""")


class Host(Container):
    def __init__(self, name, layers):
        options = [*NSPAWN_OPTIONS, f"--bind={Path.cwd()}/share:/share"]
        super().__init__(NUMBERS[name], layers, [], name, Path.cwd().name, options)
        self.run("systemd-sysusers; systemd-tmpfiles --create ogee.conf")

    def refuses(self, line):
        """Returns the reason for a command that Ogee must refuse, directly or in the hook."""
        done = self.attempt(line)
        assert done.returncode != 0, f"not refused: {self.name}# {line}"
        assert "ogee: " in done.stderr, f"not refused by Ogee: {self.name}# {line}\n{done.stderr}"
        return done.stderr.partition("ogee: ")[2]

    def wait_until(self, line):
        wait_for(f"{self.name}# {line}", lambda: self.attempt(line).returncode == 0)

    def active_domains(self):
        return self.run("virsh list --name").split()

    @contextlib.contextmanager
    def cut_from(self, link):
        rule = f"to {SUBNET}.{NUMBERS['node1']} {LINKS[link]} prohibit"
        self.run(f"ip rule add {rule}")
        try:
            yield
        finally:
            self.run(f"ip rule del {rule}")

    def power_off(self):
        power_off(self)

    def become_hypervisor(self):
        # The guests' kernels are in that folder.
        self.run("""echo OGEE_VM_SHARED_FOLDERS=/share >>/etc/ogee/client.conf
            systemctl -q enable ogee-host""")
        self.make_ready()

    def make_ready(self):
        """Turns a hypervisor and its daemon on, if they are off."""
        if self.nspawn.poll() is not None:
            self.boot()
        self.wait_until("systemctl start ogee-host libvirtd ssh; ogee volume attached")

    def daemon_pid(self):
        return int(self.run("systemctl show --value -p MainPID ogee-host"))

    def kill_daemon(self):
        old = self.daemon_pid()
        self.run(f"kill -9 {old}")
        wait_for("systemd to start the daemon", lambda: self.daemon_pid() not in (0, old))
        self.wait_until("ogee volume attached")

    def restart_daemon(self):
        self.run("systemctl restart ogee-host")
        self.wait_until("ogee volume attached")

    def upgrade_daemon(self):
        """Replaces the program's file and reloads the unit, as the package does."""
        self.run("cd /usr/bin; cp ogee ogee.new; mv ogee.new ogee; systemctl reload ogee-host")
        self.run(f"test /proc/{self.daemon_pid()}/exe -ef /usr/bin/ogee; ogee volume attached")


class Rig:
    """The three hosts, in the current folder. The caller runs in namespaces of its own."""

    def __init__(self, takeover_seconds):
        self.takeover_seconds = takeover_seconds
        self.hosts, self.vms = [], []

    def start(self, binary):
        prepare_machine()
        Path("on").write_text(ENTER.format(folder=Path.cwd()))
        run("chmod +x on; mkdir share")
        images.verifying_guest(Path("share").absolute())
        self.layers = [make_layer(binary), images.host_system()]
        for name in "node1", "hv1", "hv2":
            self.add_host(name)
        self.storage, *self.hypervisors = self.hosts
        self.hv1, self.hv2 = self.hypervisors
        self.set_up_storage(self.storage)
        self.hv1.run("ssh-keygen -q -t ed25519 -N '' -f /share/ssh")
        self.hv1.run(f"{self.invitation('operator ann')} --out /share/operator")
        for host in self.hypervisors:
            self.join(host)

    def add_host(self, name):
        self.hosts.append(Host(name, self.layers))
        return self.hosts[-1]

    def join(self, host):
        host.run(self.invitation(f"host {host.name}"))
        host.become_hypervisor()
        self.storage.run(f"ogee access group add rig {host.name}")

    def set_up_storage(self, host):
        host.run(f"""systemctl is-system-running --wait || true
            ogee setup {host.ip} --one-host
            sed -i '1i takeover_seconds = {self.takeover_seconds}' /etc/ogee/mds.toml
            ogee setup {host.ip} --one-host --start
            ogee pool create default""")

    def invitation(self, member):
        return self.storage.run(f"ogee access invite {member}").splitlines()[-1]

    def other(self, host):
        return self.hv2 if host is self.hv1 else self.hv1

    def volumes(self):
        return {volume["path"] for volume in self.storage.ogee("volume ls")}

    def clear(self):
        """Removes all VMs, from whatever state a case has left them in."""
        self.vms.clear()
        for vm in self.storage.ogee("vm ls"):
            if vm["restart"]:
                self.storage.run(f"ogee vm set {vm['state_volume']} --restart off")
        for host in self.hypervisors:
            host.make_ready()
            host.run("""for vm in $(virsh list --name); do virsh destroy $vm; done
                for vm in $(virsh list --name --all); do
                    virsh undefine --managed-save --nvram $vm
                done
                rm -f /share/*.saved""")

    def check_nothing_is_served(self):
        for host in self.hypervisors:
            served = json.dumps(host.ogee("volume attached"))
            assert "/run/ogee/" not in served, f"{host.name} has no VM, but serves {served}"

    def stop(self, logs):
        stop_hosts(self.hosts, logs)
