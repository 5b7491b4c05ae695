//! [`RunningReads`] detects when a block is freed while a read without the write lock is using it.
//!
//! Invariant: a read is listed from the lookup of its blocks until it ends, or until a checkpoint
//! is about to free one of them. So if a read is still listed when its IO completes, none of its
//! blocks was reused for other data.

use super::extent::{BlockSet, Extent};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
struct ReadList {
    last_id: u64,
    blocks: BTreeMap<u64, SmallVec<[Extent; 2]>>,
}

#[derive(Debug, Default)]
pub(super) struct RunningReads(Mutex<ReadList>);

/// Keeps a read listed until the guard is dropped.
pub(super) struct RunningRead<'a> {
    reads: &'a RunningReads,
    id: u64,
}

impl RunningReads {
    /// Lists a read. Call it under the same lock as the lookup.
    pub(super) fn begin(&self, blocks: impl Iterator<Item = Extent>) -> RunningRead<'_> {
        let list = &mut *self.0.lock();
        list.last_id += 1;
        list.blocks.insert(list.last_id, blocks.collect());
        RunningRead { reads: self, id: list.last_id }
    }

    /// Invalidates all running reads that use one of these blocks. Call it before freeing them.
    pub(super) fn void(&self, freed: &BlockSet) {
        let is_freed = |extent: &Extent| extent.clone().any(|block| freed.contains(block));
        self.0.lock().blocks.retain(|_, extents| !extents.iter().any(is_freed));
    }
}

impl RunningRead<'_> {
    /// Whether none of its blocks has been freed.
    pub(super) fn is_valid(&self) -> bool {
        self.reads.0.lock().blocks.contains_key(&self.id)
    }
}

impl Drop for RunningRead<'_> {
    fn drop(&mut self) {
        self.reads.0.lock().blocks.remove(&self.id);
    }
}
