//! Fetching ahead of the guest what it will read next of a backup: the blocks of the boot profile
//! in their order, then neighbours of what was read.
//!
//! One task for each volume that is open for writing and stands on a backup, started by `below.rs`.
//! What it fetches it pastes, so the hydrator has that much less to do, and a small cache is
//! enough. Invariants: at most `LAZY_AHEAD_PARALLEL` blocks are under way, and while a read of the
//! guest waits for the repository no more than `LAZY_AHEAD_YIELDING`; a block that the layer has is
//! not fetched; a read that wants a block which is on its way waits for that one fetch
//! (`block_cache.rs`). Nothing depends on it: whatever fails is left to reads and to the hydrator.
//! It ends with the volume, or when the layer is complete.

use crate::attachment::Attachment;
use crate::attempt::{DataPath, Failure};
use crate::backup_layer::is_present;
use crate::io::Unplaced;
use crate::lazy::{Lazy, Told};
use crate::session::Session;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_common::id::ChunkIndex;
use ogee_common::limits::{
    CHUNK_BYTES, LAZY_AHEAD_PARALLEL, LAZY_AHEAD_YIELDING, LAZY_NEAR_MAX, LAZY_NEAR_SEQUENTIAL,
    LAZY_PASTE_TIMEOUT,
};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::Notify;

/// What a volume's reads say to the task.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    /// Neighbours of what was read; those of the last read first.
    near: Mutex<VecDeque<u64>>,
    /// Reads of the guest that wait for the repository.
    waiting: AtomicUsize,
    woken: Notify,
}

/// A read that waits, until it is dropped.
pub(crate) struct Waiting<'a>(&'a Ahead);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Ahead {
    /// A read of the guest waits for the repository.
    pub(crate) fn wait(&self) -> Waiting<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        Waiting(self)
    }

    /// The guest has read a block that the layer lacks; `follows`: also the one before.
    pub(crate) fn note(&self, block: u64, follows: bool) {
        let neighbours = if follows { LAZY_NEAR_SEQUENTIAL } else { 1 };
        {
            let mut near = self.near.lock().unwrap_or_else(PoisonError::into_inner);
            (1..=neighbours).rev().for_each(|distance| near.push_front(block + distance));
            near.truncate(LAZY_NEAR_MAX);
        }
        self.wake();
    }

    /// There is something to do, or nothing any more.
    pub(crate) fn wake(&self) {
        self.woken.notify_one();
    }

    fn next(&self) -> Option<u64> {
        self.near.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }

    /// How many blocks may be under way now.
    fn most(&self) -> usize {
        if self.waiting.load(Ordering::Relaxed) > 0 {
            LAZY_AHEAD_YIELDING
        } else {
            LAZY_AHEAD_PARALLEL
        }
    }
}

/// Fetches and pastes until the layer is complete; whoever closes the volume ends it.
pub(crate) async fn run(at: Weak<Attachment>, lazy: Arc<Lazy>, session: Arc<Session>) {
    let mut profile: VecDeque<u64> = lazy.profile().await.into();
    let mut under_way = FuturesUnordered::new();
    while !lazy.is_complete() {
        let has_room = under_way.len() < lazy.ahead.most();
        let next = if has_room { profile.pop_front().or_else(|| lazy.ahead.next()) } else { None };
        if let Some(block) = next {
            under_way.push(one(&at, &lazy, &session, block));
            continue;
        }
        tokio::select! {
            Some(()) = under_way.next() => {}
            () = lazy.ahead.woken.notified() => {}
        }
    }
}

/// Bounded in time, so that neither a repository nor a copyset that does not answer keeps a volume
/// alive that nobody uses any more.
async fn one(at: &Weak<Attachment>, lazy: &Lazy, session: &Session, block: u64) {
    let Some(at) = at.upgrade() else { return };
    if block >= lazy.parent.blocks() || !lazy.claim(block) {
        return;
    }
    let filled = tokio::time::timeout(
        LAZY_PASTE_TIMEOUT,
        Box::pin(fill(DataPath { at: &at, session }, lazy, block)),
    );
    if !matches!(filled.await, Ok(Ok(()))) {
        lazy.disclaim(block);
        tracing::debug!(target: "datapath", block, "a block was not fetched ahead");
    }
}

async fn fill(path: DataPath<'_>, lazy: &Lazy, block: u64) -> Result<(), Failure> {
    let chunk = ChunkIndex(
        u32::try_from(lazy.parent.block_start(block) / u64::from(CHUNK_BYTES))
            .expect("volumes are bounded"),
    );
    let Some(copyset) = path.copyset(chunk, Unplaced::Fine).await? else { return Ok(()) };
    let map = path.ask_page_map(copyset, chunk, None).await?;
    if is_present(&lazy.parent, &map.data.union(&map.zero), block) {
        return Ok(());
    }
    match lazy.fetch(path.at, block).await? {
        Told::Held(Some(content)) => path.paste(lazy, copyset, (block, &content), |_| true).await,
        Told::Held(None) | Told::Complete => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_neighbours_of_the_last_read_come_first() {
        let ahead = Ahead::default();
        ahead.note(10, false);
        ahead.note(20, true);
        let all: Vec<u64> = std::iter::from_fn(|| ahead.next()).collect();
        assert_eq!(all, [21, 22, 23, 24, 11]);
        (0..100).for_each(|block| ahead.note(block, true));
        assert_eq!(std::iter::from_fn(|| ahead.next()).count(), LAZY_NEAR_MAX);
    }

    #[test]
    fn it_yields_while_a_read_waits() {
        let ahead = Ahead::default();
        let (first, second) = (ahead.wait(), ahead.wait());
        drop(first);
        assert_eq!(ahead.most(), LAZY_AHEAD_YIELDING);
        drop(second);
        assert_eq!(ahead.most(), LAZY_AHEAD_PARALLEL);
    }
}
