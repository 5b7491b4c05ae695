#!/bin/bash
# The first histogram of the crate base2histogram takes 25 MiB of memory, and never gives it back.
#
# A histogram of the default width has 252 buckets, which is 2 KiB. But version 0.2.4 builds the
# bucket tables of all 16 widths on first use, and the widest have over a million rows. A second
# histogram then costs next to nothing. The Raft core of openraft 0.10.0-alpha.37 makes such
# histograms even without its feature `runtime-stats`, so each process with a Raft group pays this.
#
# Builds a small program in a temporary folder (cargo) and fails if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cd "$dir"
cat >Cargo.toml <<'END'
[package]
name = "first-use"
version = "0.0.0"
edition = "2024"

[dependencies]
base2histogram = "=0.2.4"
END
cat >src/main.rs <<'END'
fn anonymous_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn main() {
    for _ in 0..2 {
        let before = anonymous_kib();
        let mut histogram = base2histogram::Histogram::<()>::new();
        histogram.record(1);
        print!("{} ", anonymous_kib() - before);
    }
    println!();
}
END
said=$(CARGO_TARGET_DIR=$dir/target cargo run --quiet)
read -r first second <<<"$said"
echo "base2histogram 0.2.4: the first histogram took $first KiB, the second $second KiB"
[ "$first" -gt 20000 ] && [ "$second" -lt 500 ] || { echo 'base2histogram has changed'; exit 1; }
