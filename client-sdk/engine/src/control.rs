//! The control thread, `ogee-control`: one current-thread runtime per [`crate::Cluster`].
//!
//! All MDS calls run here, so gRPC never runs on a thread that serves a virtqueue, and the caller's
//! runtimes may come and go. Dropping the owner stops and joins the thread. The join is skipped if
//! the last owner is a task on the thread itself.

use std::io;
use std::thread::{self, JoinHandle};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// A thread that runs a current-thread runtime.
#[derive(Debug)]
pub struct RuntimeThread {
    /// Where its work is spawned.
    pub handle: Handle,
    /// Dropping it tells the thread to end.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl RuntimeThread {
    /// Starts the thread. In a simulation there is none: control work shares the caller's runtime.
    pub fn start(name: &str) -> io::Result<Self> {
        if ogee_common::sim::running() {
            return Ok(Self { handle: Handle::current(), stop: None, thread: None });
        }
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            // An error means that the sender was dropped, which is the signal.
            let _ = runtime.block_on(stopped);
        })?;
        Ok(Self { handle, stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for RuntimeThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
            && thread.join().is_err()
        {
            tracing::error!(target: "controlpath", "the control thread panicked");
        }
    }
}

/// A task that is aborted when its owner drops it.
#[derive(Debug)]
pub struct AbortOnDrop<T>(pub tokio::task::JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
