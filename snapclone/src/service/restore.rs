//! The restore task runs [`Restore`], and notes what a new owner needs to resume it.
//!
//! | note | what the next owner does |
//! | --- | --- |
//! | the backup's id | restores the same backup, even if there is a newer one |
//! | the staging volume | copies what still differs, or finds that the commit is done |
//!
//! Invariant: a task commits at most once. If its staging volume is gone, it never makes another,
//! because a guest may have used the restored volume since.

use super::daemon::Job;
use super::failure::{Result, TaskFailure, chain};
use super::lease::Lease;
use super::maintenance::{record_deletion, resolve};
use super::task::NotedStaging;
use crate::error::TransferError;
use crate::resolve::Asker;
use crate::restore::{
    NewVolume, Restore, RestoreDriver, RestoreError, RestoreMode, RestoreTarget, Restored, Staging,
    stat,
};
use futures_util::future::BoxFuture;
use ogee_common::failpoint;
use ogee_common::name::{VolumePath, id_text};
use ogee_proto::MdsErrorKind;
use ogee_proto::mds::{self as m, RestoreTask};
use ogee_replication::Throttle;
use serde_json::{Value, json};

/// Runs the task, resuming an earlier owner's work.
pub(super) async fn make(job: &Job<'_>, task: &RestoreTask) -> Result<Value> {
    let target = target(job, task)?;
    if job.lease.noted().staging.is_some() && staging(job, &target).find().await?.is_none() {
        let gone = format!("somebody else changed {} or its staging volume", task.volume);
        return committed(job, &target).await?.ok_or(TaskFailure::Final(gone));
    }
    let opened = job.location_of(job.repository)?.open_as_of(task.as_of_unix_ms).await;
    let repo = opened.map_err(|e| TaskFailure::repository(job.repository, &e))?;
    let asker = Asker { mds: Some(job.cluster.mds()), tenant: task.tenant.as_deref() };
    let index = resolve(job, &repo, repo.resolve_to_restore(&task.backup, &asker)).await?;
    failpoint::hit("restore-resolved");
    let throttle = Throttle::new(task.throttle);
    let mode = if task.lazy {
        RestoreMode::Lazy { repository: job.repository, hydrate: Some(task.throttle) }
    } else {
        job.lease.begin(index.size_bytes);
        RestoreMode::Eager(&throttle)
    };
    let driver = job.lease;
    let restore =
        Restore { cluster: job.cluster, repo: &repo, index: &index, target, mode, driver };
    let staged = restore.stage().await;
    if let Err(error) = &staged
        && error.is_damage()
    {
        repo.report_loss(&index.key(), job.cluster.mds(), job.repository).await;
        return Err(TaskFailure::Final(format!("{}; {}", chain(error), index.damage_advice())));
    }
    Ok(result(job, &restore.commit(staged?).await?))
}

/// Deletes the staging volume. Returns the task's result instead if it has committed.
pub(super) async fn undo(job: &Job<'_>, task: &RestoreTask) -> Result<Option<Value>> {
    let Ok(target) = target(job, task) else { return Ok(None) };
    if let Some(left) = staging(job, &target).find().await? {
        job.lease.check().await?;
        let text = format!("incomplete volume {}: its restore failed or was cancelled", left.path);
        record_deletion(job, m::DeletionKind::RestoreUndone, text).await?;
        staging(job, &target).delete(&left).await?;
    }
    // Check for a commit only after deleting the staging volume, because until then a commit that
    // is still in flight could succeed.
    committed(job, &target).await
}

fn target(job: &Job<'_>, task: &RestoreTask) -> Result<RestoreTarget<'static>> {
    let sector_bytes = Some(task.sector_bytes).filter(|bytes| *bytes != 0);
    if !task.replace {
        let path = VolumePath::parse(&task.volume).map_err(RestoreError::from)?;
        return Ok(RestoreTarget::New(NewVolume::plain(path, task.pool.clone(), sector_bytes)));
    }
    if sector_bytes.is_some() || !task.pool.is_empty() {
        let why = "a volume that is restored in place keeps its pool and sector size; omit them";
        return Err(TaskFailure::Final(why.to_owned()));
    }
    match job.sources.first() {
        None | Some(0) => Err(TaskFailure::Final(format!("there is no volume {:?}", task.volume))),
        Some(&volume) => Ok(RestoreTarget::InPlace { volume }),
    }
}

fn staging<'a>(job: &'a Job<'_>, target: &'a RestoreTarget<'_>) -> Staging<'a> {
    Staging { mds: job.cluster.mds(), target, driver: job.lease }
}

/// The task's result, if the staged content has been committed to the target.
async fn committed(job: &Job<'_>, target: &RestoreTarget<'_>) -> Result<Option<Value>> {
    let Some(noted) = job.lease.noted().staging else { return Ok(None) };
    let mds = job.cluster.mds();
    let found = match target {
        RestoreTarget::New(new) => {
            stat(mds, new.path.as_str()).await?.filter(|found| found.id == noted.volume)
        }
        RestoreTarget::InPlace { volume } => {
            stat(mds, &id_text(*volume)).await?.filter(|found| found.lineage == noted.layer)
        }
    };
    Ok(found.map(|volume| result(job, &Restored { volume, ..Restored::default() })))
}

fn result(job: &Job<'_>, done: &Restored) -> Value {
    json!({
        "volume": done.volume.path, "volume_id": done.volume.id, "backup": job.lease.noted().backup,
        "size_bytes": done.volume.size_bytes, "read_bytes": done.read_bytes,
        "written_bytes": done.written_bytes, "undo": done.undo,
        "hydrate_task": done.hydrate_task, "warning": done.warning,
    })
}

impl RestoreDriver for Lease {
    fn tag(&self) -> Option<String> {
        Some(self.task().to_string())
    }

    /// Whether to reuse a staging volume that the task's note does not record. An earlier attempt
    /// that died right after creating the volume leaves one that was never attached. Any other
    /// volume may hold somebody's data.
    fn adopts(&self, volume: &m::Volume) -> bool {
        Lease::noted(self).staging.is_none() && volume.attach_epoch == 0 && volume.owner.is_none()
    }

    fn note<'a>(
        &'a self,
        volume: Option<&'a m::Volume>,
    ) -> BoxFuture<'a, Result<(), RestoreError>> {
        let staging = volume.map(|v| NotedStaging { volume: v.id, layer: v.layer });
        Box::pin(async move {
            self.write_down(|note| note.staging = staging).await.map_err(|why| match why {
                TaskFailure::Lost => TransferError::Withdrawn.into(),
                _ => RestoreError::NotNoted,
            })
        })
    }

    fn noted(&self) -> Option<u64> {
        Lease::noted(self).staging.map(|staging| staging.volume)
    }

    fn check(&self) -> BoxFuture<'_, Result<(), RestoreError>> {
        Box::pin(async { Lease::check(self).await.map_err(|_| TransferError::Withdrawn.into()) })
    }

    fn advance(&self, bytes: u64) {
        Lease::advance(self, bytes);
    }
}

impl From<RestoreError> for TaskFailure {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Transfer(error) => error.into(),
            RestoreError::Open(error) => Self::open("open the volume", error),
            // The restore's attach was ended, which happens when a copyset is salvaged and may have
            // lost writes. Retry, because the next attempt compares all blocks again.
            RestoreError::Call { error, .. } if error.kind == MdsErrorKind::Fenced => {
                Self::Passing(error.message)
            }
            RestoreError::Call { action, error } => Self::call(&action, &error),
            RestoreError::NotNoted => Self::Passing(chain(&error)),
            _ => Self::Final(chain(&error)),
        }
    }
}
