#!/usr/bin/env bash
# Copies `ogee` for a guest, a chroot or another user:  copy-program.sh OGEE FOLDER
#
# It makes FOLDER/ogee and FOLDER/ogee-libs. A build with a shared RocksDB (with-rocksdb.sh) finds
# its libraries there. For other builds that folder stays empty.
set -euo pipefail
program=$1
folder=$2
copy() {
    [ ! "$1" -ef "$2" ] || return 0
    rm -f "$2"
    ln -L "$1" "$2" 2>/dev/null || install -m 755 "$1" "$2"
}

install -d -m 755 "$folder/ogee-libs"
copy "$program" "$folder/ogee"
libraries=$(ldd "$program" | sed -n 's/.* => \(.*\) (0x.*/\1/p')
rocksdb=$(grep /librocksdb <<<"$libraries") || exit 0
grep -F "${rocksdb%/*}/" <<<"$libraries" | while read -r library; do
    copy "$library" "$folder/ogee-libs/${library##*/}"
done
