#!/bin/bash
# mimalloc 3.3.2 (the crate 0.1.52) keeps buffers resident that another thread has freed.
#
# Fourteen threads allocate 1,200 buffers of 4 to 512 KiB, as a pool for blocking reads would. The
# main thread frees them all, and calls mi_collect(true). The purge delay is 0. Yet 92 of the 93 MiB
# stay resident. Once each of the fourteen threads has collected too, 1 MiB is left.
#
# Builds a small program in a temporary folder (cargo, cc) and fails if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cd "$dir"
cat >Cargo.toml <<'END'
[package]
name = "remote-frees"
version = "0.0.0"
edition = "2024"

[dependencies]
mimalloc = { version = "=0.1.52", features = ["no_thp"] }
libmimalloc-sys = { version = "=0.1.49", features = ["extended"] }
END
cat >src/main.rs <<'END'
use std::sync::mpsc::channel;

#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn resident_mib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1).unwrap();
    kib.parse::<usize>().unwrap() >> 10
}

fn collect() -> Vec<u8> {
    unsafe { libmimalloc_sys::mi_collect(true) };
    Vec::new()
}

fn main() {
    let (answer, answers) = channel();
    let pool = [(); 14].map(|()| {
        let (ask, jobs) = channel::<Option<usize>>();
        let answer = answer.clone();
        std::thread::spawn(move || {
            for job in jobs {
                answer.send(job.map_or_else(collect, |bytes| vec![1; bytes])).unwrap();
            }
        });
        ask
    });
    let run = |thread: usize, job| {
        pool[thread % pool.len()].send(job).unwrap();
        answers.recv().unwrap()
    };
    let size = |n: usize| (4096 << (n % 11 % 7)) / 64 * (64 + n * 37 % 64);
    let buffers: Vec<_> = (0..1200).map(|n| run(n, Some(size(n)))).collect();
    let held = resident_mib();
    drop(buffers);
    collect();
    let freed = resident_mib();
    (0..pool.len()).for_each(|thread| drop(run(thread, None)));
    println!("{held} {freed} {}", resident_mib());
}
END

said=$(CARGO_TARGET_DIR=$dir/target MIMALLOC_PURGE_DELAY=0 cargo run --quiet)
read -r held freed collected <<<"$said"
echo "resident MiB: $held in use, $freed after the frees, $collected after all have collected"
((freed > held * 3 / 4 && collected < held / 4)) || { echo 'mimalloc has changed'; exit 1; }
