#!/usr/bin/env bash
# mincore(2) reports a page as not resident if only some of its blocks have been written, although
# a read of those blocks is served from the page cache. Needs root, Debian 12 and Python 3.
#
# This happens wherever a page of the kernel is larger than a block of the file system. We met it
# with 4 KiB blocks on arm64 with 16 KiB pages (Debian's Linux 7.3.11). The script needs no such
# machine, because it uses blocks of 1 KiB instead. It writes to the start of a sparse file on ext4,
# calls mincore, and reads the data back with RWF_NOWAIT, which fails rather than wait for the disk.
# Seen with Linux 7.3.0 on x86-64 and e2fsprogs 1.47.0:
#
#   blocks of 4096, wrote 1024: resident 1, read 1024 without waiting
#   blocks of 1024, wrote 1024: resident 0, read 1024 without waiting
#   blocks of 1024, wrote 4096: resident 1, read 4096 without waiting
#
# The kernel cannot be pinned, so another one may differ.
set -euo pipefail
[ "$(getconf PAGESIZE)" = 4096 ] || { echo "this script needs pages of 4 KiB" >&2; exit 1; }
dir=$(mktemp -d)
trap 'umount -q "$dir/disk" || true; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq e2fsprogs=1.47.0-2+b2 libext2fs2=1.47.0-2+b2 2>/dev/null
for package in *.deb; do dpkg -x "$package" tools; done
mkdir disk

cat >probe.py <<'END'
import ctypes, mmap, os, sys

length = int(sys.argv[1])
fd = os.open("disk/file", os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 1 << 20)
os.pwrite(fd, b"x" * length, 0)
mapping = mmap.mmap(fd, 4096, mmap.MAP_PRIVATE)
start, state = ctypes.c_char.from_buffer(mapping), ctypes.c_ubyte()
assert ctypes.CDLL(None).mincore(ctypes.byref(start), ctypes.c_size_t(1), ctypes.byref(state)) == 0
read = os.preadv(fd, [bytearray(length)], 0, os.RWF_NOWAIT)
print(f"wrote {length}: resident {state.value & 1}, read {read} without waiting")
END

try() {
	truncate -s 0 image
	truncate -s 32M image
	LD_LIBRARY_PATH=$dir/tools/lib/x86_64-linux-gnu tools/sbin/mke2fs -q -t ext4 -b "$1" image
	mount -o loop image disk
	echo "blocks of $1, $(python3 probe.py "$2")"
	umount disk
}

uname -r
{ try 4096 1024; try 1024 1024; try 1024 4096; } | tee seen
diff - seen <<'END'
blocks of 4096, wrote 1024: resident 1, read 1024 without waiting
blocks of 1024, wrote 1024: resident 0, read 1024 without waiting
blocks of 1024, wrote 4096: resident 1, read 4096 without waiting
END
