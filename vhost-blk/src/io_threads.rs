//! The threads that serve the virtqueues of all devices in this process (ADR 0028).
//!
//! The threads start with the first front end and never exit. Each has one runtime and one set of
//! connections to chunkservers. Invariants: a task stays on its thread, and a panic ends only that
//! task. **A task must not block**, because that would stall other guests.

use futures_util::future::LocalBoxFuture;
use ogee_common::limits::VHOST_IO_THREADS_MAX;
use parking_lot::Mutex;
use std::io;
use std::num::NonZeroUsize;
use std::sync::mpsc::{Receiver, sync_channel};
use tokio::runtime::{Builder, Handle, LocalOptions};
use tracing::Instrument;

static THREADS: Mutex<Vec<Handle>> = Mutex::new(Vec::new());

/// The IO threads, in the order in which one device uses them.
#[derive(Debug)]
pub(crate) struct IoThreads(Vec<Handle>);

impl IoThreads {
    /// Returns the threads for a new device, starting them if necessary. Each device's list begins
    /// with a different thread, because many guests use only their first queue.
    pub(crate) fn for_device() -> io::Result<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let mut threads = THREADS.lock();
        for number in threads.len()..cpus.min(VHOST_IO_THREADS_MAX) {
            threads.push(start_thread(number)?);
        }
        threads.rotate_left(1);
        Ok(Self(threads.clone()))
    }

    /// Calls `make` on the thread of queue `index`, and runs the resulting future there.
    pub(crate) fn spawn(
        &self,
        index: usize,
        make: impl FnOnce() -> LocalBoxFuture<'static, ()> + Send + 'static,
    ) -> IoTask {
        // The span names the volume in the task's logs.
        let span = tracing::Span::current();
        let (running, ended) = sync_channel(0);
        self.0[index % self.0.len()].spawn(async move {
            if let Err(error) = tokio::task::spawn_local(make().instrument(span)).await {
                tracing::error!(target: "controlpath", %error, "a task of a device panicked");
            }
            drop(running);
        });
        IoTask { ended }
    }
}

/// A task on an IO thread.
#[derive(Debug)]
pub(crate) struct IoTask {
    ended: Receiver<()>,
}

impl IoTask {
    /// Blocks until the task has ended and has dropped all that it owned.
    pub(crate) fn join(self) {
        // Nothing is ever sent: the error is the signal.
        let _ = self.ended.recv();
    }
}

fn start_thread(number: usize) -> io::Result<Handle> {
    let (report, started) = sync_channel(1);
    std::thread::Builder::new().name(format!("vhost-io-{number}")).spawn(move || {
        ogee_client::share_connections_on_this_thread();
        // The caller waits for the report, so sending cannot fail.
        match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
            Ok(runtime) => {
                drop(report.send(Ok(runtime.handle().clone())));
                runtime.block_on(std::future::pending::<()>());
            }
            Err(error) => drop(report.send(Err(error))),
        }
    })?;
    started.recv().map_err(io::Error::other)?
}
