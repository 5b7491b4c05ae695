"""Installs or runs each file of a release. Needs micromamba.

Hosts are containers of Debian 13, also for the RPM. The tools stay in ~/.cache/ogee-vm/release.
"""

import json
import os
import platform
import re
import shlex
import shutil
from pathlib import Path

import pytest
import yaml

from harness import ROOT, debian
from harness.commands import run, succeeds
from harness.containers import Container
from harness.waiting import wait_for

CACHE = Path(os.environ.get("OGEE_CACHE", Path.home() / ".cache/ogee-vm"), "release")
DIST = Path(os.environ.get("DIST", ""))
# A release has files for several architectures, and only this machine's are tested.
MACHINE, ARCHITECTURE = platform.machine(), run("dpkg --print-architecture")
DEB, RPM = f"ogee_*_{ARCHITECTURE}.deb", f"*.{MACHINE}.rpm"
TARBALL, IMAGE = f"*-{MACHINE}.tar.gz", f"*-image-{ARCHITECTURE}.tar"
BASE, TOOLS = CACHE / "base", CACHE / "tools"
PACKAGES = "systemd-sysv dbus iproute2 rpm python3-venv"
GUEST = """perl -MSocket -e 'socket S, AF_UNIX, SOCK_STREAM, 0;
    connect S, pack_sockaddr_un "/run/ogee/vm.sock" or die; sleep'"""


def download(_config):
    is_complete = succeeds(f"cd {DIST}; sha256sum ogee[-_]* | cmp - SHA256SUMS")
    assert is_complete, f"DIST={DIST} is no complete release; run: make release"
    for tool in ("micromamba", "umoci"):
        assert shutil.which(tool), f"install {tool} first"
    CACHE.mkdir(parents=True, exist_ok=True)
    if not BASE.exists():
        debian.bootstrap(BASE, "trixie", PACKAGES.split())
    run(f"systemctl --root {BASE} enable systemd-networkd")
    if not (TOOLS / "complete-with-libgcc").exists():
        shutil.rmtree(TOOLS, ignore_errors=True)
        sysroot = "sysroot_linux-" + MACHINE.removeprefix("x86_")
        run(f"""micromamba create --yes --prefix {TOOLS} --override-channels --channel conda-forge \
            kubernetes-helm libgcc {sysroot}=2.34
            touch {TOOLS}/complete-with-libgcc""", timeout=None)


pytestmark = pytest.mark.rig(downloads=[download])


@pytest.fixture(scope="session", autouse=True)
def unpacked_tarball():
    """The folder `shared` has the tarball's files, and a C program that is linked against them."""
    run(f"""mkdir shared; tar xf {DIST}/{TARBALL} --strip-components 1 -C shared
        cc -o shared/first {ROOT}/bindings/c/examples/first.c \
            -Ishared/include -Lshared/lib -logee""")


class Host(Container):
    """A host without Ogee. It has the release in /dist."""

    def __init__(self, number):
        options = [f"--bind-ro={DIST}:/dist", f"--bind-ro={Path.cwd()}/shared:/shared"]
        super().__init__(number, [BASE], [], cgroup="ogee-release", options=options)

    def command(self, line):
        return super().command(f"PATH=/usr/local/bin:$PATH; cd; {line}")

    def wait(self, line):
        wait_for(line, lambda: self.attempt(line).returncode == 0, pause=1, timeout=90)


def life_cycle(host, install, upgrade, remove):
    """Installs, upgrades under a guest, removes and installs again. The data must survive."""
    host.run(install)
    assert not host.run("find /etc/systemd/system -name 'ogee-*'"), "installing enables a unit"
    host.run("cmp $(command -v ogee) /shared/bin/ogee")
    setup = f"ogee setup {host.ip} --one-host --start"
    host.run(f"""{setup}; ogee pool create default --copysets 2
        head -c 1M /dev/urandom >image; ogee image import image vm --format raw
        ogee snapshot create vm@v1; systemctl enable --now ogee-host""")
    host.wait("ogee volume attach vm --socket /run/ogee/vm.sock")
    host.run(f"systemd-run --unit guest {GUEST}")
    connected = "ogee volume attached --control /run/ogee/host.control --json | grep '\"connected\":true'"
    host.wait(connected)
    # Debian does not search the RPM's folder.
    assert "4096 bytes changed" in host.run("LD_LIBRARY_PATH=/usr/lib64 /shared/first")

    def pids():
        return [host.run(f"systemctl show -P MainPID ogee-{unit}") for unit in ("host", "mds")]

    before = pids()
    host.run(f"echo '# mine' >>/etc/ogee/host.conf; {upgrade}; grep '# mine' /etc/ogee/host.conf")
    after = pids()
    assert before[0] != after[0] and before[1] == after[1], "only ogee-host must change"

    refused = host.attempt(remove)
    assert refused.returncode and "shut them down" in refused.stdout + refused.stderr, refused
    host.run(f"{connected}; systemctl stop guest")
    host.wait(f"! {connected}")
    host.run(remove)
    assert host.attempt("command -v ogee || systemctl is-active ogee-mds").returncode
    host.run("grep '# mine' /etc/ogee/host.conf")
    [advice] = [it for it in host.run(f"{install} 2>&1").splitlines() if "to start them: " in it]
    host.run(f"{advice.split('to start them: ')[1]}; systemctl is-active ogee-renew.timer")
    host.wait("ogee volume verify --sha256 vm@v1 | grep $(sha256sum image | cut -c -64)")
    host.run("systemctl stop 'ogee-*'")


def test_deb():
    host = Host(1)
    install = f"apt-get -y install /dist/{DEB}"
    # A package that was never used leaves nothing behind.
    host.run(f"{install}; ls /etc/ogee/{{host.conf,snapclone.toml}}; apt-get -y purge ogee")
    assert host.attempt("ls /etc/ogee").returncode

    life_cycle(host, install, f"dpkg -i /dist/{DEB}", "apt-get -y remove ogee")
    # This file may hold the only copy of a backup repository's key.
    host.run("""echo '# mine' >>/etc/ogee/snapclone.toml; apt-get -y purge ogee
        grep '# mine' /etc/ogee/snapclone.toml""")

    # It installs only on Proxmox VE. vm-tests/proxmox runs its content.
    assert "OgeePlugin.pm" in run(f"dpkg-deb --contents {DIST}/ogee-proxmox_*.deb")


def test_rpm():
    # Debian's packages are not in the database of rpm.
    install = f"rpm --upgrade --nodeps /dist/{RPM}"
    life_cycle(Host(2), install, f"{install} --replacepkgs", "rpm --erase ogee")


def test_tarball():
    install = f"tar xf /dist/{TARBALL}; ogee-*/install.sh"
    life_cycle(Host(3), install, install, "ogee-*/install.sh --remove")


def test_control_an_upgrade_that_keeps_the_old_daemon_is_noticed():
    host = Host(5)
    with pytest.raises(AssertionError, match="only ogee-host must change"):
        life_cycle(host, f"tar xf /dist/{TARBALL}; ogee-*/install.sh", upgrade="true",
                   remove="false")
    host.run("systemctl stop guest 'ogee-*'")


def test_wheels():
    host = Host(4)
    shutil.copy(ROOT / "bindings/python/examples/first.py", "shared")
    assert "4096 bytes changed" in host.run(f"""/shared/install.sh
        ogee setup {host.ip} --one-host --start; ogee pool create default --copysets 2
        python3 -m venv venv; venv/bin/pip install --no-index /dist/*_{MACHINE}.whl /dist/*-any.whl
        venv/bin/python -c 'import ogee_cinder'; venv/bin/python /shared/first.py
        systemctl stop 'ogee-*'""")


def test_old_glibc():
    """With the oldest glibc that we promise, the program starts and every symbol is found."""
    [loader] = TOOLS.glob("*/sysroot/lib64/ld-linux*")
    # Debian's own libgcc_s needs glibc 2.35.
    old = f"LD_BIND_NOW=1 {loader} --library-path {loader.parent}:{TOOLS}/lib"
    assert f"{loader.parent}/libc.so.6" in run(f"{old} --list shared/bin/ogee")
    run(f"{old} shared/bin/ogee --version")
    run(f"{old} --preload shared/lib/libogee.so.0 shared/bin/ogee --version")


def image_name():
    index = json.loads(run(f"tar xOf {DIST}/{IMAGE} index.json"))
    return index["manifests"][0]["annotations"]["org.opencontainers.image.ref.name"]


def test_image():
    """`make test-all ONLY=csi` runs such an image in pods."""
    run(f"""mkdir oci; tar xf {DIST}/{IMAGE} -C oci
        umoci unpack --image oci:{image_name()} bundle
        mount -t proc proc bundle/rootfs/proc""")
    [entry] = json.loads(Path("bundle/config.json").read_text())["process"]["args"]
    run(f"""cmp bundle/rootfs{entry} shared/bin/ogee
        chroot bundle/rootfs bash -ec '{entry} --version
            type ogee-on-host e2fsck mkfs.ext4 mkfs.xfs mount nsenter resize2fs xfs_growfs'""")


def commands_of_chart():
    """The arguments with which the chart's containers and their probes run `ogee`."""
    rendered = run(f"{TOOLS}/bin/helm template {DIST}/*.tgz --set sidecars.registry=localhost")
    workloads = [it for it in yaml.safe_load_all(rendered) if "template" in it.get("spec", {})]
    for pod in (workload["spec"]["template"]["spec"] for workload in workloads):
        for container in pod.get("initContainers", []) + pod["containers"]:
            if container["image"] != image_name() or "command" in container:
                continue
            yield container["args"]
            for probe in ("startupProbe", "livenessProbe"):
                if probe in container:
                    yield container[probe]["exec"]["command"][1:]


def test_chart_runs_commands_that_the_released_program_has():
    commands = list(commands_of_chart())
    assert {"enroll", "node", "controller", "probe"} <= {word for it in commands for word in it}
    variables = {"NODE": "node1", "OGEE_MDS": "10.0.0.1:7000"}
    for arguments in commands:
        line = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], shlex.join(arguments))
        # Arguments are parsed in order, so a wrong one is reported before --help takes effect.
        run(f"shared/bin/ogee {line} --help")


def test_sbom():
    [file] = DIST.glob(f"*-{ARCHITECTURE}.cdx.json")
    names = {part["name"] for part in json.loads(file.read_text())["components"]}
    assert names > {"librocksdb-sys", "openraft", "preact", "pyo3"} and "proptest" not in names
