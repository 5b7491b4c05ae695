//! Has a [`WalBypass`] place the data of large entries before [`crate::log_store`] writes their
//! records.
//!
//! ```text
//!  append ──> the log holds the records ──> task: place all that came meanwhile, one flush ──> records with references
//! ```
//! Invariants: each replica makes one placer call at a time, in log order. Every submitted entry is
//! settled, even if the replica closes, so later records never wait forever.

use crate::api::{LogPos, WalBypass};
use crate::catch_up::CatchUp;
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
struct PlacingQueue {
    held: Vec<HeldEntry>,
    /// A task is draining the queue.
    is_served: bool,
}

/// One replica's placer and its queue. Clones share both.
#[derive(Clone)]
pub(crate) struct Placing {
    pub(crate) placer: Arc<dyn WalBypass>,
    /// Nothing is placed during a catch-up.
    pub(crate) catch_up: Arc<CatchUp>,
    queue: Arc<Mutex<PlacingQueue>>,
}

impl std::fmt::Debug for Placing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Placing").finish_non_exhaustive()
    }
}

impl Placing {
    pub(crate) fn new(placer: Arc<dyn WalBypass>) -> Self {
        Self { placer, catch_up: Arc::default(), queue: Arc::default() }
    }

    /// Places held entries of a group and settles them in the log.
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
            self.placer.leads(self.catch_up.is_leader());
            let mut placed = self.placer.write_data(commands).await;
            placed.resize(stamps.len(), None);
            wal.settle(group, stamps.into_iter().zip(placed).collect());
        }
    }
}
