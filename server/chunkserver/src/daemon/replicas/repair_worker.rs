//! Repairs bad pages in the background, because it may be long before a read touches them,
//! especially on a follower.
//!
//! Invariants: only [`crate::copyset::repair`] rewrites pages, and only on a replica that has
//! caught up. If the peers lag or do not reply, the row stays in the copyset's bounded queue.

use super::copysets::Copysets;
use crate::limits::LONG_STEP;
use std::sync::Arc;
use std::time::Duration;

/// Pause after a round in which no row was repaired.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// Pause for each repaired row. It limits repairs to 100 MiB/s.
const ROW_PAUSE: Duration = Duration::from_millis(10);

/// Runs until dropped.
pub(crate) async fn run(copysets: Arc<Copysets>) {
    loop {
        let mut is_idle = true;
        for hosted in copysets.all() {
            if hosted.store.rows_awaiting_repair() == 0
                || hosted.has_failed()
                || !hosted.group.has_caught_up().await
            {
                continue;
            }
            let step = copysets.step("repair", hosted.copyset).may_take(LONG_STEP);
            match step.end(hosted.store.repair_queued(&hosted.group.others()).await) {
                Ok(rows) => {
                    is_idle &= rows == 0 && !hosted.store.state().has_untried_repairs();
                    tokio::time::sleep(ROW_PAUSE * rows.max(1)).await;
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
