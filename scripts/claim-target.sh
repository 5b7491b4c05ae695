#!/usr/bin/env bash
# Makes cargo rebuild Ogee's own crates if another checkout has used CARGO_TARGET_DIR last.
#
# Cargo 1.95 identifies a workspace's crates by relative paths, and judges them by modification times.
# So it takes the other checkout's newer programs for ours, with that code and those paths in them.
# Dependencies stay. Two checkouts must still not use one folder at the same time.
set -euo pipefail
checkout=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
stamp=$CARGO_TARGET_DIR/checkout
[ "$(cat "$stamp" 2>/dev/null)" != "$checkout" ] || exit 0
mkdir -p "$CARGO_TARGET_DIR"
find "$CARGO_TARGET_DIR/" -maxdepth 5 -path '*/.fingerprint/ogee-*' -prune -exec rm -r {} +
echo "$checkout" >"$stamp"
