//! An LRU cache of backup blocks, shared by all volumes of a [`crate::Cluster`].
//!
//! Blocks are keyed by repository and digest, so volumes share equal blocks, even across backups.
//! Invariants:
//! - Only content that its source has verified is inserted.
//! - The length is part of the key, so a wrong length misses and the source rejects it.
//! - The capacity is `LAZY_CACHE_BYTES` per open volume, up to `LAZY_CACHE_VOLUMES_MAX` volumes.
//! - Only one task fetches a given block. If it gives up, the next waiter takes over.
//! - The cache is emptied when the last volume closes or no longer needs its backup.

use crate::backup_source::Urgency;
use bytes::Bytes;
use ogee_common::limits::BACKUP_BLOCK_BYTES_MAX;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

/// Backup cache size per open, lazily restored volume: enough for data that a boot rereads within
/// seconds.
const LAZY_CACHE_BYTES: usize = 64 << 20;
/// The cache grows with each volume that uses it, up to this many volumes. Further volumes share
/// the same space.
const LAZY_CACHE_VOLUMES_MAX: usize = 8;
const _: () = assert!(LAZY_CACHE_BYTES >= 16 * BACKUP_BLOCK_BYTES_MAX as usize);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct BlockKey {
    pub(crate) repository: Arc<str>,
    /// The content's digest, as the repository computes it.
    pub(crate) digest: [u8; 32],
    /// The block's length in bytes.
    pub(crate) len: usize,
}

#[derive(Debug, Default)]
struct BlockLru {
    /// Each block with the value of `now` at its last use.
    blocks: HashMap<BlockKey, (Bytes, u64)>,
    by_use: BTreeMap<u64, BlockKey>,
    /// Logical clock: ticks on every use.
    now: u64,
    bytes: usize,
    /// Open volumes that still need a backup.
    volumes: usize,
}

impl BlockLru {
    fn get(&mut self, key: &BlockKey) -> Option<Bytes> {
        let (content, used) = self.blocks.get_mut(key)?;
        self.now += 1;
        if let Some(key) = self.by_use.remove(used) {
            self.by_use.insert(self.now, key);
        }
        *used = self.now;
        Some(content.clone())
    }

    fn insert(&mut self, key: BlockKey, content: Bytes, max: usize) {
        if self.get(&key).is_some() {
            return;
        }
        self.now += 1;
        self.bytes += content.len();
        self.by_use.insert(self.now, key.clone());
        self.blocks.insert(key, (content, self.now));
        while self.bytes > max && self.blocks.len() > 1 {
            let oldest = self.by_use.pop_first().and_then(|(_, key)| self.blocks.remove(&key));
            self.bytes -= oldest.map_or(0, |(content, _)| content.len());
        }
    }
}

/// State shared by all tasks that need a block while it is being fetched.
#[derive(Debug, Default)]
pub(crate) struct FetchLock {
    /// Locked by the task that fetches.
    pub(crate) turn: tokio::sync::Mutex<()>,
    pub(crate) urgency: Urgency,
}

#[derive(Debug, Default)]
pub(crate) struct BlockCache {
    kept: Mutex<BlockLru>,
    fetching: Mutex<HashMap<BlockKey, Weak<FetchLock>>>,
}

impl BlockCache {
    /// Registers a volume as a user of the cache.
    pub(crate) fn join(&self) {
        self.kept.lock().volumes += 1;
    }

    /// Undoes `join`.
    pub(crate) fn leave(&self) {
        let mut kept = self.kept.lock();
        kept.volumes -= 1;
        if kept.volumes == 0 {
            *kept = BlockLru::default();
        }
    }

    pub(crate) fn get(&self, key: &BlockKey) -> Option<Bytes> {
        self.kept.lock().get(key)
    }

    /// Inserts content that the source has verified.
    pub(crate) fn insert(&self, key: BlockKey, content: Bytes) {
        let mut kept = self.kept.lock();
        // Cache nothing if the last volume has stopped using the cache during the fetch, because
        // nobody would free the block.
        if kept.volumes > 0 {
            let max = LAZY_CACHE_BYTES * kept.volumes.min(LAZY_CACHE_VOLUMES_MAX);
            kept.insert(key, content, max);
        }
    }

    /// The lock to take before fetching a block. Check the cache again after taking it.
    pub(crate) fn fetch_lock(&self, key: &BlockKey) -> Arc<FetchLock> {
        let mut fetching = self.fetching.lock();
        if let Some(fetch_lock) = fetching.get(key).and_then(Weak::upgrade) {
            return fetch_lock;
        }
        fetching.retain(|_, fetch_lock| fetch_lock.strong_count() > 0);
        let fetch_lock = Arc::<FetchLock>::default();
        fetching.insert(key.clone(), Arc::downgrade(&fetch_lock));
        fetch_lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u8) -> BlockKey {
        BlockKey { repository: "main".into(), digest: [n; 32], len: 100 }
    }

    fn digests(kept: &BlockLru) -> Vec<u8> {
        let mut all: Vec<u8> = kept.blocks.keys().map(|key| key.digest[0]).collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn it_is_bounded_and_keeps_what_was_used_last() {
        let mut kept = BlockLru::default();
        for n in 0..4 {
            kept.insert(key(n), Bytes::from(vec![n; 100]), 450);
        }
        assert_eq!(kept.get(&key(0)).expect("it is there"), [0; 100].as_slice());
        for n in [4, 4, 5] {
            kept.insert(key(n), Bytes::from(vec![n; 100]), 450);
        }
        assert_eq!((digests(&kept), kept.bytes), (vec![0, 3, 4, 5], 400));
        kept.insert(key(9), Bytes::from(vec![9; 1000]), 450);
        assert_eq!(
            (digests(&kept), kept.bytes),
            (vec![9], 1000),
            "the last one stays, however large"
        );
    }

    #[test]
    fn the_last_volume_leaves_nothing_behind() {
        let cache = BlockCache::default();
        cache.join();
        cache.join();
        cache.insert(key(1), Bytes::from(vec![1; 100]));
        assert_eq!(
            cache.get(&BlockKey { len: 99, ..key(1) }),
            None,
            "another length is another block"
        );
        assert_eq!(cache.get(&BlockKey { repository: "other".into(), ..key(1) }), None);
        cache.leave();
        assert!(cache.get(&key(1)).is_some());
        cache.leave();
        assert!(cache.get(&key(1)).is_none());
    }
}
