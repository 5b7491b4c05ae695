#!/bin/bash
# `swtpm_setup --not-overwrite` deletes the blank state file that it is given, and makes a new one.
#
# swtpm 0.7.1 (Debian 12) does so for any regular file. A file of 4 MiB that was allocated for the
# state comes back as another, smaller file. If the file is a mount point, as the FUSE exports of
# qemu-storage-daemon are, it fails: "Couldn't unlink file for clearing". swtpm itself accepts it.
#
# Installs swtpm in a temporary folder (root, mmdebstrap) and fails if the behaviour has changed.
set -euo pipefail
version=0.7.1-1.3
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mmdebstrap --quiet --mode=root --variant=apt --aptopt='Apt::Install-Recommends "false"' \
    --include="swtpm-tools=$version,mount" bookworm "$dir/root" >"$dir/log" 2>&1 ||
    { cat "$dir/log"; exit 1; }
cat >"$dir/root/tmp/try" <<'END'
cd /tmp
swtpm_setup --version
truncate -s 4M plain mounted
ln plain original
mount --bind mounted mounted
for file in plain mounted; do
    swtpm_setup --tpm2 --not-overwrite --tpmstate file:///tmp/$file 2>&1 >$file.log
    echo "$file: exit $?, $(stat -c %s $file) bytes"
done
[ plain -ef original ] || echo 'plain was replaced'
END
unshare --mount chroot "$dir/root" bash /tmp/try | tee "$dir/said"
for expected in 'plain: exit 0' 'plain was replaced' "Couldn't unlink" 'mounted: exit 1'; do
    grep -q "$expected" "$dir/said" || { echo 'swtpm has changed'; exit 1; }
done
