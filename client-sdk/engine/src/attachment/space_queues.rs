//! The queues in which a volume's requests wait for space. `path/full_pool.rs` has the rules.

use ogee_common::clock::{self, Instant};
use ogee_common::id::CopysetId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Minimum interval between a volume's warnings that its writes are waiting for space.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Where a request needs space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SpaceNeed {
    Copyset(CopysetId),
    /// In any copyset: the MDS has to place a segment.
    Segment,
}

/// The requests that are waiting for space in the same place.
#[derive(Debug, Default)]
pub(crate) struct SpaceQueue {
    /// Held by the request that will be retried next. The lock is fair, so requests retry in order.
    pub(crate) turn: tokio::sync::Mutex<()>,
    pub(crate) released: Notify,
}

/// The waiting requests of all handles of a volume.
#[derive(Debug, Default)]
pub(crate) struct SpaceQueues {
    queues: Mutex<HashMap<SpaceNeed, Arc<SpaceQueue>>>,
    warned: Mutex<Option<Instant>>,
}

impl SpaceQueues {
    pub(crate) fn of(&self, need: SpaceNeed) -> Arc<SpaceQueue> {
        self.queues.lock().entry(need).or_default().clone()
    }

    pub(crate) fn is_warning_due(&self) -> bool {
        let mut warned = self.warned.lock();
        let is_due = warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *warned = Some(clock::now());
        }
        is_due
    }
}
