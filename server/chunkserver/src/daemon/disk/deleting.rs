//! Runs the checkpoints that free the data of deleted layers, a little at a time
//! (`crate::store::deletion`).
//!
//! Invariants: only one step runs at a time, and the work slows down while guests are active. Each
//! replica does this by itself, so it needs no Raft leader.

use crate::store::{ChunkStore, Throttle};
use ogee_jobs::Jobs;
use std::sync::Arc;
use std::time::Duration;

/// Pause between two passes through the copysets.
const PAUSE: Duration = Duration::from_secs(1);
/// The most deletion steps for one copyset in a pass. They run consecutively because RocksDB
/// compacts one long deleted range more cheaply than many short ones.
const STEPS_IN_TURN: usize = 128;

/// Frees the data of deleted layers until dropped. Errors are not returned, because the store
/// records them and stops the replica or the process itself.
pub(crate) async fn run(store: Arc<ChunkStore>, jobs: Jobs) {
    let throttle = Throttle::new(0);
    loop {
        tokio::time::sleep(PAUSE).await;
        // Use weak references, so that a long pass does not keep a replica from closing.
        let copysets: Vec<_> = store.open_copysets().iter().map(Arc::downgrade).collect();
        for copyset in copysets {
            for _ in 0..STEPS_IN_TURN {
                let due = copyset.upgrade().filter(|c| c.fault().is_none() && c.is_deleting());
                let Some(copyset) = due else { break };
                let work = throttle.work(&store.guests);
                let step = jobs.begin_on("free-blocks", format!("copyset {}", copyset.id().0));
                if step.end(copyset.checkpoint().await).is_err() {
                    break;
                }
                drop((work, copyset));
                throttle.pass(0).await;
            }
        }
    }
}
