#!/usr/bin/env bash
# Builds `ogee` from an earlier commit of this repository, and prints the path of the binary.
#
#   OGEE_BASELINE_BIN=$(scripts/bench/baseline.sh [COMMIT])
#
# It uses that commit's scripts/dist.sh, because the `release` profile of older commits leaves many
# crates unoptimised. With OGEE_PROFILE=none it builds without PGO: for the default commit, these
# are the settings of today's `cargo build --release`.
#
# The binary is cached in ~/.cache/ogee-baseline. A comparison is fair only if both builds have the
# same compiler, flags and RocksDB, so these are part of the cache key. The build runs in a
# temporary clone and does not touch the checkout or its target folder.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

revision=${1:-3a97e021}
commit=$(git rev-parse --quiet --verify "$revision^{commit}") || {
    echo "baseline: unknown commit $revision; a shallow clone needs \`git fetch --unshallow\`" >&2
    exit 1
}

# A prebuilt RocksDB fits only the version that it was built from.
rocksdb_version() { sed -n '/^name = "librocksdb-sys"/{n;p}'; }
if [ "$(git show "$commit:Cargo.lock" | rocksdb_version)" != "$(rocksdb_version <Cargo.lock)" ]
then
    unset ROCKSDB_LIB_DIR ROCKSDB_STATIC
fi

variant=
[ "${OGEE_PROFILE:-}" != none ] || variant=-no-pgo

key=$({ rustc -vV && echo "$commit ${RUSTFLAGS:-} ${ROCKSDB_LIB_DIR:-}"; } | sha256sum | cut -c-16)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/ogee-baseline/$key
binary=$cache/ogee-${commit:0:8}$variant

mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9
if [ ! -x "$binary" ]; then
    echo "baseline: building commit ${commit:0:8} (once)" >&2
    build=$cache/build
    rm -rf "$build"
    trap 'rm -rf "$build"' EXIT
    git clone --quiet --shared --no-checkout . "$build"
    cd "$build"
    git checkout --quiet --detach "$commit"
    # If the current build has PGO, the baseline needs it too, with a profile of its own.
    [ "${OGEE_PROFILE:-}" = none ] || export OGEE_PROFILE=$build/profile
    CARGO_TARGET_DIR=$build/target scripts/dist.sh >&2 9>&-
    mv target/dist/ogee "$binary"
fi
echo "$binary"
