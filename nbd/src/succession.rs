//! Prevents a dead client's writes from running after the IO of a client that replaces it.
//!
//! NBD has no client identity, so any new connection may be the successor of any older one. Before
//! a new connection reads a request, it waits until each older connection to the export
//! has *settled*: either its client was alive after the new connection arrived, or all its writes
//! are in the write order or cancelled. `transmission.rs` decides when that is the case. A
//! connection waits only for older ones, so this cannot deadlock.

use crate::backlog::Backlogs;
use parking_lot::Mutex;
use std::task::{Context, Poll};
use tokio::sync::{mpsc, oneshot};

/// Dropping it lets the new connection continue.
type Waiter = oneshot::Sender<()>;

/// The connections that may write to one export.
#[derive(Debug, Default)]
pub(crate) struct Succession {
    writers: Mutex<Vec<mpsc::Sender<Waiter>>>,
    /// Protects successors that were already connected when the older client died.
    pub(crate) backlogs: Backlogs,
}

impl Succession {
    /// Adds a connection. The future ends when all older ones have settled.
    pub(crate) fn join(&self, may_write: bool) -> (Successors, impl Future<Output = ()> + use<>) {
        let (sender, arrivals) = mpsc::channel(1);
        let mut all = self.writers.lock();
        all.retain(|connection| !connection.is_closed());
        let older = all.clone();
        all.extend(may_write.then_some(sender));
        let settled = async move {
            let each = older.into_iter().map(|connection| async move {
                let (waiter, released) = oneshot::channel();
                // Ignore errors, which mean that the older connection has ended, so there is
                // nothing to wait for.
                let _ = connection.send(waiter).await;
                let _ = released.await;
            });
            futures_util::future::join_all(each).await;
        };
        (Successors { arrivals, waiting: vec![] }, settled)
    }
}

/// The newer connections that wait for one connection. Dropping it releases them.
pub(crate) struct Successors {
    arrivals: mpsc::Receiver<Waiter>,
    /// Each waiter, with this connection's traffic counter in bytes at the time the waiter arrived.
    waiting: Vec<(u64, Waiter)>,
}

impl Successors {
    /// Takes new arrivals. Returns whether any connection waits.
    pub(crate) fn poll_any(&mut self, cx: &mut Context<'_>, traffic: u64) -> bool {
        while let Poll::Ready(Some(waiter)) = self.arrivals.poll_recv(cx) {
            self.waiting.push((traffic, waiter));
        }
        self.waiting.retain(|(_, waiter)| !waiter.is_closed());
        !self.waiting.is_empty()
    }

    /// Releases the waiters that arrived when the traffic counter was at most `traffic`.
    pub(crate) fn release(&mut self, traffic: u64) {
        self.waiting.retain(|(arrived, _)| *arrived > traffic);
    }
}
