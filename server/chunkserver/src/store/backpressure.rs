//! Backpressure: makes a copyset wait when free blocks, write buffer space or disk space run out.
//!
//! A committed entry cannot be refused. So the leader does not propose new data while
//! [`CopysetStore::space_state`] is `Full`, and a follower does not append it ([`super::room`]). If
//! an entry still finds no room, its copyset stalls, keeps serving reads, and resumes by itself.
//!
//! Invariant: no task waits here while it holds the write lock, because checkpoints need that lock
//! to free blocks.

use super::block_pool::BlockRequest;
use super::copyset_store::CopysetStore;
use super::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Applying entries pauses when the write buffer holds this many times `writeback_bytes`.
const WRITEBACK_LAG_MAX: usize = 16;

/// Counts a task as stalled until the guard is dropped.
struct StallGuard<'a>(&'a AtomicUsize);

impl<'a> StallGuard<'a> {
    fn new(stalled: &'a AtomicUsize) -> Self {
        stalled.fetch_add(1, Ordering::Relaxed);
        Self(stalled)
    }
}

impl Drop for StallGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl CopysetStore {
    /// Whether an entry or a checkpoint waits for a full disk.
    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed) > 0
    }

    /// Fails all current and future waits for disk space, so that the replica can close.
    pub fn stop_waiting(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    /// Repeats `attempt`, with pauses, for as long as it finds the disk full.
    pub(crate) async fn retry_when_full<F: Future<Output = Result<()>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<()> {
        let mut stall = None;
        loop {
            match attempt().await {
                Err(full) if full.kind() == ChunkStoreErrorKind::NoSpace => {
                    if self.is_closing.load(Ordering::Relaxed) {
                        return Err(ChunkStoreError::Stopped);
                    }
                    stall.get_or_insert_with(|| StallGuard::new(&self.stalled));
                    self.process.pause_for_space(&full).await;
                }
                other => return other,
            }
        }
    }

    /// Waits until the pool has enough blocks for `request`. It does not reserve them, so another
    /// copyset may take them first.
    pub(crate) async fn wait_for_blocks(&self, request: BlockRequest) -> Result<()> {
        self.retry_when_full(|| self.make_room(request)).await
    }

    /// Tries to make enough blocks available for `request`, by growing the pool and by running
    /// checkpoints that free blocks. It tries each way once, the cheapest first.
    pub(crate) async fn make_room(&self, request: BlockRequest) -> Result<()> {
        let process = &self.process;
        process.on_pool(|pool| pool.top_up().and(pool.write_back())).await?;
        let mut holders = process.open_copysets();
        holders.retain(|store| store.fault().is_none() && store.state().frees_blocks());
        holders.sort_by_cached_key(|store| Reverse(store.state().released_blocks()));
        for store in holders {
            if process.pool.can_grant(request) {
                return Ok(());
            }
            // A failed checkpoint has already stopped its replica, so try the next copyset.
            let _ = store.checkpoint().await;
        }
        process.on_pool(move |pool| pool.grow_for(request)).await?;
        for store in process.open_copysets().iter().take_while(|_| !process.pool.can_grant(request))
        {
            store.free_withheld_blocks();
        }
        process.pool.can_grant(request).then_some(()).ok_or(ChunkStoreError::NoBlocks(request))
    }

    /// Starts a write-back when it is due, and waits for it if the disk has fallen far behind.
    pub(crate) async fn limit_buffer(&self) -> Result<()> {
        let process = &self.process;
        let waiting = process.pool.buffer().waiting_bytes();
        if waiting < process.tuning.writeback_bytes {
            return Ok(());
        }
        if waiting / WRITEBACK_LAG_MAX >= process.tuning.writeback_bytes {
            return self.retry_when_full(|| process.on_pool(|pool| pool.write_back())).await;
        }
        if !process.is_writing_back.swap(true, Ordering::Relaxed) {
            let process = Arc::clone(process);
            tokio::spawn(async move {
                // `on_pool` records a disk failure. If the disk is only full, the pages stay
                // buffered.
                let _ = process.on_pool(|pool| pool.write_back().and(pool.top_up())).await;
                process.note_written();
                process.is_writing_back.store(false, Ordering::Relaxed);
            });
        }
        Ok(())
    }
}
