//! Frees hidden pages (`crate::store::compaction`) in every copyset that is led here.
//!
//! Invariants: this sweeps one copyset at a time and shares the copying rate limit, so guests come
//! first. It never overlaps with a merge in this process, which could move pages into the versions
//! being examined. An interrupted chunk is queued again.

use super::copying::{Copying, has_applied_all, proposed};
use crate::daemon::replicas::copysets::{Copysets, HostedReplica};
use crate::limits::LONG_STEP;
use crate::store::ChunkKey;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::MutexGuard;

/// Interval between sweeps. It limits the background work that a guest can cause by constantly
/// overwriting pages of older versions.
const POLL_INTERVAL: Duration = Duration::from_secs(20);
/// Bytes charged to the throttle per chunk, for reading and writing its rows.
const CHUNK_COST_BYTES: usize = 64 << 10;

/// Runs until dropped.
pub(crate) async fn run(copysets: Arc<Copysets>, copying: Arc<Copying>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for hosted in copysets.all() {
            if hosted.group.is_leader() {
                sweep(&copysets, &hosted, &copying).await;
            }
        }
    }
}

/// Sweeps a copyset's chunks. After the first failure, requeues the rest.
async fn sweep(copysets: &Copysets, hosted: &HostedReplica, copying: &Copying) {
    let mut goes_on = true;
    for at in hosted.store.take_unswept().await {
        if goes_on {
            // Take the lock before telling the job monitor that a step has begun. Otherwise waiting
            // for a long merge would be reported as a stuck job.
            let turn = copying.merges.lock().await;
            let step = copysets.step("reclaim", hosted.copyset).may_take(LONG_STEP);
            goes_on = free(&turn, hosted, copying, at).await;
            if !goes_on && hosted.group.has_quorum() {
                step.fail(&"the copyset does not free its hidden pages");
            }
        }
        if !goes_on {
            hosted.store.sweep_again(at);
            tokio::task::consume_budget().await;
        }
    }
}

/// Frees a chunk's hidden pages. Returns `false` if the caller should retry later.
async fn free(
    _turn: &MutexGuard<'_, ()>,
    hosted: &HostedReplica,
    copying: &Copying,
    at: ChunkKey,
) -> bool {
    // The barrier ensures that the merges of earlier leaders are applied.
    if !has_applied_all(hosted).await {
        return false;
    }
    let batch = copying.throttle.work(&hosted.store.process().guests);
    let entries = match hosted.store.hidden(at).await {
        Ok(entries) => entries,
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::error!(copyset = %hosted.copyset, error, "find pages to reclaim");
            return false;
        }
    };
    let is_busy = !entries.is_empty();
    for entry in entries {
        if !proposed(hosted, entry).await {
            return false;
        }
    }
    drop(batch);
    if is_busy {
        copying.throttle.pass(CHUNK_COST_BYTES).await;
    }
    true
}
