//! Placing the data of large entries before their records are written: the work between
//! [`crate::log_store`] and a [`Placer`].
//!
//! ```text
//!  append ──> the log holds the records ──> task: place all that came meanwhile, one flush ──> records with references
//! ```
//! Invariants: one call of the placer at a time for each replica, in the order of the log; whatever
//! was handed in is settled, also when the replica was closed meanwhile, so nothing waits for ever
//! behind it.

use crate::api::{LogPos, Placer};
use crate::catch_up::CatchUp;
use crate::wal::Wal;
use bytes::Bytes;
use std::sync::{Arc, Mutex, PoisonError};

/// A held entry.
pub(crate) struct Held {
    pub(crate) pos: LogPos,
    pub(crate) command: Bytes,
    /// By which the log knows it.
    pub(crate) stamp: u64,
}

#[derive(Default)]
struct Queue {
    held: Vec<Held>,
    /// A task works on them.
    is_served: bool,
}

/// One replica's placer and what waits for it. Clones share it.
#[derive(Clone)]
pub(crate) struct Placing {
    pub(crate) placer: Arc<dyn Placer>,
    /// While it is under way nothing is placed.
    pub(crate) catch_up: Arc<CatchUp>,
    queue: Arc<Mutex<Queue>>,
}

impl std::fmt::Debug for Placing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Placing").finish_non_exhaustive()
    }
}

impl Placing {
    pub(crate) fn new(placer: Arc<dyn Placer>) -> Self {
        Self { placer, catch_up: Arc::default(), queue: Arc::default() }
    }

    /// Places held entries of a group and settles them in the log.
    pub(crate) fn submit(&self, wal: &Wal, group: u64, held: Vec<Held>) {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        queue.held.extend(held);
        if !std::mem::replace(&mut queue.is_served, true) {
            tokio::spawn(self.clone().serve(wal.clone(), group));
        }
    }

    fn next(&self) -> Option<Vec<Held>> {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        queue.is_served = !queue.held.is_empty();
        queue.is_served.then(|| std::mem::take(&mut queue.held))
    }

    async fn serve(self, wal: Wal, group: u64) {
        while let Some(held) = self.next() {
            let (stamps, commands): (Vec<u64>, Vec<_>) =
                held.into_iter().map(|h| (h.stamp, (h.pos, h.command))).unzip();
            let mut placed = self.placer.place(commands).await;
            placed.resize(stamps.len(), None);
            wal.settle(group, stamps.into_iter().zip(placed).collect());
        }
    }
}
