//! Content of backups in memory, one cache for all volumes that a [`crate::Cluster`] has open on
//! them.
//!
//! Used by `lazy.rs`. A block is known by its repository and its digest there, so that volumes on
//! one backup share it, and volumes on two backups of one image what these have in common.
//! Invariants: only content that its source has proved comes in; the length is a part of the name,
//! so that whoever is told a false one finds nothing and has the source refuse it; what was used
//! last stays longest, within `LAZY_CACHE_BYTES` for each open volume, of which
//! `LAZY_CACHE_VOLUMES_MAX` count; one at a time fetches a block, and if it gives up the next who
//! waits goes on; when the last volume is gone, or needs its backup no more, nothing is kept.

use bytes::Bytes;
use ogee_common::limits::{LAZY_CACHE_BYTES, LAZY_CACHE_VOLUMES_MAX};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// What a block is known by.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct BlockKey {
    /// The repository's name.
    pub(crate) repository: Arc<str>,
    /// The content's digest, as the repository makes it.
    pub(crate) digest: [u8; 32],
    /// Bytes.
    pub(crate) len: usize,
}

#[derive(Debug, Default)]
struct Kept {
    /// With the moment of the last use.
    blocks: HashMap<BlockKey, (Bytes, u64)>,
    by_use: BTreeMap<u64, BlockKey>,
    /// Counts uses.
    now: u64,
    bytes: usize,
    /// Open volumes that stand on a backup.
    volumes: usize,
}

impl Kept {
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

/// The right to fetch a block, once it is locked.
pub(crate) type Turn = Arc<tokio::sync::Mutex<()>>;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct BlockCache {
    kept: Mutex<Kept>,
    fetching: Mutex<HashMap<BlockKey, Weak<tokio::sync::Mutex<()>>>>,
}

fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl BlockCache {
    /// One more volume uses it.
    pub(crate) fn join(&self) {
        lock(&self.kept).volumes += 1;
    }

    /// A volume that joined uses it no more.
    pub(crate) fn leave(&self) {
        let mut kept = lock(&self.kept);
        kept.volumes -= 1;
        if kept.volumes == 0 {
            *kept = Kept::default();
        }
    }

    /// A block's content, if it is there.
    pub(crate) fn get(&self, key: &BlockKey) -> Option<Bytes> {
        lock(&self.kept).get(key)
    }

    /// Keeps a block's content, which the source has proved.
    pub(crate) fn insert(&self, key: BlockKey, content: Bytes) {
        let mut kept = lock(&self.kept);
        // None is left when the last one needed the backup no more while this was fetched.
        if kept.volumes > 0 {
            let max = LAZY_CACHE_BYTES * kept.volumes.min(LAZY_CACHE_VOLUMES_MAX);
            kept.insert(key, content, max);
        }
    }

    /// Who fetches a block locks this first, and looks again then.
    pub(crate) fn turn(&self, key: &BlockKey) -> Turn {
        let mut fetching = lock(&self.fetching);
        if let Some(turn) = fetching.get(key).and_then(Weak::upgrade) {
            return turn;
        }
        fetching.retain(|_, turn| turn.strong_count() > 0);
        let turn = Turn::default();
        fetching.insert(key.clone(), Arc::downgrade(&turn));
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u8) -> BlockKey {
        BlockKey { repository: "main".into(), digest: [n; 32], len: 100 }
    }

    fn digests(kept: &Kept) -> Vec<u8> {
        let mut all: Vec<u8> = kept.blocks.keys().map(|key| key.digest[0]).collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn it_is_bounded_and_keeps_what_was_used_last() {
        let mut kept = Kept::default();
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
