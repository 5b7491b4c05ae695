"""Cross-compiles Ogee for arm64, in a chroot of Debian 13. Needs root.

Debian 13 has a recent Rust (rustc-web) whose standard library can be installed for arm64 beside
that for amd64. The chroot also provides the emulators, so the host's packages stay as they are.
Everything is kept in ~/.cache/ogee-arm64. Delete that folder to get newer packages.
"""

import functools
import json
import os
import re
import subprocess
import tomllib
from pathlib import Path

from harness import ROOT, Failure
from harness.commands import succeeds
from harness.debian import bootstrap, install

CACHE = Path(os.environ.get("OGEE_ARM64_CACHE", Path.home() / ".cache/ogee-arm64")).absolute()
CHROOT = CACHE / "toolchain"
# The chroot sees this folder and the checkout under the same paths as the host.
WORK = CACHE / "work"
TARGET = "aarch64-unknown-linux-gnu"
OGEE = WORK / "target" / TARGET / "debug/ogee"

# The tools of LLVM have the version that rustc-web brings anyway.
PACKAGES = """rustc-web cargo-web libstd-rust-web-dev:arm64 g++-aarch64-linux-gnu libc6-dev:arm64
    libssl-dev:arm64 libstdc++6:arm64 libclang1-22 libclang-common-22-dev lld-22 pkgconf python3
    qemu-user qemu-system-arm qemu-efi-aarch64""".split()

ROCKSDB_VERSION = re.search(r'name = "librocksdb-sys"\nversion = "(.*)"',
                            (ROOT / "Cargo.lock").read_text())[1]
ROCKSDB = WORK / f"rocksdb-{ROCKSDB_VERSION}"
ENVIRONMENT = {
    "PATH": "/usr/bin:/usr/sbin",
    "CARGO_HOME": WORK / "cargo",
    "CARGO_TARGET_DIR": WORK / "target",
    "CARGO_BUILD_TARGET": TARGET,
    "CARGO_PROFILE_TEST_DEBUG": "false",
    "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER": "aarch64-linux-gnu-gcc",
    "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS":
        "-Clink-arg=-fuse-ld=lld -Clink-arg=-B/usr/lib/llvm-22/bin",
    "PKG_CONFIG_ALLOW_CROSS": "1",
    "PKG_CONFIG_LIBDIR": "/usr/lib/aarch64-linux-gnu/pkgconfig",
    # Without ROCKSDB_STATIC, the large archive is only linked, and not also copied into an rlib.
    "ROCKSDB_LIB_DIR": ROCKSDB,
}
# Cargo.toml optimises some dependencies for the tests. Here only these repay the time to compile.
OPTIMISED = {"aes", "argon2", "blake2", "bytes", "crc-fast", "libmimalloc-sys", "ring", "sha2"}
OVERRIDES = tomllib.loads((ROOT / "Cargo.toml").read_text())["profile"]["dev"]["package"]
PROFILE = ["--profile=test", *(f"--config=profile.test.package.{name}.opt-level=0"
                               for name, settings in OVERRIDES.items()
                               if settings["opt-level"] and name not in OPTIMISED)]

# The mounts are in a namespace of their own, so they disappear when the command exits. The
# checkout is read-only, because root must leave no files in it.
ENTER = """chroot=$1 work=$2 checkout=$3; shift 3
mkdir -p "$work" "$chroot$work" "$chroot$checkout" "$chroot/etc/ssl/certs"
cp /etc/resolv.conf /etc/hosts "$chroot/etc"
cp /etc/ssl/certs/ca-certificates.crt "$chroot/etc/ssl/certs"
mount --bind "$work" "$chroot$work"
mount --bind -o ro "$checkout" "$chroot$checkout"
mount --rbind /dev "$chroot/dev"
mount -t proc proc "$chroot/proc"
exec chroot "$chroot" env -i --chdir="$checkout" "$@"
"""


def in_chroot(*command):
    """Runs a command in the checkout. Returns its standard output, and shows its messages."""
    variables = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
    enter = ["unshare", "--mount", "bash", "-ec", ENTER, "bash", CHROOT, WORK, ROOT, *variables]
    done = subprocess.run([*enter, *command], stdout=subprocess.PIPE, text=True)
    if done.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))} ended with exit code {done.returncode}")
    return done.stdout


def make_chroot():
    """Creates the chroot, or adds the packages that it lacks."""
    if not CHROOT.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        bootstrap(CHROOT, "trixie", PACKAGES, ["amd64", "arm64"])
    elif not succeeds(["chroot", CHROOT, "dpkg", "--status", *PACKAGES]):
        install(CHROOT, " ".join(PACKAGES))


@functools.cache
def cargo(*command):
    """Compiles with the profile of the unit tests. Returns cargo's description of each program."""
    make_chroot()
    in_chroot("scripts/claim-target.sh")
    in_chroot("CXX=aarch64-linux-gnu-g++", "AR=aarch64-linux-gnu-ar", "ROCKSDB_OPTIMISATION=-O0",
              "scripts/compile-rocksdb.sh", ROCKSDB)
    output = in_chroot("cargo", *command, "--locked", "--workspace", *PROFILE,
                       "--message-format=json-render-diagnostics")
    messages = map(json.loads, output.splitlines())
    return [message for message in messages if message.get("executable")]


def build_ogee(_config=None):
    """Compiles the program OGEE."""
    # An example selects the features of the dev-dependencies, so the tests can reuse this work.
    cargo("build", "--keep-going", "--bin=ogee", "--example=first")


def build_unit_tests(_config=None):
    """Compiles the unit tests of all libraries. Returns the program for each crate's folder."""
    return {str(Path(it["manifest_path"]).parent.relative_to(ROOT)): it["executable"]
            for it in cargo("test", "--no-run", "--lib")}
