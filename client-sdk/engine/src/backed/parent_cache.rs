//! [`ParentCache`] holds the page maps and block digests that a process's hydrators have read from
//! the parents of lazy clones. With it, restoring many clones of one template reads the template
//! once, and after that only the clones' differences.
//!
//! Invariant: the content behind a key never changes. A parent is a complete snapshot, which only a
//! salvage can change, so the key includes the salvage count.

use crate::block_device::SnapshotPosition;
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_proto::data::ChunkPages;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The cache is cleared when it holds this many chunks, which cover 512 GiB of parents.
const CHUNKS_MAX: usize = 32_768;

/// Identifies a parent's content, plus the repository and block size that its digests depend on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ParentKey {
    layer: LayerId,
    seq: VolumeSeq,
    salvages: u64,
    repository: Arc<str>,
    block_bytes: u32,
}

impl ParentKey {
    pub(super) fn new(parent: SnapshotPosition, salvages: u64, of: &crate::BackupParent) -> Self {
        let SnapshotPosition { layer, seq } = parent;
        let repository = of.repository.as_str().into();
        Self { layer, seq, salvages, repository, block_bytes: of.block_bytes }
    }
}

/// What is known of one chunk of a parent.
#[derive(Debug)]
pub(super) struct ParentChunk {
    /// The pages that hold data. All other pages read as zeros.
    pub(super) data: ChunkPages,
    /// Digests of the blocks read so far, by block number.
    pub(super) digests: Mutex<BTreeMap<u64, [u8; 32]>>,
}

/// Remembers the content of parents for the [`crate::BackupLayer`]s of one cluster.
#[derive(Debug, Default)]
pub struct ParentCache(Mutex<BTreeMap<(ParentKey, ChunkIndex), Arc<ParentChunk>>>);

impl ParentCache {
    pub(super) fn get(&self, parent: &ParentKey, chunk: ChunkIndex) -> Option<Arc<ParentChunk>> {
        self.0.lock().get(&(parent.clone(), chunk)).cloned()
    }

    pub(super) fn insert(
        &self,
        parent: &ParentKey,
        chunk: ChunkIndex,
        data: ChunkPages,
    ) -> Arc<ParentChunk> {
        let mut chunks = self.0.lock();
        if chunks.len() >= CHUNKS_MAX {
            chunks.clear();
        }
        let new = || Arc::new(ParentChunk { data, digests: Mutex::default() });
        chunks.entry((parent.clone(), chunk)).or_insert_with(new).clone()
    }
}
