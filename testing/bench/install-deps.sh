#!/bin/bash
# Installs the Debian packages that the benchmarks need. `make test` does not run this script.
#
#   testing/bench/install-deps.sh            for `make bench`, which gets its Ceph in a chroot
#   testing/bench/install-deps.sh --network  for `make bench ONLY=network`
#   testing/bench/install-deps.sh --radosgw  for `make test-all ONLY=radosgw`: Ceph and its S3
# gateway
#
# If nothing is missing, it uses neither the network nor apt's locks. Debian's Ceph packages start
# no daemon without a configuration in /etc/ceph.
set -euo pipefail

packages=(iproute2 python3)
case "${1:-}" in
    --radosgw) packages+=(ceph-mon ceph-mgr ceph-osd ceph-common ceph-mgr-modules-core radosgw curl) ;;
    --network) packages+=(python3-venv) ;;
    *) packages+=(mmdebstrap) ;;
esac

missing=()
for package in "${packages[@]}"; do
    state=$(dpkg-query -W -f '${db:Status-Abbrev}' "$package" 2>/dev/null || true)
    [[ $state == ii* ]] || missing+=("$package")
done
[ ${#missing[@]} -gt 0 ] || exit 0

as_root=()
[ "$(id -u)" -eq 0 ] || as_root=(sudo)
apt_get() {
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=300 -o Acquire::Retries=3 "$@"
}
echo "bench: installing ${missing[*]}"
apt_get update
apt_get install -y --no-install-recommends "${missing[@]}"
