//! Deletes the [`Ballast`], a set of placeholder files, when the file system runs out of space, and
//! recreates it when there is room again.

use crate::store::ChunkStore;
use ogee_common::limits::WAL_SEGMENT_BYTES;
use ogee_common::sim;
use ogee_disk::{Ballast, DiskError, DiskErrorKind};
use ogee_jobs::Jobs;
use ogee_raft::Wal;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(500);
/// How long to wait before recreating the ballast after the file system has refused space that it
/// reports as free, as happens under a quota.
const REFUSAL_PAUSE: Duration = Duration::from_secs(10);

/// Runs until dropped.
pub(crate) async fn run(mut ballast: Ballast, store: Arc<ChunkStore>, wal: Wal, jobs: Jobs) {
    let mut seen_errors = 0;
    let mut stuck_ticks = 0u64;
    loop {
        // Require two ticks in a row, because the log also looks stuck briefly while it reuses a
        // segment.
        stuck_ticks = if is_stuck(&wal) { stuck_ticks + 1 } else { 0 };
        let errors = store.meta.counters().map_or(0, |c| c.no_space_errors.load(Ordering::Relaxed));
        let is_refused = std::mem::replace(&mut seen_errors, errors) < errors || stuck_ticks > 1;
        ballast.fit_metadata(store.pool.index_bytes.load(Ordering::Relaxed));
        let step = jobs.begin("ballast");
        let work = sim::spawn_blocking(move || (adjust(&mut ballast, is_refused), ballast));
        let Ok((pause, returned)) = work.await else { return };
        ballast = returned;
        if let Err(error) = &pause {
            tracing::info!(error = error as &dyn std::error::Error, "adjust the ballast");
        }
        match &pause {
            // A full disk is reported separately, so it does not count as a failure of this job.
            Err(error) if error.kind() != DiskErrorKind::NoSpace => step.fail(error),
            _ => step.succeed(),
        }
        tokio::time::sleep(pause.unwrap_or(REFUSAL_PAUSE)).await;
    }
}

/// Whether the log is out of space and trimming cannot help, because it has no old segment or
/// cannot rename a freed one.
fn is_stuck(wal: &Wal) -> bool {
    let log = wal.pressure();
    log.no_space && (log.segments < 2 || log.room_bytes >= WAL_SEGMENT_BYTES)
}

/// Releases or recreates the ballast, and returns the time until the next call. `is_refused` says
/// that a write has failed for lack of space.
fn adjust(ballast: &mut Ballast, is_refused: bool) -> Result<Duration, DiskError> {
    if ballast.is_needed()? {
        ballast.release().map(|()| TICK)
    } else if is_refused {
        ballast.release().map(|()| REFUSAL_PAUSE)
    } else {
        ballast.take().map(|()| TICK)
    }
}
