//! The memory that all data connections of one identity may take on a chunkserver (ADR 0047).
//!
//! Invariants: only that identity waits when it runs short. A connection that holds a part of the
//! budget, and whose client moves no byte, is then closed. So a stopped process or a dead
//! connection cannot stall the other guests of its host for long.

use ogee_proto::limits::{CONNECTION_REPLY_BYTES_MAX, CONNECTION_REQUESTS_MAX};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// An identity may take as much as so many connections.
pub(crate) const IDENTITY_SHARES: usize = 4;
/// During a shortage, a client that moves no byte for this long loses its connection.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(3);
/// How often a waiter says that it still waits.
const REMINDER_INTERVAL: Duration = Duration::from_millis(500);

/// A request takes these in this order, so this cannot deadlock.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resource {
    /// Bytes of large requests that have begun to arrive.
    ArrivingBytes,
    /// Requests whose replies are not written yet.
    Requests,
    /// Bytes of those replies.
    ReplyBytes,
}

/// Clones share the budget.
#[derive(Debug, Clone)]
pub(crate) struct IdentityBudget {
    /// By [`Resource`].
    left: [Arc<Semaphore>; 3],
    shortage: Arc<Notify>,
}

impl Default for IdentityBudget {
    fn default() -> Self {
        let amounts = [
            CONNECTION_REPLY_BYTES_MAX,
            IDENTITY_SHARES * CONNECTION_REQUESTS_MAX,
            IDENTITY_SHARES * CONNECTION_REPLY_BYTES_MAX,
        ];
        Self { left: amounts.map(|all| Arc::new(Semaphore::new(all))), shortage: Arc::default() }
    }
}

/// Whether a served connection waits for its client.
#[derive(Debug, Default)]
pub(crate) struct ClientActivity {
    pub(crate) is_writing: AtomicBool,
    /// In the middle of a large request.
    pub(crate) is_receiving: AtomicBool,
    /// Set by each byte, in either direction.
    pub(crate) has_moved: AtomicBool,
}

impl IdentityBudget {
    pub(crate) fn try_take(&self, what: Resource, amount: u32) -> Option<OwnedSemaphorePermit> {
        self.left[what as usize].clone().try_acquire_many_owned(amount).ok()
    }

    /// Waits in order of arrival.
    pub(crate) async fn take(&self, what: Resource, amount: u32) -> OwnedSemaphorePermit {
        let mut taking = pin!(self.left[what as usize].clone().acquire_many_owned(amount));
        loop {
            match tokio::time::timeout(REMINDER_INTERVAL, &mut taking).await {
                Ok(permit) => return permit.expect("nobody closes it"),
                Err(_) => self.shortage.notify_waiters(),
            }
        }
    }

    /// Resolves when this connection must end, so that the others can continue.
    pub(crate) async fn held_up_by(&self, client: &ClientActivity) {
        loop {
            self.shortage.notified().await;
            if client.is_writing.load(Relaxed) || client.is_receiving.load(Relaxed) {
                client.has_moved.store(false, Relaxed);
                tokio::time::sleep(STUCK_AFTER).await;
                if !client.has_moved.load(Relaxed) {
                    return;
                }
            }
        }
    }
}
