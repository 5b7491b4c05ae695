//! Limits the connections of a server (ADR 0047).
//!
//! A connection takes one of the server's slots only at the end of its handshake. Until then it
//! counts against [`HANDSHAKES_MAX`], and a newer connection may evict it. Invariants: requests run
//! only on a connection that has a slot, and such a connection is never evicted.

use crate::stats::NbdStats;
use ogee_network::net::{HandshakeSlot, HandshakeSource, Handshakes};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Maximum number of concurrent handshakes: well below the 1,024 files that a process may open by
/// default.
const HANDSHAKES_MAX: usize = 256;

#[derive(Clone)]
pub(crate) struct Admission {
    slots: Arc<Semaphore>,
    handshakes: Handshakes,
    stats: NbdStats,
}

/// The admission state of one connection. Dropping it frees the connection's slot.
pub(crate) struct Applicant {
    server: Admission,
    handshake: Option<HandshakeSlot>,
    /// Dropped when the connection gets a slot, so that it stops counting as a handshake.
    is_waiting: Option<oneshot::Sender<()>>,
    slot: Option<OwnedSemaphorePermit>,
}

impl Admission {
    pub(crate) fn new(slots: Arc<Semaphore>, stats: NbdStats) -> Self {
        Self { slots, handshakes: Handshakes::new(HANDSHAKES_MAX), stats }
    }

    /// Registers a new connection. Returns `None` if all slots are in use. A client inherited in a
    /// live upgrade has no handshake, and so no `source`.
    pub(crate) fn applicant(&self, source: Option<HandshakeSource>) -> Option<Applicant> {
        let mut new =
            Applicant { server: self.clone(), handshake: None, is_waiting: None, slot: None };
        let Some(source) = source else { return new.take_slot().then_some(new) };
        if self.slots.available_permits() == 0 {
            self.stats.refused();
            return None;
        }
        new.handshake = Some(self.handshakes.begin(source));
        Some(new)
    }
}

impl Applicant {
    /// Completes if a newer connection evicts this one before it has a slot. Call this only once.
    pub(crate) fn replaced(&mut self) -> impl Future<Output = ()> + use<> {
        let (is_waiting, admitted) = oneshot::channel();
        self.is_waiting = Some(is_waiting);
        let handshake = self.handshake.take();
        async move {
            if let Some(handshake) = handshake
                && handshake.run(tokio::task::coop::unconstrained(admitted)).await.is_none()
            {
                return;
            }
            std::future::pending().await
        }
    }

    /// Returns `false` if all slots are in use.
    pub(crate) fn take_slot(&mut self) -> bool {
        self.slot = self.server.slots.clone().try_acquire_owned().ok();
        match self.slot {
            Some(_) => self.is_waiting = None,
            None => self.server.stats.refused(),
        }
        self.slot.is_some()
    }
}
