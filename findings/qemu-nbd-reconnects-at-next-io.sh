#!/bin/bash
# QEMU's NBD client reconnects only for a request, and growing the node does not count as one.
#
# QEMU 10.0.13 (Debian 13), with reconnect-delay=60. Its server is replaced by one with a larger
# export. Five idle seconds later, growing the node still fails with "Cannot grow NBD nodes", also
# when repeated. After one read the same command works. So an idle VM may have no connection at all.
#
# Installs QEMU in a temporary folder (root, mmdebstrap) and fails if the behaviour has changed.
set -euo pipefail
version=1:10.0.13+ds-0+deb13u1
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mmdebstrap --quiet --mode=root --variant=apt --aptopt='Apt::Install-Recommends "false"' \
    --include="qemu-utils=$version" trixie "$dir/root" >"$dir/log" 2>&1 ||
    { cat "$dir/log"; exit 1; }
cat >"$dir/root/tmp/try" <<'END'
cd /tmp
qemu-io --version | head -n 1
serve() {
    truncate -s $1 $1.raw
    qemu-nbd --fork --persistent --pid-file /tmp/pid -f raw -k /tmp/socket $1.raw >/dev/null 2>&1
}
serve 1M
qemu-io --image-opts driver=nbd,server.type=unix,server.path=/tmp/socket,reconnect-delay=60 \
    -c 'read -q 0 512' -c 'sleep 10000' -c 'truncate 2M' -c 'truncate 2M' \
    -c 'read -q 0 512' -c 'truncate 2M' -c length 2>&1 &
sleep 3
kill "$(cat pid)"
sleep 2
serve 2M
wait
kill "$(cat pid)"
END
chroot "$dir/root" bash /tmp/try | tee "$dir/said"
[ "$(grep -c 'Cannot grow NBD nodes' "$dir/said")" = 2 ] && grep -qx '2 MiB' "$dir/said" ||
    { echo 'QEMU has changed'; exit 1; }
