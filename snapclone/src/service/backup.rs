//! The backup task. A new owner can resume it after any step.
//!
//! | step | how the next owner resumes |
//! | --- | --- |
//! | take a snapshot, if none is named | its name contains the task id |
//! | open a run, note it in the MDS, store blocks | reads the note, adopts the blocks |
//! | check the lease, bury earlier runs, publish | finds the index under the noted run's name |
//! | if scheduled, remove expired backups | idempotent, even if interrupted |
//! | bury and forget the runs, delete the snapshot | idempotent |
//!
//! Invariant: a task that ends as done yields exactly one backup, however many owners it had (see
//! `succession.rs`).

use super::daemon::Job;
use super::failure::{Result, TaskFailure, tolerate};
use super::maintenance::{gc_daily, remove_unless_needed};
use super::retention::Retention;
use super::task::{SCHEDULED, UNSCHEDULED, is_reserved_snapshot};
use crate::error::TransferError;
use crate::export::{Source, export_guarded};
use crate::index::Index;
use crate::repository::Repository;
use crate::succession::{RunGuard, RunName, bury, forget, published};
use crate::throttle::Throttle;
use ogee_client::{BlockDevice, OpenMode, Volume};
use ogee_common::failpoint;
use ogee_common::name::{VolumePath, VolumeRef, id_text, parse_id};
use ogee_proto::MdsErrorKind::{AlreadyExists, NotFound};
use ogee_proto::mds::{self as m, BackupTask, Keep};
use parking_lot::Mutex;
use serde_json::{Value, json};

fn result(i: &Index) -> Value {
    json!({
        "backup": i.id, "volume": i.volume, "snapshot": i.snapshot, "generation": i.generation, "size_bytes": i.size_bytes,
        "data_bytes": i.data_bytes, "new_bytes": i.new_bytes, "stored_bytes": i.stored_bytes, "root": i.root,
    })
}

/// Runs the task, resuming an earlier owner's work.
pub(super) async fn make(job: &Job<'_>, task: &BackupTask) -> Result<Value> {
    check_snapshot_name(task)?;
    let repo = job.open().await?;
    let index = publish(job, task, &job.source(0)?, &repo).await?;
    failpoint::hit("backup-published");
    retain(job, task, &repo, &index).await?;
    failpoint::hit("backup-retained");
    bury_and_forget(job, &repo).await?;
    failpoint::hit("backup-forgotten");
    delete_snapshot(job, task).await?;
    failpoint::hit("backup-tidied");
    Ok(result(&index))
}

/// The MDS has checked who may set `reserved_snapshot`.
fn check_snapshot_name(task: &BackupTask) -> Result<()> {
    match &task.snapshot {
        Some(name) if is_reserved_snapshot(name) && !task.reserved_snapshot => {
            Err(TaskFailure::Final(format!("snapshot {name} has a reserved name; ask an admin")))
        }
        _ => Ok(()),
    }
}

/// Publishes the backup of `source`, or returns the one that an earlier owner published.
pub(super) async fn publish(
    job: &Job<'_>,
    task: &BackupTask,
    source: &str,
    repo: &Repository,
) -> Result<Index> {
    match published(repo, &job.lease.noted().runs).await? {
        Some(index) => Ok(index),
        None => export(job, task, source, repo).await,
    }
}

/// Undoes partial work. A failed backup leaves its blocks for the next one to adopt. It stays
/// failed even if its index exists: the flush of that index, or the retention, may be what failed.
pub(super) async fn undo(
    job: &Job<'_>,
    task: &BackupTask,
    is_cancelled: bool,
) -> Result<Option<Value>> {
    let mut index = None;
    if is_cancelled && !job.lease.noted().runs.is_empty() {
        let repo = job.open().await?;
        job.lease.check().await?;
        index = bury_and_forget(job, &repo).await?;
    }
    delete_snapshot(job, task).await?;
    Ok(index.as_ref().map(result))
}

/// Stops all of the task's runs from publishing. Returns the backup if one already has.
pub(super) async fn bury_and_forget(job: &Job<'_>, repo: &Repository) -> Result<Option<Index>> {
    let runs = job.lease.noted().runs;
    let found = bury(repo, &runs).await?;
    forget(repo, &runs).await?;
    Ok(found)
}

async fn export(
    job: &Job<'_>,
    task: &BackupTask,
    source: &str,
    repo: &Repository,
) -> Result<Index> {
    let mut name = snapshot(job, task, source).await?;
    failpoint::hit("backup-snapshot");
    let mds = job.cluster.mds();
    let cluster = identity(job).await?;
    let path = present_path(job, task, source).await?;
    let list = mds.list_snapshots(m::ListSnapshotsRequest { path: source.to_owned() }).await;
    let list =
        list.map_err(|e| TaskFailure::call(&format!("list snapshots of {}", task.volume), &e))?;
    let snapshot = name.snapshot.clone().unwrap_or_default();
    let taken = list.snapshots.iter().find(|s| s.name == snapshot).map_or(0, |s| s.created_unix_ms);
    if job.source_snapshot != 0 {
        // Another snapshot may have the name by now.
        name.snapshot = Some(id_text(job.source_snapshot));
    }
    let opened = Volume::open(job.cluster, &name, OpenMode::ReadOnly).await;
    let volume =
        opened.map_err(|e| TaskFailure::open(&format!("open {}@{snapshot}", task.volume), e))?;
    let source = Source {
        cluster,
        volume_id: volume.attach_info().volume.0,
        volume: path,
        snapshot,
        snapshot_unix_ms: taken,
        positions: volume.positions(),
        full: task.full,
    };
    job.lease.begin(volume.info().size_bytes);
    let guard =
        LeaseGuard { job, repo, earlier: job.lease.noted().runs, verdict: Mutex::default() };
    let throttle = Throttle::new(task.throttle);
    let copied = export_guarded(repo, &volume, source, (&throttle, &guard), |bytes| {
        job.lease.advance(bytes)
    });
    let done = Box::pin(copied).await;
    // The attach was read-only, so a failed detach is harmless.
    let _ = volume.detach().await;
    match (done, guard.verdict.into_inner()) {
        (Ok(report), _) => Ok(report.index),
        (Err(TransferError::Withdrawn), Some(verdict)) => verdict,
        (Err(error), _) => Err(error.into()),
    }
}

/// The name under which a restore will find the backup of `source`. The task's own path may belong
/// to another volume by now. So a deleted volume fails the task, unless that named it by id.
async fn present_path(job: &Job<'_>, task: &BackupTask, source: &str) -> Result<String> {
    if parse_id(&task.volume).is_some() {
        return Ok(task.volume.clone());
    }
    let found =
        job.cluster.mds().stat_volume(m::StatVolumeRequest { path: source.to_owned() }).await;
    Ok(found.map_err(|e| TaskFailure::call(&format!("look up {}", task.volume), &e))?.path)
}

/// The cluster id in hexadecimal, as indexes store it.
pub(super) async fn identity(job: &Job<'_>) -> Result<String> {
    let status = job.cluster.mds().cluster_status().await;
    Ok(hex::encode(status.map_err(|e| TaskFailure::call("get the cluster status", &e))?.cluster))
}

pub(super) fn volume_path(text: &str) -> Result<VolumePath> {
    VolumePath::parse(text).map_err(|e| TaskFailure::Final(format!("volume {text:?}: {e}")))
}

/// Returns the snapshot to copy. Takes one if the task names none.
async fn snapshot(job: &Job<'_>, task: &BackupTask, source: &str) -> Result<VolumeRef> {
    let path = volume_path(source)?;
    if let Some(snapshot) = &task.snapshot {
        return Ok(VolumeRef { path, snapshot: Some(snapshot.clone()) });
    }
    let name = own_snapshot(job, task);
    job.lease.check().await?;
    let request = m::CreateSnapshotRequest { path: source.to_owned(), name: name.clone() };
    let made = job.cluster.mds().create_snapshot(request).await;
    // If it exists, an earlier owner took it.
    tolerate(made, AlreadyExists, &format!("create snapshot {}@{name}", task.volume))?;
    Ok(VolumeRef { path, snapshot: Some(name) })
}

fn own_snapshot(job: &Job<'_>, task: &BackupTask) -> String {
    if task.keep.is_some() { format!("{SCHEDULED}{}", job.lease.task()) } else { unscheduled(job) }
}

/// The snapshot name for an unscheduled backup.
pub(super) fn unscheduled(job: &Job<'_>) -> String {
    format!("{UNSCHEDULED}{}", job.lease.task())
}

/// Removes the volume's expired scheduled backups.
async fn retain(job: &Job<'_>, task: &BackupTask, repo: &Repository, made: &Index) -> Result<()> {
    let Some(keep) = task.keep.filter(Keep::keeps_any) else { return Ok(()) };
    // Keep damaged backups: we cannot tell whether they belong to this schedule.
    let mut scheduled: Vec<Index> = repo.backups().await?.into_iter().flatten().collect();
    scheduled.retain(|i| {
        (&i.cluster, i.volume_id) == (&made.cluster, made.volume_id)
            && i.snapshot.starts_with(SCHEDULED)
    });
    let backups: Vec<(u64, u64)> =
        scheduled.iter().map(|i| (i.generation, i.snapshot_unix_ms)).collect();
    for index in keep.goes(&backups).into_iter().map(|i| &scheduled[i]).filter(|i| i.id != made.id)
    {
        remove_old(job, repo, index, "its schedule keeps it no longer").await?;
    }
    gc_daily(job).await;
    Ok(())
}

/// Removes an expired backup. If a volume depends on it, a later retention pass retries.
pub(super) async fn remove_old(
    job: &Job<'_>,
    repo: &Repository,
    index: &Index,
    cause: &str,
) -> Result<()> {
    let Index { id, volume, snapshot, .. } = index;
    let event = format!("backup {id} of {volume}@{snapshot} in {}: {cause}", job.repository);
    match remove_unless_needed(job, repo, index.backup_id(), Some(event)).await {
        Ok(None) => {}
        Ok(Some(why)) => {
            tracing::warn!(target: "controlpath", task = job.lease.task(), backup = index.id, why, "a backup stays: something depends on it");
            return Ok(());
        }
        // An operator or another retention pass has already removed it.
        Err(_) if repo.is_removed(index.backup_id()).await? => {}
        Err(e) => return Err(e),
    }
    tracing::info!(target: "controlpath", task = job.lease.task(), backup = index.id, volume = index.volume, "a backup has expired");
    Ok(())
}

/// Deletes the task's temporary snapshot, if any.
async fn delete_snapshot(job: &Job<'_>, task: &BackupTask) -> Result<()> {
    match task.snapshot {
        Some(_) => Ok(()),
        None => delete_taken(job, &own_snapshot(job, task)).await,
    }
}

/// Deletes the snapshots that the task took. A missing snapshot or volume is not an error.
pub(super) async fn delete_taken(job: &Job<'_>, name: &str) -> Result<()> {
    for path in job.sources.iter().copied().filter(|id| *id != 0).map(id_text) {
        job.lease.check().await?;
        let action = format!("delete snapshot {path}@{name}");
        let request = m::DeleteSnapshotRequest { path, name: name.to_owned() };
        tolerate(job.cluster.mds().delete_snapshot(request).await, NotFound, &action)?;
    }
    Ok(())
}

/// Notes the run in the MDS, and checks the lease before the run publishes.
struct LeaseGuard<'a> {
    job: &'a Job<'a>,
    repo: &'a Repository,
    /// Runs of earlier owners.
    earlier: Vec<RunName>,
    /// The backup's outcome, if the guard withdrew the run.
    verdict: Mutex<Option<Result<Index>>>,
}

impl LeaseGuard<'_> {
    fn withdraw(&self, verdict: Result<Index>) -> TransferError {
        *self.verdict.lock() = Some(verdict);
        TransferError::Withdrawn
    }
}

impl RunGuard for LeaseGuard<'_> {
    async fn opened(&self, run: &RunName) -> Result<(), TransferError> {
        failpoint::hit("backup-run");
        let noted = self.job.lease.write_down(|note| note.runs.push(run.clone())).await;
        noted.map_err(|e| self.withdraw(Err(e)))?;
        failpoint::hit("backup-noted");
        Ok(())
    }

    async fn publishes(&self) -> Result<(), TransferError> {
        failpoint::hit("backup-stored");
        self.job.lease.check().await.map_err(|e| self.withdraw(Err(e)))?;
        if let Some(index) = bury(self.repo, &self.earlier).await? {
            return Err(self.withdraw(Ok(index)));
        }
        failpoint::hit("backup-buried");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_named_like_a_tasks_own_is_backed_up_only_with_permission() {
        let is_allowed = |name: &str, reserved_snapshot| {
            let snapshot = Some(name.to_owned());
            let task = BackupTask { snapshot, reserved_snapshot, ..BackupTask::default() };
            check_snapshot_name(&task).is_ok()
        };
        for name in ["scheduled-9", "group-db-9.1", "backup-task-9"] {
            assert!(!is_allowed(name, false) && is_allowed(name, true), "{name}");
        }
        assert!(is_allowed("nightly", false));
    }
}
