#!/usr/bin/env bash
# Makes cargo rebuild Ogee's own crates if another checkout has used CARGO_TARGET_DIR last.
#
# Cargo 1.95 identifies a workspace's crates by relative paths, and judges them by modification
# times. So it would run the other checkout's newer programs in place of ours.
#
# Two checkouts must not use one folder at the same time. Builds that bypass make are not noticed.
set -euo pipefail
checkout=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
stamp=$CARGO_TARGET_DIR/checkout
[ "$(cat "$stamp" 2>/dev/null)" != "$checkout" ] || exit 0
mkdir -p "$CARGO_TARGET_DIR"
# base2histogram is ours too: see [patch] in Cargo.toml.
find "$CARGO_TARGET_DIR/" -maxdepth 5 \
    \( -path '*/.fingerprint/ogee-*' -o -path '*/.fingerprint/base2histogram-*' \) \
    -prune -exec rm -r {} +
# Last, so that an interrupted run is repeated.
echo "$checkout" >"$stamp"
