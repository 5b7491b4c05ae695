//! Has a [`WalBypass`] write the data of large entries before [`crate::storage::log_store`] writes
//! their records.
//!
//! ```text
//!  append ──> the log holds the records ──> task: write all queued data, flush once ──> references
//! ```
//! Invariants: each replica makes one call of `write_data` at a time, in log order. Every submitted
//! entry is released, even if the replica closes, so later records never wait forever.

use crate::api::{LogPos, WalBypass};
use crate::storage::catch_up::CatchUp;
use bytes::Bytes;
use ogee_wal::Wal;
use parking_lot::Mutex;
use std::sync::Arc;

pub(crate) struct HeldEntry {
    pub(crate) pos: LogPos,
    pub(crate) command: Bytes,
    /// Identifies the entry in the write-ahead log.
    pub(crate) stamp: u64,
}

#[derive(Default)]
struct BypassQueue {
    held: Vec<HeldEntry>,
    /// A task is draining the queue.
    is_served: bool,
}

/// One replica's bypass and its queue. Clones share both.
#[derive(Clone)]
pub(crate) struct BypassWriter {
    pub(crate) bypass: Arc<dyn WalBypass>,
    /// Nothing bypasses the log during a catch-up.
    pub(crate) catch_up: Arc<CatchUp>,
    queue: Arc<Mutex<BypassQueue>>,
}

impl std::fmt::Debug for BypassWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BypassWriter").finish_non_exhaustive()
    }
}

impl BypassWriter {
    pub(crate) fn new(bypass: Arc<dyn WalBypass>) -> Self {
        Self { bypass, catch_up: Arc::default(), queue: Arc::default() }
    }

    /// Writes the data of held entries, and then releases their records.
    pub(crate) fn submit(&self, wal: &Wal, group: u64, held: Vec<HeldEntry>) {
        let mut queue = self.queue.lock();
        queue.held.extend(held);
        if !std::mem::replace(&mut queue.is_served, true) {
            tokio::spawn(self.clone().serve(wal.clone(), group));
        }
    }

    fn next(&self) -> Option<Vec<HeldEntry>> {
        let mut queue = self.queue.lock();
        queue.is_served = !queue.held.is_empty();
        queue.is_served.then(|| std::mem::take(&mut queue.held))
    }

    async fn serve(self, wal: Wal, group: u64) {
        while let Some(held) = self.next() {
            let (stamps, commands): (Vec<u64>, Vec<_>) =
                held.into_iter().map(|h| (h.stamp, (h.pos, h.command))).unzip();
            self.bypass.leads(self.catch_up.is_leader());
            let mut references = self.bypass.write_data(commands).await;
            references.resize(stamps.len(), None);
            wal.release_held(group, stamps.into_iter().zip(references).collect());
        }
    }
}
