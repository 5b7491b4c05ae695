#!/bin/bash
# With `lto = "off"`, `cargo test` recompiles a build dependency that `cargo build` has just made.
#
# It happens with Cargo 1.95 if a dev-dependency is the same crate, and the profile gives both uses
# the same settings, so that Cargo compiles it once for both. No feature differs. Everything that
# was built with that crate is compiled again too; for a crate below syn, that is most of a project.
# Without `lto = "off"`, the first build is reused.
#
# Builds a small program in a temporary folder (cargo) and fails if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cd "$dir"
echo 'fn main() {}' | tee build.rs >src/main.rs

compiled_again() { # how often `cargo test` compiles heck after `cargo build`, with this `lto`
    cat >Cargo.toml <<END
[package]
name = "twice"
edition = "2024"

[build-dependencies]
heck = "=0.5.0"

[dev-dependencies]
heck = "=0.5.0"

[profile.dev]
debug = false
lto = $1
END
    export CARGO_TARGET_DIR=$dir/target CARGO_TERM_COLOR=never
    rm -rf target
    cargo build --quiet && cargo test --no-run 2>log || return
    grep -c 'Compiling heck' log || true
}
with_off=$(compiled_again '"off"')
with_false=$(compiled_again false)
echo "$(cargo --version): heck was recompiled $with_off times with \"off\", $with_false with false"
[ "$with_off $with_false" = "1 0" ] || { echo 'Cargo has changed'; exit 1; }
