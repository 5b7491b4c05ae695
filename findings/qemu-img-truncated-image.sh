#!/bin/bash
# `qemu-img convert` turns a truncated image into a disk with zeros, and exits with 0.
#
# QEMU 10.0.13 (Debian 13) reads zeros beyond the end of a file. If a sparse VMDK, a VDI or a qcow2
# has lost its last MiB, the copy differs from the disk and nothing is said. A truncated VHD or VHDX
# is refused. `qemu-img map` still shows the lost data, at offsets beyond the end of the file.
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
qemu-img --version | head -n 1
yes | head -c 16M >disk
for format in vmdk vdi qcow2 vpc vhdx; do
    qemu-img convert -f raw -O $format disk image
    truncate -s -1M image
    rm -f copy
    said=$(qemu-img convert -f $format -O raw image copy 2>&1)
    echo "$format: exit $?, ${#said} characters said, $(cmp -s disk copy || echo data lost)"
done
END
chroot "$dir/root" bash /tmp/try | tee "$dir/said"
silent=$(sed -n 's/: exit 0, 0 characters said, data lost$//p' "$dir/said" | xargs)
[ "$silent" = 'vmdk vdi qcow2' ] || { echo 'QEMU has changed'; exit 1; }
