"""Installs Debian into folders, for chroots and containers. Needs root."""

import os
import shutil
from pathlib import Path

from .commands import run

MIRROR = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")


def bootstrap(root, suite, packages=(), architectures=()):
    """Makes a chroot with mmdebstrap. It appears under its name when it is complete."""
    new = root.with_name(f"{root.name}.new")
    shutil.rmtree(new, ignore_errors=True)
    print(f"making a chroot of Debian {suite} in {root}", flush=True)
    # The chroot uses this host's mirror, so it follows this host's rule for old package lists.
    rules = run("apt-config dump Acquire::Check-Valid-Until").splitlines()
    command = ["unshare", "--mount", "mmdebstrap", "--mode=root", "--variant=apt"]
    command += [f"--aptopt={rule}" for rule in ['Apt::Install-Recommends "false"', *rules]]
    command += [f"--architectures={','.join(architectures)}"] if architectures else []
    command += [f"--include={','.join(packages)}"] if packages else []
    run([*command, suite, new, MIRROR], timeout=3600)
    # Not by mmdebstrap's --dpkgopt: it then filters each package with a Python program.
    (new / "etc/dpkg/dpkg.cfg.d/small").write_text(
        "force-unsafe-io\n"
        + "".join(f"path-exclude=/usr/share/{x}/*\n" for x in ("doc", "man", "locale")))
    # No package may start a daemon.
    policy = new / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    new.rename(root)


def overlay(name, *lowers):
    """Mounts a layer over `lowers`, the topmost first. Returns the mount point."""
    root = Path(f"{name}.root")
    run(f"""mkdir -p {name} {name}.work {root}
        mount -t overlay overlay {root} \
            -o lowerdir={':'.join(map(str, lowers))},upperdir={name},workdir={name}.work""")
    return root


def install(root, packages):
    """Installs packages into a system, and starts none of their services."""
    run(f"""cd {root}; mount -t proc proc proc; trap 'umount proc; rm usr/sbin/policy-rc.d' EXIT
        printf '#!/bin/sh\\nexit 101\\n' >usr/sbin/policy-rc.d; chmod +x usr/sbin/policy-rc.d
        export DEBIAN_FRONTEND=noninteractive LC_ALL=C; chroot . apt-get update
        chroot . apt-get -y -o Dpkg::Options::=--force-unsafe-io --no-install-recommends \
            install {packages}""", timeout=None)
