"""The row `libvirt`: `virsh start` on a host set up as docs/guide/libvirt.md says.

The chroot is the host: it has the host's daemon, libvirtd and the hook. There is no systemd and no
AppArmor in it.
"""

import re
import time

from compat import volumes
from compat.chroots import INSIDE
from compat.guests import Console, check, clone
from harness import ROOT, Failure, cli
from harness.cluster import mds
from harness.commands import run
from harness.daemons import Daemon

PACKAGES = ["libvirt-daemon", "libvirt-daemon-driver-qemu", "libvirt-clients", "qemu-system-x86",
            "seabios"]
SETTINGS = """\
user = "root"
group = "root"
security_driver = "none"
dynamic_ownership = 0
remember_owner = 0
namespaces = []
cgroup_controllers = []
max_core = 0
stdio_handler = "file"
"""
OGEE = "/usr/local/bin/ogee"
VIRSH = ["virsh", "--quiet", "--connect", "qemu:///system"]
CONTROL = "/run/ogee/host.control"


def ogee(*words):
    return [OGEE, "--mds", mds(), "--tls-dir", f"{INSIDE}/cluster/tls/admin", *words]


def set_up(chroot):
    """Puts Ogee, its hook and libvirt's settings into the chroot."""
    chroot.ready(PACKAGES)
    run([ROOT / "scripts/copy-program.sh", cli.binary(), (chroot.root / OGEE[1:]).parent])
    if "libvirt-qemu" not in (chroot.root / "etc/passwd").read_text():
        chroot.run(["useradd", "--system", "--user-group", "--no-create-home", "libvirt-qemu"])
    hook = chroot.root / "etc/libvirt/hooks/qemu.d/ogee"
    hook.parent.mkdir(parents=True, exist_ok=True)
    hook.write_text((ROOT / "integrations/libvirt/hook").read_text())
    hook.chmod(0o755)
    (chroot.root / "etc/libvirt/qemu.conf").write_text(SETTINGS)
    (chroot.run_dir / "libvirtd.conf").write_text(
        'unix_sock_rw_perms = "0700"\nauth_unix_rw = "none"\nauth_unix_ro = "none"\n')
    (chroot.root / "run/ogee").mkdir(exist_ok=True)


def start(row, chroot, images):
    """Defines a domain, starts and resets it, plugs a disk in, and destroys it."""
    set_up(chroot)
    package = "virtinst" if row.kind == "install" else "libvirt-daemon"
    chroot.ready([package])
    row.versions = chroot.version(package)
    clone(row.name, "amd64", images)
    serve = ogee("daemon", "host")
    serve += ["--control", CONTROL, "--socket-mode", "660", "--socket-group", "libvirt-qemu"]
    libvirtd = ["libvirtd", "-f", f"{INSIDE}/libvirtd.conf", "-p", f"{INSIDE}/libvirtd.pid"]
    with volumes.served(row, chroot.run_dir, chroot.command(serve)), \
            Daemon(chroot.run_dir / f"{row.name}-libvirtd", chroot.command(libvirtd)) as virtd:
        machine(row, chroot)
        if row.name in chroot.run([OGEE, "volume", "attached", "--control", CONTROL]).stdout:
            raise Failure("the volume is still attached after `virsh destroy`")
        virtd.stop(volumes.STOP_SECONDS)
    check(row.name, chroot.run_dir, images)


def install(row, chroot):
    """Makes and starts the domain by virt-install, with the options that the guide prints."""
    guide = (ROOT / "docs/guide/libvirt.md").read_text()
    options = re.search("```\n(--memorybacking.*?)```", guide, re.DOTALL)[1]
    socket = re.search("/run/ogee/[^']+", chroot.run(ogee("volume", "libvirt-xml", row.name)).stdout)[0]
    options = options.replace("\\\n", "").replace("SOCKET", socket)
    options += f" --name {row.name} --memory 512 --import --osinfo linux2020 --virt-type qemu"
    options += " --vcpus 1 --cpu qemu64 --network none --graphics none --noautoconsole"
    options += f" --serial file,path={INSIDE}/{row.name}.console"
    chroot.run(["virt-install", "--connect", "qemu:///system", *options.split()])


def define(row, chroot):
    """Makes and starts the domain as `ogee volume libvirt-xml` prints it."""
    xml = ogee("volume", "libvirt-xml", row.name, "--domain", "--memory", "512M", "--virt-type", "qemu")
    # The other rows run all CPUs in one thread of TCG, which libvirt cannot ask for. With two
    # threads of QEMU 10.0.13 on a busy host, a guest's first CPU once lost its timer while booting.
    said = chroot.run([*xml, "--vcpus", "1"]).stdout
    console = f"<serial type='file'><source path='{INSIDE}/{row.name}.console'/></serial>"
    if "<serial type='pty'/>" not in said:
        raise Failure(f"`ogee volume libvirt-xml` prints no console: {said[-300:]}")
    file = chroot.run_dir / "domain.xml"
    file.write_text(said.replace("<serial type='pty'/>", console))
    chroot.run([*VIRSH, "define", "--validate", f"{INSIDE}/domain.xml"])
    chroot.run([*VIRSH, "start", row.name])


def machine(row, chroot):
    """The life of the domain."""
    # The first call waits for libvirtd, which asks QEMU what it can do.
    chroot.run(["sh", "-c", "for i in $(seq 600); do virsh -c qemu:///system version && exit; "
                "sleep 0.1; done; exit 1"], 200)
    end = time.monotonic() + row.limit
    guest = Console(chroot.run_dir / f"{row.name}.console")
    try:
        if row.kind == "install":
            install(row, chroot)
        else:
            define(row, chroot)
        guest.expect(1, end)
        chroot.run([*VIRSH, "reset", row.name])
        guest.expect(2, end)
        cli.text(["volume", "create", f"{row.name}-data", "--size", "64M"])
        chroot.run(ogee("volume", "attach", f"{row.name}-data", "--vm", row.name))
    finally:
        chroot.run([*VIRSH, "destroy", row.name], check=False)
        chroot.run([*VIRSH, "undefine", row.name], check=False)
