//! The `ogee` command. Everything is in the library.

use std::process::ExitCode;

/// Replaces the libc allocator, which trims its heap after each burst of writes and then faults the
/// pages in again for the next.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    ogee_cli::run(std::env::args_os())
}
