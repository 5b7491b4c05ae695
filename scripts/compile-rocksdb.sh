#!/usr/bin/env bash
# Builds the static RocksDB of the locked version once: compile-rocksdb.sh DIR makes DIR/librocksdb.a.
#
# Cargo could compile RocksDB as part of the build, and a plain `cargo build` does. This script is
# two to three times as fast, because it compiles a dozen source files with each compiler run: they
# share most of their headers. The flags are those of the crate librocksdb-sys. It also saves
# compiling RocksDB again for each choice of packages (-p).
#
# CXX and AR may name a cross toolchain. ROCKSDB_OPTIMISATION=-O0 compiles faster, for tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
dir=$1
[ ! -f "$dir/librocksdb.a" ] || exit 0
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
[ ! -f "$dir/librocksdb.a" ] || exit 0
echo "rocksdb: compiling the static library into $dir (once; about 8 minutes on two cores)" >&2

crate() { # the folder of a dependency's source code
    cargo metadata --locked --format-version 1 | python3 -c '
import json, os, sys
for package in json.load(sys.stdin)["packages"]:
    if package["name"] == sys.argv[1]:
        print(os.path.dirname(package["manifest_path"]))' "$1"
}
sys=$(crate librocksdb-sys)
lz4=$(crate lz4-sys)
[ -d "$sys/rocksdb" ] && [ -d "$lz4/liblz4/lib" ] || { echo "rocksdb: no source code of librocksdb-sys and lz4-sys" >&2; exit 1; }

build=$dir/build
rm -rf "$build"
mkdir "$build"
# Twelve sources to a group, in the order of the crate's list: neighbours do not define the same names.
{ grep -v '^util/build_version.cc$' "$sys/rocksdb_lib_sources.txt" | sed "s#^ *#$sys/rocksdb/#"
  echo "$sys/build_version.cc"; } | grep '\.cc$' |
    awk -v dir="$build" '{ printf "#include \"%s\"\n", $1 > sprintf("%s/group-%02d.cc", dir, (NR - 1) / 12) }'

flags=(-std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint -pipe
    -fno-semantic-interposition
    -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX
    -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    -I"$sys/rocksdb/include" -I"$sys/rocksdb" -I"$sys" -I"$lz4/liblz4/lib")
# For its checksums. RocksDB checks at run time whether the CPU has these instructions.
[[ $("${CXX:-g++}" -dumpmachine) != aarch64-* ]] || flags+=(-march=armv8-a+crc+crypto)
# A compiler needs up to 2 GB here, because it collects garbage rarely.
flags+=(--param ggc-min-heapsize=1000000)
jobs=$(awk -v cores="$(nproc)" '/^MemAvailable/ { fit = int($2 / 2100000); print fit < 1 ? 1 : fit < cores ? fit : cores }' /proc/meminfo)
for group in "$build"/group-*.cc; do
    # A request whose index row is not cached waits for RocksDB, so it is fully optimised.
    # Ogee calls nothing in utilities/: transactions, backups, blob stores.
    grep -qv /rocksdb/utilities/ "$group" && level=${ROCKSDB_OPTIMISATION:--O2} || level=-O0
    printf '%s\0' "$level" "$group" -o "$group.o"
done | GLIBC_TUNABLES=glibc.malloc.hugetlb=1 xargs -0 -n 4 -P "$jobs" "${CXX:-g++}" "${flags[@]}" -c
"${AR:-ar}" crs "$dir/librocksdb.a.new" "$build"/*.o
mv "$dir/librocksdb.a.new" "$dir/librocksdb.a"
rm -rf "$build"
