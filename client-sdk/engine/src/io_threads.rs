//! The threads that serve connections. Several servers may share them (ADR 0028).
//!
//! Each has one runtime and one set of connections to chunkservers. A task stays on its thread.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Threads for an NBD server or an NVMe target. Dropping this ends them, and waits for that.
#[derive(Debug)]
pub struct IoThreads {
    runtimes: Vec<Handle>,
    /// A thread ends when its sender is dropped.
    threads: Vec<(oneshot::Sender<()>, JoinHandle<()>)>,
    turn: AtomicUsize,
}

impl IoThreads {
    /// Starts `count` threads, but at least one. They are called `name-0` and so on.
    pub fn start(name: &str, count: usize) -> io::Result<Self> {
        let mut all = Self { runtimes: vec![], threads: vec![], turn: AtomicUsize::new(0) };
        for number in 0..count.max(1) {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            all.runtimes.push(runtime.handle().clone());
            let (end, ended) = oneshot::channel();
            let thread =
                std::thread::Builder::new().name(format!("{name}-{number}")).spawn(move || {
                    crate::session::share_connections_on_this_thread();
                    let _ = runtime.block_on(ended);
                })?;
            all.threads.push((end, thread));
        }
        Ok(all)
    }

    /// The runtime of each thread.
    pub fn runtimes(&self) -> &[Handle] {
        &self.runtimes
    }

    /// Returns the next number for assigning connections to threads round-robin. All servers share
    /// the counter, because most clients open only one connection.
    pub fn next_turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }
}

impl Drop for IoThreads {
    fn drop(&mut self) {
        for (end, thread) in self.threads.drain(..) {
            drop(end);
            if thread.join().is_err() {
                tracing::error!(target: "controlpath", "an IO thread panicked");
            }
        }
    }
}
