//! The ticket that proves an attach's access rights to chunkservers. `path/ticket.rs` presents it.

use bytes::Bytes;
use ogee_proto::access::{SealedExtension, TicketExtension};
use parking_lot::Mutex;

/// The ticket from the MDS, and the extensions that let it cover a higher seq or a larger size. The
/// hydrator of a lazy restore has no attach, so its ticket is empty until it has asked the MDS for
/// one.
#[derive(Debug, Default)]
pub(crate) struct HeldTicket {
    sealed: Mutex<Bytes>,
    extensions: Mutex<Option<Extensions>>,
    /// Held while a new ticket is requested from the MDS.
    pub(crate) asking: tokio::sync::Mutex<()>,
}

/// The ticket extensions with the highest seq and the highest size. They are kept separately
/// because an extension from a chunkserver carries only a seq.
#[derive(Debug, Clone, Copy)]
struct Extensions {
    seq: SealedExtension,
    size: SealedExtension,
}

impl HeldTicket {
    /// Stores an extension of the ticket. Call this before any request can carry the new seq or
    /// size.
    pub(crate) fn extend(&self, sealed: &SealedExtension) {
        let new = TicketExtension::peek(sealed);
        let mut held = self.extensions.lock();
        let held = held.get_or_insert(Extensions { seq: *sealed, size: *sealed });
        if new.seq >= TicketExtension::peek(&held.seq).seq {
            held.seq = *sealed;
        }
        if new.size_bytes >= TicketExtension::peek(&held.size).size_bytes {
            held.size = *sealed;
        }
    }

    /// The payload of a Ticket request.
    pub(crate) fn extensions(&self) -> Option<Bytes> {
        self.extensions.lock().map(|held| [held.seq, held.size].concat().into())
    }

    pub(crate) fn set(&self, sealed: Bytes) {
        *self.sealed.lock() = sealed;
    }

    pub(crate) fn get(&self) -> Bytes {
        self.sealed.lock().clone()
    }
}
