//! Repairs damaged and unverified pages in the background. No read may touch such a page for a long
//! time, especially on a follower.
//!
//! It also tells a store when its replay is over (module docs of `store`). On a follower no read
//! does that.
//!
//! Invariants: only [`crate::copyset::repair`] rewrites pages, and only on a replica that has
//! caught up. If the peers lag or do not reply, the row stays in the copyset's bounded queue.

use super::copysets::Copysets;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Poll interval for the end of a replay. A read on the leader may be waiting for it.
const REPLAY_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after a round in which no row was repaired.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// Pause for each repaired row. It limits repairs to 100 MiB/s.
const ROW_PAUSE: Duration = Duration::from_millis(10);

/// Runs until dropped.
pub(super) async fn run(copysets: Arc<Copysets>) {
    tokio::join!(end_replays(&copysets), repair(&copysets));
}

async fn end_replays(copysets: &Copysets) {
    loop {
        let mut replaying = copysets.all();
        replaying.retain(|hosted| hosted.store.may_be_ahead() && !hosted.has_failed());
        let pause = if replaying.is_empty() { IDLE_PAUSE } else { REPLAY_INTERVAL };
        join_all(replaying.into_iter().map(|hosted| async move {
            if hosted.group.has_caught_up().await {
                hosted.store.caught_up();
            }
        }))
        .await;
        tokio::time::sleep(pause).await;
    }
}

async fn repair(copysets: &Copysets) {
    loop {
        let mut is_idle = true;
        for hosted in copysets.all() {
            if hosted.store.rows_awaiting_repair() == 0
                || hosted.has_failed()
                || !hosted.group.has_caught_up().await
            {
                continue;
            }
            match hosted.store.repair_queued(&hosted.group.others()).await {
                Ok(rows) => {
                    is_idle &= rows == 0;
                    tokio::time::sleep(ROW_PAUSE * rows).await;
                }
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::error!(copyset = %hosted.copyset, error, "repair damaged pages");
                }
            }
        }
        if is_idle {
            tokio::time::sleep(IDLE_PAUSE).await;
        }
    }
}
