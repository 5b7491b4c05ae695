//! Which chunkservers share a drive (ADR 0061). They fail together, so they are drained together
//! and status reports their drive once.

use ogee_common::id::ChunkserverId;
use std::collections::BTreeMap;

/// The chunkservers of each drive. By default, every chunkserver has a drive of its own.
#[derive(Debug, Clone, Default)]
pub struct SharedDrives(BTreeMap<ChunkserverId, Vec<ChunkserverId>>);

impl SharedDrives {
    /// Groups the chunkservers that have the same key. Those without a key share no drive.
    pub fn new<K: Ord>(keys: impl IntoIterator<Item = (ChunkserverId, Option<K>)>) -> Self {
        let mut drives: BTreeMap<K, Vec<ChunkserverId>> = BTreeMap::new();
        for (id, key) in keys {
            if let Some(key) = key {
                drives.entry(key).or_default().push(id);
            }
        }
        Self(drives.values().flat_map(|ids| ids.iter().map(|id| (*id, ids.clone()))).collect())
    }

    /// All chunkservers on the drive of `id`, including itself, in the order given to [`Self::new`].
    pub fn of(&self, id: ChunkserverId) -> Vec<ChunkserverId> {
        self.0.get(&id).cloned().unwrap_or_else(|| vec![id])
    }
}
