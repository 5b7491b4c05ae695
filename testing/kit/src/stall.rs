//! Measures how long IO stalls when a chunkserver dies or hangs under a verified load.
//!
//! Used by the benchmark. Invariant: after each fault, the chunkserver serves
//! again and the load makes progress.

use crate::cluster::Cluster;
use crate::load::{Load, Running};
use anyhow::Result;
use std::time::Duration;

/// How long a killed chunkserver stays down.
const DEAD_FOR: Duration = Duration::from_secs(5);

/// The fault to inject into a chunkserver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// It is killed with SIGKILL, and started again later.
    Killed,
    /// It keeps its connections but does not respond for this long (SIGSTOP, SIGCONT).
    Stopped(Duration),
}

/// Injects the fault into `victim` and returns the longest operation until the load makes progress
/// without it. For a stopped chunkserver, the measurement also covers its return.
///
/// # Errors
/// An operation fails or reads wrong data, the load hangs, or the chunkserver does not come back.
pub async fn longest(
    cluster: &mut Cluster,
    victim: &str,
    fault: Fault,
    (load, running): (&Load, &Running),
) -> Result<Duration> {
    let _ = running.take_longest();
    match fault {
        Fault::Killed => {
            cluster.kill(victim)?;
            tokio::time::sleep(DEAD_FOR).await;
            load.goes_on(running, 100).await?;
            let longest = running.take_longest();
            cluster.revive()?;
            load.goes_on(running, 500).await?;
            Ok(longest)
        }
        Fault::Stopped(time) => {
            cluster.pause(victim)?;
            tokio::time::sleep(time).await;
            load.goes_on(running, 100).await?;
            cluster.resume(victim)?;
            load.goes_on(running, 500).await?;
            Ok(running.take_longest())
        }
    }
}
