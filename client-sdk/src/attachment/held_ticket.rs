//! The ticket that proves an attach's rights to chunkservers. `path/ticket.rs` shows it.

use bytes::Bytes;
use parking_lot::Mutex;

/// A sealed ticket. It is empty without TLS, and for a hydrator that has not asked yet.
#[derive(Debug, Default)]
pub(crate) struct HeldTicket {
    sealed: Mutex<Bytes>,
    /// Held while the MDS is asked.
    pub(crate) asking: tokio::sync::Mutex<()>,
}

impl HeldTicket {
    pub(crate) fn set(&self, sealed: Bytes) {
        *self.sealed.lock() = sealed;
    }

    pub(crate) fn get(&self) -> Bytes {
        self.sealed.lock().clone()
    }
}
