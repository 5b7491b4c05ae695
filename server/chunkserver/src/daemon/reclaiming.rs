//! Gives back the space of what nobody can read any more (`crate::store::reclaim`), in every
//! copyset that is led here.
//!
//! Invariants: only while the MDS says that all chunkservers know the entries; one copyset at a
//! time, at the pace of everything that copies, so guests come first; never while a merge is under
//! way in this process, which could move pages into what is being looked at. A chunk whose turn
//! ends early is looked at again.

use super::copying::Copying;
use super::copysets::{Copysets, Hosted};
use crate::store::ChunkKey;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two looks at all copysets. A guest that writes all the time makes new work all the
/// time, so this bounds what it costs.
const LOOK: Duration = Duration::from_secs(20);
/// An entry that is not applied by then is left alone; it does no harm later.
const PATIENCE: Duration = Duration::from_secs(10);
/// What a chunk counts for the pace: its metadata rows, read and written.
const CHUNK_COST_BYTES: usize = 64 << 10;

/// Runs until dropped.
pub(super) async fn run(copysets: Arc<Copysets>, copying: Arc<Copying>) {
    loop {
        tokio::time::sleep(LOOK).await;
        for hosted in copysets.all() {
            if copying.may_reclaim() && hosted.group.is_leader() {
                sweep(&hosted, &copying).await;
            }
        }
    }
}

/// Frees what it can, as long as the copyset is in order.
async fn sweep(hosted: &Hosted, copying: &Copying) {
    let mut goes_on = true;
    for at in hosted.store.take_unswept() {
        goes_on = goes_on && free(hosted, copying, at).await;
        if !goes_on {
            hosted.store.sweep_again(at);
        }
    }
}

/// Frees what it can of a chunk; false if the copyset is not in order now.
async fn free(hosted: &Hosted, copying: &Copying, at: ChunkKey) -> bool {
    let _turn = copying.merges.lock().await;
    // Whoever leads surely has applied what leaders before it merged.
    if hosted.group.read_barrier().await.is_err() {
        return false;
    }
    let portion = copying.pace.work(&hosted.store.process().guests);
    let entries = match hosted.store.hidden(at).await {
        Ok(entries) => entries,
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::error!(copyset = %hosted.copyset, error, "look for what nobody can read");
            return false;
        }
    };
    let is_busy = !entries.is_empty();
    for entry in entries {
        // Without a majority it would keep the merges of all other copysets waiting.
        if !matches!(
            tokio::time::timeout(PATIENCE, super::copying::proposed(hosted, entry)).await,
            Ok(true)
        ) {
            return false;
        }
    }
    drop(portion);
    if is_busy {
        copying.pace.pass(CHUNK_COST_BYTES).await;
    }
    true
}
