#!/bin/bash
# In the crate mimalloc 3.7.3, the feature `no_thp` takes huge pages from the whole process.
#
# In 0.1.52 the feature only keeps the allocator from asking for them for its heap. In 3.7.3 the
# allocator calls prctl(PR_SET_THP_DISABLE). Memory that the program maps itself then gets no
# transparent huge pages, although madvise(MADV_HUGEPAGE) succeeds. Children inherit the setting.
#
# Builds a small program in a temporary folder (cargo, cc) and fails if the behaviour has changed.
# Needs a kernel with transparent huge pages set to `madvise` or `always`.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cd "$dir"
cat >src/main.rs <<'END'
#[global_allocator]
static HEAP: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn field<'a>(text: &'a str, name: &str) -> &'a str {
    text.split_whitespace().skip_while(|word| *word != name).nth(1).unwrap()
}

fn main() {
    let bytes = 64 << 20;
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    unsafe {
        let memory = libc::mmap(std::ptr::null_mut(), bytes, access, flags, -1, 0);
        assert_eq!(libc::madvise(memory, bytes, libc::MADV_HUGEPAGE), 0);
        libc::memset(memory, 1, bytes);
    }
    let own = std::fs::read_to_string("/proc/self/smaps_rollup").unwrap();
    let child = std::process::Command::new("cat").arg("/proc/self/status").output().unwrap();
    let child = String::from_utf8(child.stdout).unwrap();
    println!("{} {}", field(&own, "AnonHugePages:"), field(&child, "THP_enabled:"));
}
END

# Takes the versions of mimalloc and libmimalloc-sys. Sets `huge` and `child`.
measure() {
    cat >Cargo.toml <<END
[package]
name = "no-thp"
version = "0.0.0"
edition = "2024"

[dependencies]
libc = "0.2"
mimalloc = { version = "=$1", features = ["no_thp"] }
libmimalloc-sys = "=$2"
END
    said=$(CARGO_TARGET_DIR=$dir/target cargo run --quiet)
    read -r huge child <<<"$said"
    echo "mimalloc $1: $huge of 65536 KiB in huge pages; a child has THP_enabled: $child"
}

measure 0.1.52 0.1.49
[ "$huge" -gt 0 ] && [ "$child" = 1 ] || { echo 'this machine gives no huge pages'; exit 1; }
measure 3.7.3 3.7.3
[ "$huge" = 0 ] && [ "$child" = 0 ] || { echo 'mimalloc has changed'; exit 1; }
