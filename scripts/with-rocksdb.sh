#!/usr/bin/env bash
# Runs cargo with a ready RocksDB of the locked version:  with-rocksdb.sh conda|source|portable COMMAND...
#
#   conda     conda-forge's shared library, if micromamba, mamba or conda can get it. Else `source`.
#   source    a static library, which compile-rocksdb.sh makes. Such programs run on other hosts too.
#   portable  the same by g++-11, with its static libstdc++ (docs/adr/0054-one-build.md).
#
# All are kept in OGEE_ROCKSDB_CACHE, or ~/.cache/ogee-rocksdb. If ROCKSDB_LIB_DIR is set, the
# caller has a library already, and COMMAND runs as it is.
set -euo pipefail
scripts=$(dirname "${BASH_SOURCE[0]}")
[ $# -ge 2 ] || { echo "usage: with-rocksdb.sh conda|source|portable COMMAND..." >&2; exit 2; }
origin=$1
shift
[[ $origin =~ ^(conda|source|portable)$ ]] ||
    { echo "rocksdb: unknown origin '$origin'; use ROCKSDB=conda or ROCKSDB=source" >&2; exit 2; }
[ -z "${ROCKSDB_LIB_DIR:-}" ] || exec "$@"

# The crate's version ends with RocksDB's: 0.19.0+11.8.1.
crate=$(sed -n '/^name = "librocksdb-sys"/{n;s/version = "\(.*\)"/\1/p}' "$scripts/../Cargo.lock")
version=${crate#*+}
cache=${OGEE_ROCKSDB_CACHE:-$HOME/.cache/ogee-rocksdb}/$crate
prefix=$cache/conda
# A compiled library is reused, so these names change when the compiler flags do.
static=$cache/static-O2
portable=$cache/portable-O2

download() (
    installer=$(command -v micromamba || command -v mamba || command -v conda) || return
    mkdir -p "$cache"
    exec 9>"$cache/conda.lock"
    flock 9
    [ ! -e "$prefix/complete" ] || return 0
    # After a failure we stay with the compiled library, because a change recompiles everything.
    [ ! -e "$cache/conda.failed" ] || [ ! -e "$static/librocksdb.a" ] || return
    echo "rocksdb: downloading version $version from conda-forge into $prefix" >&2
    rm -rf "$prefix"
    # The other variant brings jemalloc.
    if "$installer" create --quiet --yes --prefix "$prefix" --override-channels \
        --channel conda-forge "rocksdb=$version=*_default" >&2 && [ -e "$prefix/lib/librocksdb.so" ]
    then
        touch "$prefix/complete"
    else
        touch "$cache/conda.failed"
        echo "rocksdb: the download failed, so it is compiled instead;" \
            "to try the download again: rm $cache/conda.failed" >&2
        return 1
    fi
)

if [ "$origin" = conda ] && { [ -e "$prefix/complete" ] || download; }; then
    export ROCKSDB_LIB_DIR=$prefix/lib
    unset ROCKSDB_STATIC
    # copy-program.sh fills the first folder, for a guest or a user who cannot reach the second.
    rpath=\$ORIGIN/ogee-libs:$prefix/lib
    read -ra flags <<<"${RUSTFLAGS:-}"
    flags+=("-Clink-arg=-Wl,-rpath,$rpath")
    # Unlike RUSTFLAGS, this form allows a space in the path.
    CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}")
    export CARGO_ENCODED_RUSTFLAGS
elif [ "$origin" = portable ]; then
    CXX=g++-11 "$scripts/compile-rocksdb.sh" "$portable"
    # The linker searches this folder before the system's, and so never sees the shared library.
    ln -sf "$(g++-11 -print-file-name=libstdc++.a)" "$portable/"
    export ROCKSDB_LIB_DIR=$portable ROCKSDB_STATIC=1
else
    "$scripts/compile-rocksdb.sh" "$static"
    export ROCKSDB_LIB_DIR=$static ROCKSDB_STATIC=1
fi
exec "$@"
