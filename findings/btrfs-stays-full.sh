#!/usr/bin/env bash
# A small btrfs can stay full after its only large file is deleted. Needs root and Debian 12.
#
# Seen with Linux 6.18.44 and btrfs-progs 6.2, on 640 MiB made with `-m single`. That gives metadata
# one block group of 8 MiB, of which 5.5 MiB are the global reserve. A file then takes all other
# space for data. After it is deleted and the file system is synced, `df` shows nothing available,
# and no file can be created, although data and metadata are both nearly empty:
#
#   -m single: 0 MiB available, No space left on device
#   -m single --nodesize 4096: 627 MiB available, created
#   -m dup: 559 MiB available, created
#
# We watched it for seconds only. The kernel cannot be pinned, so another one may differ.
set -euo pipefail
export LC_ALL=C
dir=$(mktemp -d)
trap 'umount -q "$dir/disk" || true; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq btrfs-progs=6.2-1+deb12u2 liblzo2-2=2.10-2 2>/dev/null
for package in *.deb; do dpkg -x "$package" tools; done
export LD_LIBRARY_PATH=$dir/tools/lib/x86_64-linux-gnu
mkdir disk

try() {
	truncate -s 0 image
	truncate -s 640M image
	tools/sbin/mkfs.btrfs -q "$@" image >/dev/null
	mount -o loop image disk
	touch disk/large
	for step in 16M 1M 64K 4K; do
		while fallocate -o "$(stat -c %s disk/large)" -l $step disk/large 2>/dev/null; do :; done
	done
	rm disk/large
	sync -f disk
	available=$(($(stat -f -c '%a * %S' disk) >> 20))
	said=$(touch disk/new 2>&1 && echo created) || true
	echo "$*: $available MiB available, ${said##*: }"
	umount disk
}

uname -r
{ try -m single; try -m single --nodesize 4096; try -m dup; } | tee seen
diff - seen <<'END'
-m single: 0 MiB available, No space left on device
-m single --nodesize 4096: 627 MiB available, created
-m dup: 559 MiB available, created
END
