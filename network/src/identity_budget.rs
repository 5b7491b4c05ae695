//! Limits the memory that all data connections of one identity may use on a chunkserver (ADR 0047).
//!
//! Invariants: when an identity exhausts its budget, only that identity waits. During such a
//! shortage, a connection is closed if it holds part of the budget and its client transfers no
//! bytes. A stopped process or a dead connection therefore cannot stall the other guests of its
//! host for long.

use ogee_proto::limits::{CONNECTION_REPLY_BYTES_MAX, CONNECTION_REQUESTS_MAX};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// An identity's budget, as a multiple of one connection's budget.
pub(crate) const IDENTITY_SHARES: usize = 4;
/// During a shortage, a connection is closed if its client transfers no bytes for this long.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(3);
/// How often a waiting request signals the shortage to the identity's connections.
const REMINDER_INTERVAL: Duration = Duration::from_millis(500);

/// The resources in a budget. A request acquires them in this order, which prevents deadlocks.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resource {
    /// Bytes of large requests that have begun to arrive.
    ArrivingBytes,
    /// The number of requests whose replies have not been sent yet.
    Requests,
    /// The size of the replies that have not been sent yet, in bytes.
    ReplyBytes,
}

/// The budget of one identity. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct IdentityBudget {
    /// The remaining amounts, indexed by [`Resource`].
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

/// Tracks whether a served connection is blocked on its client.
#[derive(Debug, Default)]
pub(crate) struct ClientActivity {
    pub(crate) is_writing: AtomicBool,
    /// Whether a large request is partly received.
    pub(crate) is_receiving: AtomicBool,
    /// Set whenever bytes are transferred, in either direction.
    pub(crate) has_moved: AtomicBool,
}

impl IdentityBudget {
    pub(crate) fn try_take(&self, what: Resource, amount: u32) -> Option<OwnedSemaphorePermit> {
        self.left[what as usize].clone().try_acquire_many_owned(amount).ok()
    }

    /// Waits for `amount` of a resource. Waiters are served in order of arrival.
    pub(crate) async fn take(&self, what: Resource, amount: u32) -> OwnedSemaphorePermit {
        let mut taking = pin!(self.left[what as usize].clone().acquire_many_owned(amount));
        loop {
            match tokio::time::timeout(REMINDER_INTERVAL, &mut taking).await {
                Ok(permit) => return permit.expect("nobody closes it"),
                Err(_) => self.shortage.notify_waiters(),
            }
        }
    }

    /// Completes when this connection must be closed, because its client is stuck while other
    /// connections of the identity wait for the budget.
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
