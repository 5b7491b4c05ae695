//! Passes the data of large entries to a [`WalBypass`], which stores it before
//! [`crate::storage::log_store`] writes their records.
//!
//! ```text
//!  append ──> the log holds the records ──> task: write the queued data, flush once ──> references
//! ```
//! Invariants: each replica makes one call of `write_data` at a time, in log order. Every submitted
//! entry is released, even if the replica closes, so later records never wait forever.

use crate::api::{LogPos, WalBypass};
use crate::hung_disk::DiskHealth;
use crate::storage::catch_up::CatchUp;
use bytes::Bytes;
use ogee_common::clock;
use ogee_wal::Wal;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The most bytes that all replicas of a process write at a time. It is limited because a slow disk
/// must complete something every two seconds, or it counts as hung ([`crate::hung_disk`]).
const WRITING_BYTES_MAX: usize = 16 << 20;
/// The initial size of a replica's batches of bypass writes. The size doubles until a batch takes
/// `SLOW_BATCH`, up to `BATCH_BYTES_MAX`.
const BATCH_BYTES_MIN: usize = 1 << 20;
const SLOW_BATCH: Duration = Duration::from_millis(250);
const BATCH_BYTES_MAX: usize = WRITING_BYTES_MAX / 2;
const _: () = assert!(crate::limits::RAFT_COMMAND_BYTES_MAX <= BATCH_BYTES_MAX);

/// Limits the bytes that all replicas of a process write outside the log at the same time.
#[derive(Clone)]
pub(crate) struct BypassBudget {
    bytes: Arc<Semaphore>,
    disk: Arc<DiskHealth>,
}

impl BypassBudget {
    pub(crate) fn new(disk: Arc<DiskHealth>) -> Self {
        Self { bytes: Arc::new(Semaphore::new(WRITING_BYTES_MAX)), disk }
    }
}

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
    /// While this is active, large commands stay in the log, because a follower that is catching up
    /// will need them later.
    pub(crate) catch_up: Arc<CatchUp>,
    queue: Arc<Mutex<BypassQueue>>,
    budget: BypassBudget,
}

impl std::fmt::Debug for BypassWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BypassWriter").finish_non_exhaustive()
    }
}

impl BypassWriter {
    pub(crate) fn new(bypass: Arc<dyn WalBypass>, budget: BypassBudget) -> Self {
        Self { bypass, catch_up: Arc::default(), queue: Arc::default(), budget }
    }

    /// Writes the data of held entries, and then releases their records.
    pub(crate) fn submit(&self, wal: &Wal, group: u64, held: Vec<HeldEntry>) {
        let mut queue = self.queue.lock();
        queue.held.extend(held);
        if !std::mem::replace(&mut queue.is_served, true) {
            tokio::spawn(self.clone().serve(wal.clone(), group));
        }
    }

    fn next(&self, bytes_max: usize) -> Option<Vec<HeldEntry>> {
        let mut queue = self.queue.lock();
        assert!(queue.is_served, "one task at a time drains the queue");
        queue.is_served = !queue.held.is_empty();
        let mut bytes = 0;
        let fitting = queue.held.iter().take_while(|held| {
            bytes += held.command.len();
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        queue.is_served.then(|| queue.held.drain(..count).collect())
    }

    async fn serve(self, wal: Wal, group: u64) {
        let mut bytes_max = BATCH_BYTES_MIN;
        while let Some(held) = self.next(bytes_max) {
            let bytes: usize = held.iter().map(|held| held.command.len()).sum();
            let bytes = u32::try_from(bytes).expect("a batch is small");
            let _writing = self.budget.bytes.acquire_many(bytes).await;
            let (stamps, commands): (Vec<u64>, Vec<_>) =
                held.into_iter().map(|h| (h.stamp, (h.pos, h.command))).unzip();
            self.bypass.leads(self.catch_up.is_leader());
            let began = clock::now();
            let mut references = self.bypass.write_data(commands).await;
            bytes_max = if began.elapsed() < SLOW_BATCH {
                (bytes_max * 2).min(BATCH_BYTES_MAX)
            } else {
                self.budget.disk.note_slow_io();
                (bytes_max / 2).max(BATCH_BYTES_MIN)
            };
            references.resize(stamps.len(), None);
            wal.release_held(group, stamps.into_iter().zip(references).collect());
        }
    }
}
