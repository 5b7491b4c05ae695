//! The cleaner moves pages to other blocks, for three reasons: to empty sparsely used slabs, to
//! make data that is read sequentially contiguous on disk (*ordering*), and to compress cold pages.
//! `docs/internals/cleaner.md` explains it.
//!
//! Invariants: a process has one cleaner, which takes one step at a time. The time that a step
//! spends on the event loop does not grow with the disk. Between steps the cleaner holds no
//! reference to a copyset, so it never keeps a replica from closing.

mod compressing;
mod emptying;
mod moves;
mod ordering;
mod sequence;

pub(super) use sequence::SequentialReads;

use super::block_pool::{BlockPool, unless_full};
use super::copyset_store::CopysetStore;
use super::error::Result;
use super::extent::BLOCK_BYTES;
use super::process::ChunkStore;
use compressing::ColdCompressor;
use emptying::SlabEmptier;
use ogee_common::id::CopysetId;
use ogee_disk::{Batch, Durability, MetaStore};
use ordering::OrderQueue;
use std::sync::Arc;

/// While slabs are being emptied, only one step in this many defragments sequentially read data,
/// because that uses up the contiguous space that emptying gains.
const ORDERING_TURN: u64 = 4;

/// The outcome of [`ChunkStore::clean`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CleanerStep {
    /// The next step may follow at once.
    Worked {
        /// The bytes that this step moved: less than 2 MiB, and often 0.
        moved_bytes: u64,
    },
    /// The cleaner has nothing that it can do now. Call it again in about a second.
    Resting,
}

pub(super) struct Cleaner {
    emptier: SlabEmptier,
    queue: OrderQueue,
    compressor: ColdCompressor,
    steps: u64,
}

impl Cleaner {
    /// Loads the work that was pending when the process last stopped. Does blocking IO.
    pub(super) fn load(meta: &dyn MetaStore, pool: &BlockPool) -> Result<Self> {
        let emptier = SlabEmptier::load(meta, pool)?;
        let queue = OrderQueue::load(meta)?;
        Ok(Self { emptier, queue, compressor: ColdCompressor::default(), steps: 0 })
    }
}

impl ChunkStore {
    /// Takes one step of the cleaner. The caller sets the pace. All replicas of the disk should be
    /// open. After an error it continues with the next row.
    pub async fn clean(&self) -> Result<CleanerStep> {
        let Cleaner { emptier, queue, compressor, steps } = &mut *self.cleaner.lock().await;
        *steps += 1;
        let has_new_reads = queue.admit(self).await?;
        let mut moved = None;
        if !emptier.is_running() || steps.is_multiple_of(ORDERING_TURN) {
            moved = queue.step(self).await?;
            emptier.note_ordered(moved.unwrap_or(0));
        }
        if moved.is_none() && (!emptier.is_running() || !steps.is_multiple_of(2)) {
            moved = compressor.step(self).await?;
        }
        emptier.plan(self, moved.is_some()).await?;
        if moved.is_none() {
            moved = emptier.step(self).await?;
        }
        if moved > Some(0) {
            // Flush now, so that the step's duration includes the device's time and a guest's next
            // flush does not have to wait for these writes.
            self.on_pool(|pool| pool.files.flush()).await?;
        }
        Ok(match moved.or(has_new_reads.then_some(0)) {
            Some(pages) => CleanerStep::Worked { moved_bytes: pages * BLOCK_BYTES },
            None => CleanerStep::Resting,
        })
    }

    fn healthy_copyset(&self, id: CopysetId) -> Option<Arc<CopysetStore>> {
        let copyset = self.copysets.lock().get(&id)?.upgrade();
        copyset.filter(|copyset| copyset.fault().is_none())
    }

    fn movable_copyset(&self, id: CopysetId) -> Option<Arc<CopysetStore>> {
        self.healthy_copyset(id).filter(|copyset| copyset.state().may_rewrite())
    }

    /// Writes the cleaner's records, unless the disk is full.
    async fn remember(&self, batch: Batch) -> Result<()> {
        let meta = Arc::clone(&self.meta);
        let write = self.on_pool(move |_| Ok(meta.write(batch, Durability::Synced)?));
        unless_full(write.await).map(drop)
    }
}
