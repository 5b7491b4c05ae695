//! How long IO stands still when a chunkserver dies or hangs: one strike under a verified load, and
//! the longest operation meanwhile.
//!
//! Used by the stall test and by the benchmark. Invariant: when a strike is over the chunkserver
//! serves again and the load goes on.

use crate::cluster::Cluster;
use crate::load::{Load, Running};
use anyhow::Result;
use std::time::Duration;

/// A chunkserver stays dead for so long.
const DEAD_FOR: Duration = Duration::from_secs(5);

/// What happens to a chunkserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strike {
    /// It is killed with SIGKILL, and started again later.
    Killed,
    /// It keeps its connections and answers nothing for so long (SIGSTOP, SIGCONT).
    Stopped(Duration),
}

/// Strikes `victim` under the load; gives the longest operation from then until the load went on
/// without it, or, of one that hung, until it had gone on with it as well.
///
/// # Errors
/// An operation failed or read something wrong, the load does not go on, or the chunkserver does
/// not come back.
pub async fn longest(
    cluster: &mut Cluster,
    victim: &str,
    strike: Strike,
    (load, running): (&Load, &Running),
) -> Result<Duration> {
    let _ = running.take_longest();
    match strike {
        Strike::Killed => {
            cluster.kill(victim)?;
            tokio::time::sleep(DEAD_FOR).await;
            load.goes_on(running, 100).await?;
            let longest = running.take_longest();
            cluster.revive()?;
            load.goes_on(running, 500).await?;
            Ok(longest)
        }
        Strike::Stopped(time) => {
            cluster.pause(victim)?;
            tokio::time::sleep(time).await;
            load.goes_on(running, 100).await?;
            cluster.resume(victim)?;
            load.goes_on(running, 500).await?;
            Ok(running.take_longest())
        }
    }
}
