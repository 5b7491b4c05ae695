//! Stops a dev cluster, and deletes it.

use super::{certificates, layout, process};
use crate::error::CliError;
use crate::{DevCluster, Result};
use ogee_cli_support::fail::{self, OnFile};
use ogee_common::clock::{Instant, now};
use ogee_os::process::ProcessHandle;
use serde::Serialize;
use std::time::Duration;

/// From SIGTERM to SIGKILL.
const TERM_LIMIT: Duration = Duration::from_secs(10);
/// From SIGKILL to giving up: the kernel may have to finish a write.
const KILL_LIMIT: Duration = Duration::from_secs(30);

/// The result of stopping a daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum StopOutcome {
    /// It was not running.
    NotRunning,
    /// It ended after SIGTERM.
    Stopped,
    /// It needed SIGKILL.
    Killed,
}

/// What became of a daemon.
#[derive(Debug, Serialize)]
pub struct StoppedDaemon {
    /// `mds-1`, `cs-2`.
    pub name: String,
    /// Its process id, if it ran.
    pub pid: Option<u32>,
    /// How it ended.
    pub outcome: StopOutcome,
}

/// Stops all daemons and keeps their data.
pub async fn down(dev: &DevCluster) -> Result<Vec<StoppedDaemon>> {
    let _lock = layout::lock(&dev.root)?;
    stop_all(dev).await
}

/// Stops the cluster and deletes it, but only files that `dev up` created.
pub async fn destroy(dev: &DevCluster) -> Result<()> {
    let DevCluster { root, record } = dev;
    let _lock = layout::lock(root)?;
    stop_all(dev).await?;
    let daemons = dev.daemons().into_iter().map(|spec| spec.dir);
    for dir in daemons.chain(record.tls.then(|| certificates::folder(root))) {
        match std::fs::remove_dir_all(&dir) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(CliError::file("delete", &dir, e));
            }
            _ => {}
        }
    }
    // Delete the record last, so that `destroy` can be retried after a crash.
    for name in ["dev.toml", ".lock"] {
        let path = root.join(name);
        std::fs::remove_file(&path).on_file("delete", &path)?;
    }
    // This fails if the user keeps other files in the folder.
    let _ = std::fs::remove_dir(root);
    Ok(())
}

/// Stops all daemons. Snapclone and the gateways stop first, because they need the MDS to release
/// their tasks and volumes.
async fn stop_all(dev: &DevCluster) -> Result<Vec<StoppedDaemon>> {
    let (workers, servers) = dev.daemons().into_iter().partition(|spec| spec.role.is_client());
    let workers = stop_together(workers).await?;
    Ok(stop_together(servers).await?.into_iter().chain(workers).collect())
}

/// Sends SIGTERM to the daemons at once, and kills those that do not exit in time.
async fn stop_together(daemons: Vec<layout::DaemonSpec>) -> Result<Vec<StoppedDaemon>> {
    let found: Vec<_> = daemons.into_iter().map(|spec| (process::find(&spec), spec)).collect();
    for running in found.iter().filter_map(|(running, _)| running.as_ref()) {
        running.terminate()?;
    }
    let deadline = now() + TERM_LIMIT;
    let mut views = Vec::new();
    for (running, spec) in found {
        let outcome = match &running {
            None => StopOutcome::NotRunning,
            Some(running) => stop_one(&spec.name, running, deadline).await?,
        };
        views.push(StoppedDaemon { name: spec.name, pid: running.map(|r| r.pid), outcome });
    }
    Ok(views)
}

async fn stop_one(name: &str, running: &ProcessHandle, deadline: Instant) -> Result<StopOutcome> {
    let left = deadline.saturating_duration_since(now());
    if running.wait_end(left).await? {
        return Ok(StopOutcome::Stopped);
    }
    running.kill()?;
    if running.wait_end(KILL_LIMIT).await? {
        return Ok(StopOutcome::Killed);
    }
    let text = format!("{name} (process {}) did not exit after SIGKILL", running.pid);
    Err(fail::failure(text))
}
