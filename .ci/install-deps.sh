#!/bin/bash
# Installs the Debian packages that a job needs, with sudo when not root. On other systems it checks
# for the tools and names the missing ones.
#
#   .ci/install-deps.sh build   compilers
#   .ci/install-deps.sh demo    also QEMU and the tools that make a guest image
#   .ci/install-deps.sh test    what `make test` needs
#   .ci/install-deps.sh system  also what `make test-system` needs (the default)
#   .ci/install-deps.sh rig     what the suites with containers need, such as compat and cinder
#   .ci/install-deps.sh libvirt the same, and Ceph, from which the suite libvirt imports a VM
#   .ci/install-deps.sh nvme    what the suites nvme and nvme-fleet need
#   .ci/install-deps.sh soak    what the suite soak needs
#   .ci/install-deps.sh image   what packs the OCI image
#   .ci/install-deps.sh release what `make release` needs
#
# When nothing is missing it touches neither the network nor apt's locks. It does not install Rust.
set -euo pipefail

die() { echo "install-deps: $*" >&2; exit 1; }

# Each entry is PACKAGE:COMMAND. The command shows, on any system, that the package is installed.
# Libraries have none.
# bindgen (for RocksDB) needs libclang.
build=(gcc:gcc g++:g++ clang:clang libclang-dev: libssl-dev: pkg-config:pkg-config
    binutils:ar util-linux:flock python3:python3)
demo=(qemu-system-x86:qemu-system-x86_64 qemu-utils:qemu-img fdisk:sfdisk
    dosfstools:mkfs.vfat mtools:mcopy syslinux:syslinux syslinux-common: e2fsprogs:mke2fs
    cpio:cpio gzip:gzip xz-utils:xz zstd:zstd)
# Debian's pytest runs under /usr/bin/python3, which also sees libnbd and the other Debian modules.
pytest=(python3-pytest: python3-pytest-xdist:)
quick=(fio:fio xfsprogs:mkfs.xfs git:git
    # Compressed images.
    bzip2:bzip2
    # The S3 servers.
    python3-venv: curl:curl ca-certificates: iproute2:ip
    # Signing a release. Its test is skipped on a system without apt.
    apt-utils: gpg:gpg gpg-agent:gpg-agent gpgv:gpgv
)
system=(
    # libvirtd alone: libvirt-daemon-system would bring a firewall and a network.
    libvirt-daemon:libvirtd libvirt-daemon-driver-qemu: libvirt-clients:virsh
    # NBD clients, and file systems on them.
    libnbd-bin:nbdinfo python3-libnbd:nbdsh nbd-client:nbd-client
    acl:setfacl attr:setfattr user-mode-linux:linux.uml kmod:modprobe dmsetup:dmsetup
    # The Proxmox plugin.
    perl:perl libjson-perl: swtpm:swtpm
    # Callers of the CSI plugin.
    python3-grpcio: python3-protobuf: python3-yaml: protobuf-compiler:protoc socat:socat
    # Callers of libogee.
    nbdkit:nbdkit nbdkit-plugin-dev: valgrind:valgrind
    # Full disks under chunkservers.
    btrfs-progs:mkfs.btrfs
    # Network namespaces, and clocks that jump.
    nftables:nft mount:mount libfaketime:
    # The packaging tests verify the units and the udev rule.
    systemd:systemd-analyze udev:udevadm
    # The console's browser.
    chromium:chromium
)
# npm fetches axe-core. Other builds of Node.js include it, and conflict with Debian's package.
command -v npm >/dev/null || system+=(npm:npm)
soak=(xfsprogs:mkfs.xfs python3-fusepy: python3-libnbd:nbdsh python3-matplotlib:)
rig=(mmdebstrap:mmdebstrap systemd-container:systemd-nspawn iproute2:ip procps:pgrep gcc:gcc
    libc6-dev: python3:python3 python3-venv: kmod:modprobe)
ceph=(ceph-mon:ceph-mon ceph-osd:ceph-osd ceph-common:rbd)
nvme=(debian-archive-keyring: iproute2:ip kmod:modprobe nftables:nft python3:python3 gcc:gcc
    libc6-dev:)
packers=(g++-11:g++-11 dpkg:dpkg-deb rpm:rpmbuild python3-wheel: mmdebstrap:mmdebstrap
    uidmap:newuidmap umoci:umoci)
case ${1:-system} in
    build) needed=("${build[@]}") ;;
    demo) needed=("${build[@]}" "${demo[@]}") ;;
    soak) needed=("${demo[@]}" "${pytest[@]}" "${rig[@]}" "${nvme[@]}" "${soak[@]}") ;;
    rig) needed=("${demo[@]}" "${pytest[@]}" "${rig[@]}") ;;
    libvirt) needed=("${demo[@]}" "${pytest[@]}" "${rig[@]}" "${ceph[@]}") ;;
    nvme) needed=("${demo[@]}" "${pytest[@]}" "${nvme[@]}") ;;
    image) needed=(mmdebstrap:mmdebstrap umoci:umoci python3-yaml:) ;;
    release)
        grep -qx VERSION_CODENAME=bookworm /etc/os-release ||
            die "a release is built on Debian 12; use a container, or: make install install-units"
        needed=("${build[@]}" "${packers[@]}") ;;
    test) needed=("${build[@]}" "${demo[@]}" "${pytest[@]}" "${quick[@]}") ;;
    system) needed=("${build[@]}" "${demo[@]}" "${pytest[@]}" "${quick[@]}" "${system[@]}") ;;
    *) die "unknown job $1; use build, demo, test, system, rig, libvirt, nvme, soak, image or release" ;;
esac

command -v cargo >/dev/null || die "cargo is missing; install Rust 1.95 or later with rustup"

missing_of() { # prints those of the named packages that are not installed
    local package
    declare -A have=()
    while read -r package state; do
        [ "$state" = ii ] && have[${package%%:*}]=1
    done < <(dpkg-query -W -f '${Package} ${db:Status-Abbrev}\n' "$@" 2>/dev/null || true)
    for package in "$@"; do [ -n "${have[$package]:-}" ] || echo "$package"; done
}

if [ ! -e /etc/debian_version ] || ! command -v apt-get >/dev/null; then
    missing=()
    unchecked=()
    for entry in "${needed[@]}"; do
        tool=${entry#*:}
        if [ -z "$tool" ]; then
            unchecked+=("${entry%:}")
        elif ! PATH=$PATH:/usr/sbin command -v "$tool" >/dev/null; then
            missing+=("$tool")
        fi
    done
    echo "install-deps: cannot check for these libraries (Debian's names): ${unchecked[*]}" >&2
    [ "${1:-system}" = build ] || command -v apt-get >/dev/null ||
        echo "install-deps: the demo and some system tests unpack Debian packages, and will fail" \
            "without apt-get; run those in a Debian container" >&2
    [ ${#missing[@]} -eq 0 ] || die "missing tools: ${missing[*]}; install them and run make again"
    exit 0
fi

mapfile -t missing < <(missing_of "${needed[@]%:*}")
[ ${#missing[@]} -gt 0 ] || exit 0

as_root=()
if [ "$(id -u)" -ne 0 ]; then
    command -v sudo >/dev/null || die "missing packages: ${missing[*]}; run as root or install sudo"
    as_root=(sudo)
    # In a script nobody answers a password prompt; without a terminal a clear failure is better than a hang.
    if [ ! -t 0 ]; then
        as_root=(sudo -n)
        sudo -n true 2>/dev/null || die "missing packages: ${missing[*]}; sudo asks for a password and there is no terminal"
    fi
fi
apt_get() {
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=300 -o Acquire::Retries=3 "$@"
}
# Two tries: a mirror in the middle of its update, or another apt that holds the lock of the package lists (for which apt does not wait).
# A source that we added and that does not work is taken away again, as it would break apt for everything else; then the release's own
# QEMU has to do (the tests run with 7.2 as well).
apt_update() {
    apt_get update && return 0
    echo "install-deps: apt-get update failed; once more in 10 s" >&2
    sleep 10
    apt_get update && return 0
    [ -n "$added" ] || die "apt-get update failed"
    echo "install-deps: $added does not work here; continuing without it" >&2
    "${as_root[@]}" rm -f "$added"
    suite=()
    apt_get update || die "apt-get update failed"
}

# Debian 12's own QEMU is 7.2; we use the 10.0 of its backports, from the mirror the system already uses.
# Later releases have a new enough QEMU of their own.
release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
suite=()
wants_backports() {
    local package
    for package in "${missing[@]}"; do case $package in qemu-*) return 0 ;; esac; done
    return 1
}
added=
add_backports() {
    local uri
    apt-get indextargets --format '$(RELEASE)' 2>/dev/null | grep -qx bookworm-backports && return 0
    uri=$(apt-get indextargets --format '$(RELEASE) $(REPO_URI)' 'Created-By: Packages' | awk '$1 == "bookworm" && !n++ { print $2 }')
    [ -n "$uri" ] || die "apt knows no source for bookworm; QEMU cannot be installed from bookworm-backports"
    echo "install-deps: adding $uri bookworm-backports to apt's sources"
    added=/etc/apt/sources.list.d/bookworm-backports.sources
    printf 'Types: deb\nURIs: %s\nSuites: bookworm-backports\nComponents: main\nSigned-By: %s\n' \
        "$uri" /usr/share/keyrings/debian-archive-keyring.gpg | "${as_root[@]}" tee "$added" >/dev/null
}
if [ "$release" = bookworm ] && wants_backports; then
    add_backports
    suite=(-t bookworm-backports)
fi

echo "install-deps: installing ${missing[*]}"
apt_update
mapfile -t ordinary < <(printf '%s\n' "${missing[@]}" | grep -v '^qemu-' || true)
mapfile -t emulator < <(printf '%s\n' "${missing[@]}" | grep '^qemu-' || true)
if [ ${#ordinary[@]} -gt 0 ]; then apt_get install -y --no-install-recommends "${ordinary[@]}"; fi
if [ ${#emulator[@]} -gt 0 ]; then apt_get install -y --no-install-recommends "${suite[@]}" "${emulator[@]}"; fi
mapfile -t missing < <(missing_of "${missing[@]}")
[ ${#missing[@]} -eq 0 ] || die "still missing after the installation: ${missing[*]}"
