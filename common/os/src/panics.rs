//! Makes a panic stop a daemon.
//!
//! By default a panic ends only its task or thread. Our locks do not poison, so other threads would
//! continue with half-changed state. A crash is safe at any moment, and systemd restarts the
//! daemon. Invariant: only the `ogee` program calls this, because a library must never abort its
//! user's process.

use std::thread::{self, Thread};

/// From now on, a panic prints its message and aborts the process. No destructor runs.
pub fn abort_on_panic() {
    abort_on_panic_unless(|_| false);
}

/// Like [`abort_on_panic`], but threads for which `is_contained` returns true unwind as usual.
pub fn abort_on_panic_unless(is_contained: fn(&Thread) -> bool) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if !is_contained(&thread::current()) {
            std::process::abort();
        }
    }));
}
