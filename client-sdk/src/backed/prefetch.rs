//! Prefetches the backup blocks that the guest is likely to read next: first the boot profile, in
//! order, then the neighbours of recent reads. A second task copies up the blocks that reads
//! fetched.
//!
//! `attach.rs` starts one task per writable, lazily restored volume. The task copies up each block
//! it fetches, which saves the hydrator work and lets the cache stay small. It is best effort:
//! reads and the hydrator cover any failure. It ends with the volume, or when the layer is
//! complete.
//!
//! Invariants: at most `LAZY_AHEAD_PARALLEL` blocks are in flight, or `LAZY_AHEAD_YIELDING` while a
//! guest read waits for the repository. Blocks already in the layer are not fetched. A read of a
//! block that is in flight shares that fetch (`block_cache.rs`).

use crate::attachment::Attachment;
use crate::backed::device::BackedDevice;
use crate::backed::fetch::{BackupAnswer, LazyBackup};
use crate::backed::layer::is_present;
use crate::path::attempt::{DataPath, Result};
use crate::path::io::{ChunkDevice, Unplaced, chunk_at};
use crate::path::session::ClientSession;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use ogee_common::limits::{
    LAZY_AHEAD_PARALLEL, LAZY_AHEAD_YIELDING, LAZY_COPY_UP_TIMEOUT, LAZY_COPY_UPS_PARALLEL,
    LAZY_NEAR_MAX, LAZY_NEAR_SEQUENTIAL,
};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::{Notify, mpsc};

/// Hints from a volume's reads to its prefetch task.
#[derive(Debug, Default)]
pub(crate) struct PrefetchHints {
    /// Neighbours of recently read blocks, most recent first.
    near: Mutex<VecDeque<u64>>,
    /// Reads of the guest that wait for the repository.
    waiting: AtomicUsize,
    woken: Notify,
}

/// Counts a guest read as waiting until this guard is dropped.
pub(crate) struct WaitingRead<'a>(&'a PrefetchHints);

impl Drop for WaitingRead<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl PrefetchHints {
    pub(crate) fn wait(&self) -> WaitingRead<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingRead(self)
    }

    /// Records a guest read of a missing block. `follows` means that the read looks sequential.
    pub(crate) fn note(&self, block: u64, follows: bool) {
        let neighbours = if follows { LAZY_NEAR_SEQUENTIAL } else { 1 };
        {
            let mut near = self.near.lock();
            (1..=neighbours).rev().for_each(|distance| near.push_front(block + distance));
            near.truncate(LAZY_NEAR_MAX);
        }
        self.wake();
    }

    /// Wakes the task because there is new work or the layer is complete.
    pub(crate) fn wake(&self) {
        self.woken.notify_one();
    }

    fn next(&self) -> Option<u64> {
        self.near.lock().pop_front()
    }

    /// The current limit on blocks in flight.
    fn most(&self) -> usize {
        if self.waiting.load(Ordering::Relaxed) > 0 {
            LAZY_AHEAD_YIELDING
        } else {
            LAZY_AHEAD_PARALLEL
        }
    }
}

/// Fetches and copies up until the layer is complete. Closing the volume aborts the task.
pub(crate) async fn run(at: Weak<Attachment>, lazy: Arc<LazyBackup>, session: Arc<ClientSession>) {
    let mut profile: VecDeque<u64> = lazy.profile().await.into();
    let mut in_flight = FuturesUnordered::new();
    while !lazy.is_complete() {
        let has_room = in_flight.len() < lazy.ahead.most();
        let next = if has_room { profile.pop_front().or_else(|| lazy.ahead.next()) } else { None };
        if let Some(block) = next {
            in_flight.push(one(&at, &lazy, &session, block));
            continue;
        }
        tokio::select! {
            Some(()) = in_flight.next() => {}
            () = lazy.ahead.woken.notified() => {}
        }
    }
}

/// Prefetches one block. The timeout stops an unresponsive repository or copyset from keeping an
/// unused volume alive.
async fn one(at: &Weak<Attachment>, lazy: &LazyBackup, session: &Arc<ClientSession>, block: u64) {
    let Some(at) = at.upgrade() else { return };
    if block >= lazy.parent.blocks() || !lazy.reserve(block) {
        return;
    }
    let filled = Box::pin(fill(DataPath::new(&at, session), lazy, block));
    if !matches!(tokio::time::timeout(LAZY_COPY_UP_TIMEOUT, filled).await, Ok(Ok(()))) {
        lazy.unreserve(block);
        tracing::debug!(target: "datapath", block, "cannot prefetch a block");
    }
}

async fn fill(path: DataPath<'_>, lazy: &LazyBackup, block: u64) -> Result<()> {
    let chunk = chunk_at(lazy.parent.block_start(block));
    let Some(copyset) = path.copyset(chunk, Unplaced::Fine).await? else { return Ok(()) };
    let map = path.page_map(copyset, chunk, None).await?;
    if is_present(&lazy.parent, &map.data.union(&map.zero), block) {
        return Ok(());
    }
    let BackupAnswer::Held(Some(content)) = lazy.fetch(path.at, block).await? else {
        return Ok(());
    };
    BackedDevice { plain: path, backup: lazy }.copy_up(copyset, (block, &content), |_| true).await
}

/// Copies up the blocks that reads have offered, while the volume is open.
pub(crate) async fn copy_up_offers(
    at: Weak<Attachment>,
    backup: Weak<LazyBackup>,
    session: Arc<ClientSession>,
    mut offers: mpsc::Receiver<u64>,
) {
    let at = &at;
    let backup = &backup;
    let session = &session;
    let copy_up_one = |block| async move {
        let (Some(at), Some(backup)) = (at.upgrade(), backup.upgrade()) else { return };
        let Some(Some(content)) = backup.cached(block) else { return };
        let device = BackedDevice { plain: DataPath::new(&at, session), backup: &backup };
        let copy_up = async {
            let chunk = chunk_at(backup.parent.block_start(block));
            match device.plain.copyset(chunk, Unplaced::Fine).await? {
                Some(copyset) => device.copy_up(copyset, (block, &content), |_| true).await,
                None => Ok(()),
            }
        };
        // The timeout stops a copyset without quorum from keeping an unused volume alive.
        if !matches!(tokio::time::timeout(LAZY_COPY_UP_TIMEOUT, copy_up).await, Ok(Ok(()))) {
            tracing::debug!(target: "datapath", block, "an offered block was not copied up");
        }
    };
    let offers = stream::poll_fn(move |cx| offers.poll_recv(cx));
    offers.for_each_concurrent(LAZY_COPY_UPS_PARALLEL, copy_up_one).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_neighbours_of_the_last_read_come_first() {
        let ahead = PrefetchHints::default();
        ahead.note(10, false);
        ahead.note(20, true);
        let all: Vec<u64> = std::iter::from_fn(|| ahead.next()).collect();
        assert_eq!(all, [21, 22, 23, 24, 11]);
        (0..100).for_each(|block| ahead.note(block, true));
        assert_eq!(std::iter::from_fn(|| ahead.next()).count(), LAZY_NEAR_MAX);
    }

    #[test]
    fn it_yields_while_a_read_waits() {
        let ahead = PrefetchHints::default();
        let first = ahead.wait();
        let second = ahead.wait();
        drop(first);
        assert_eq!(ahead.most(), LAZY_AHEAD_YIELDING);
        drop(second);
        assert_eq!(ahead.most(), LAZY_AHEAD_PARALLEL);
    }
}
