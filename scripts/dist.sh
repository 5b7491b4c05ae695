#!/usr/bin/env bash
# Builds `ogee` as it is meant to be run: $CARGO_TARGET_DIR/dist/ogee, optimised whole and by a profile of its own loads (docs/adr/0018).
#
# The profile is taken once for each choice of compiler and dependencies and kept in ~/.cache/ogee-profile: a build that counts, a minute of loads on a
# cluster of its own, then the real build. Functions that have changed since are compiled without it; remove the folder to have a new one taken.
# OGEE_PROFILE=none builds without one, in half the time.
# A profile needs llvm-profdata, which this script installs if it is missing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
: "${CARGO_TARGET_DIR:=$HOME/.cache/ogee-target}"
export CARGO_TARGET_DIR
host=$(rustc -vV | sed -n 's/^host: //p')
kept=${OGEE_PROFILE:-$HOME/.cache/ogee-profile/$( (rustc -vV; cat Cargo.lock) | sha256sum | cut -c1-16)}

build() {
	# With --target the flags are not those of build scripts.
	RUSTFLAGS=$1 cargo build --release --locked --bin ogee --target "$host"
}

# Only the compiler's own version of LLVM is sure to read its counts.
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')

find_profdata() {
	command -v "$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" ||
		command -v "llvm-profdata-$llvm"
}

install_profdata() {
	local as_root=()
	[ "$(id -u)" = 0 ] || as_root=(sudo)
	echo "dist: installing llvm-profdata, with rustup or else with apt"
	rustup component add llvm-tools ||
		"${as_root[@]}" apt-get install -y --no-install-recommends "llvm-$llvm"
}

take_profile() {
	local raw profdata
	profdata=$(find_profdata || { install_profdata >&2 && find_profdata; }) || {
		echo "dist: llvm-profdata of LLVM $llvm is missing. Install it, or make a slower build" \
			"with OGEE_PROFILE=none." >&2
		exit 1
	}
	raw=$CARGO_TARGET_DIR/profile
	rm -rf "$raw"
	echo "dist: taking a profile (once; about 20 minutes on two cores)" >&2
	build "-Cprofile-generate=$raw"
	scripts/dist-loads.sh "$CARGO_TARGET_DIR/$host/release/ogee"
	mkdir -p "$kept"
	"$profdata" merge -o "$kept/new" "$raw"
	# Its name says what is in it: cargo builds anew when the flags change, not when a file does.
	mv "$kept/new" "$kept/$(sha256sum "$kept/new" | cut -c1-16).profdata"
	rm -rf "$raw"
}

if [ "$kept" = none ]; then
	build ""
else
	if ! ls "$kept"/*.profdata >/dev/null 2>&1; then take_profile; fi
	build "-Cprofile-use=$(ls -t "$kept"/*.profdata | head -n 1) -Cllvm-args=-no-pgo-warn-mismatch"
fi
mkdir -p "$CARGO_TARGET_DIR/dist"
ln -f "$CARGO_TARGET_DIR/$host/release/ogee" "$CARGO_TARGET_DIR/dist/ogee"
