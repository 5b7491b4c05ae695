//! Notices whether several volumes use a chunkserver or a client at the same time (ADR 0033).
//!
//! Volumes count as concurrent if their requests alternate. If one volume stops and another starts,
//! they do not.

use ogee_common::clock::Instant;
use ogee_common::id::{AttachEpoch, LayerId};
use parking_lot::Mutex;
use std::time::Duration;

/// Requests alternate if their sender changed twice within this time.
const RECENT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Senders {
    /// The sender of the last request: its layer, and whether it was that layer's writer. A backup
    /// that reads a volume thus counts as a different sender than the volume's guest.
    last: Option<(LayerId, bool)>,
    changed_at: Option<Instant>,
    alternated_at: Option<Instant>,
}

/// Watches who sends requests. Its size does not depend on their number.
#[derive(Debug, Default)]
pub struct Neighbours(Mutex<Senders>);

impl Neighbours {
    /// Counts a request of an attach. Returns whether attaches alternated within the last second.
    pub fn note(&self, layer: LayerId, epoch: AttachEpoch, now: Instant) -> bool {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + RECENT);
        let mut senders = self.0.lock();
        let sender = (layer, epoch.0 != 0);
        let has_changed = senders.last.replace(sender).is_some_and(|last| last != sender);
        if has_changed && is_recent(senders.changed_at.replace(now)) {
            senders.alternated_at = Some(now);
        }
        is_recent(senders.alternated_at)
    }
}
