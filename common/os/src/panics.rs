//! Makes a panic stop a daemon.
//!
//! By default a panic ends only its task or thread. Our locks do not poison, so the others would go
//! on with half-changed state. A crash is safe at any moment, and systemd restarts the daemon.
//! Invariant: only the `ogee` program calls this. A library must never end its user's process.

use std::thread::{self, Thread};

/// From now on, a panic prints its message and aborts the process. No destructor runs.
pub fn abort_on_panic() {
    abort_on_panic_unless(|_| false);
}

/// Like [`abort_on_panic`], but a thread that `is_contained` unwinds as usual.
pub fn abort_on_panic_unless(is_contained: fn(&Thread) -> bool) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if !is_contained(&thread::current()) {
            std::process::abort();
        }
    }));
}
