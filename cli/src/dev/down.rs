//! `ogee dev down` and `ogee dev destroy`.

use super::certificates;
use super::layout::{self, DaemonPlace};
use super::process;
use super::record::DevClusterRecord;
use crate::connect::Context;
use crate::error::{CliError, ErrorKind};
use crate::output::counted;
use clap::Args;
use ogee_host::process::ProcessHandle;
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

/// From SIGTERM to SIGKILL.
const TERM_LIMIT: Duration = Duration::from_secs(10);
/// From SIGKILL to giving up: the kernel may have to finish a write.
const KILL_LIMIT: Duration = Duration::from_secs(30);

/// Arguments of `dev destroy`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DestroyArgs {
    /// Yes, delete all volumes of the cluster
    #[arg(long, required = true)]
    yes: bool,
}

/// The result of stopping a daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum StopOutcome {
    NotRunning,
    Stopped,
    Killed,
}

#[derive(Debug, Serialize)]
struct DaemonView {
    name: String,
    pid: Option<u32>,
    outcome: StopOutcome,
}

#[derive(Debug, Serialize)]
struct DownView {
    dir: String,
    daemons: Vec<DaemonView>,
}

/// Runs `dev down`.
pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let (root, record) = layout::existing_root(&context.dev_dir())?;
    let _lock = layout::lock(&root)?;
    let daemons = stop_all(&root, &record).await?;
    let view = DownView { dir: root.display().to_string(), daemons };
    context.out.result(&view, |v| {
        let stopped = v.daemons.iter().filter(|d| d.outcome != StopOutcome::NotRunning).count();
        let killed: Vec<&str> = v
            .daemons
            .iter()
            .filter(|d| d.outcome == StopOutcome::Killed)
            .map(|d| d.name.as_str())
            .collect();
        let note = if killed.is_empty() {
            String::new()
        } else {
            format!(" (killed: {})", killed.join(", "))
        };
        format!("stopped {}{note}; the data stays in {}", counted(stopped, "daemon"), v.dir)
    })
}

/// Runs `dev destroy`. Deletes only files that `dev up` created.
pub(crate) async fn destroy(context: &Context, _confirmed: &DestroyArgs) -> Result<(), CliError> {
    let (root, record) = layout::existing_root(&context.dev_dir())?;
    let _lock = layout::lock(&root)?;
    stop_all(&root, &record).await?;
    let daemons = layout::daemons(&root, &record).into_iter().map(|place| place.dir);
    for dir in daemons.chain(record.tls.then(|| certificates::folder(&root))) {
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
        std::fs::remove_file(&path).map_err(|e| CliError::file("delete", &path, e))?;
    }
    // This fails if the user keeps other files in the folder.
    let _ = std::fs::remove_dir(&root);
    let dir = root.display().to_string();
    context.out.result(&serde_json::json!({"destroyed": dir}), |_| {
        format!("destroyed the cluster in {dir}")
    })
}

/// Sends SIGTERM to all daemons at once, and kills those that do not exit in time.
async fn stop_all(root: &Path, record: &DevClusterRecord) -> Result<Vec<DaemonView>, CliError> {
    let found: Vec<(DaemonPlace, Option<ProcessHandle>)> = layout::daemons(root, record)
        .into_iter()
        .map(|place| (place.clone(), process::find(&place)))
        .collect();
    for running in found.iter().filter_map(|(_, running)| running.as_ref()) {
        running.terminate()?;
    }
    let deadline = ogee_common::clock::now() + TERM_LIMIT;
    let mut views = Vec::new();
    for (place, running) in found {
        let outcome = match &running {
            None => StopOutcome::NotRunning,
            Some(running) => stop_one(&place, running, deadline).await?,
        };
        views.push(DaemonView { name: place.name, pid: running.map(|r| r.pid), outcome });
    }
    Ok(views)
}

async fn stop_one(
    place: &DaemonPlace,
    running: &ProcessHandle,
    deadline: ogee_common::clock::Instant,
) -> Result<StopOutcome, CliError> {
    let left = deadline.saturating_duration_since(ogee_common::clock::now());
    if running.wait_end(left).await? {
        return Ok(StopOutcome::Stopped);
    }
    running.kill()?;
    if running.wait_end(KILL_LIMIT).await? {
        return Ok(StopOutcome::Killed);
    }
    let text =
        format!("{} (process {}) does not end, not even by SIGKILL", place.name, running.pid);
    Err(CliError::new(ErrorKind::Failure, text))
}
