//! The restore task creates a volume from a backup. A new owner can resume it after any step.
//!
//! | step | how the next owner resumes |
//! | --- | --- |
//! | resolve the backup and note its id | reads the note, so a newer backup changes nothing |
//! | create `NAME.restoring-TASK` and note its id | finds it by name, then in the note |
//! | steal the attach and write the data | goes on at the noted checkpoint |
//! | flush, detach and rename | the volume with the final name has the noted id |
//!
//! Invariants: the volume gets its final name only once its data is complete. The attach epoch
//! fences an earlier owner, which would write the same content anyway because backups are
//! immutable.
//!
//! Each step checks the id of the volume under the temporary name, but then uses that name. By id,
//! an earlier owner that wakes up could take the finished volume from its guest.

use super::backup::volume_path;
use super::daemon::Job;
use super::failure::{Result, TaskFailure, tolerate};
use super::hydrate::salvages;
use super::maintenance::resolve;
use super::task::RestoreCheckpoint;
use crate::index::Index;
use crate::repository::Repository;
use crate::restore::{RestoredBlocks, resume_restore};
use crate::throttle::Throttle;
use ogee_client::{OpenMode, Volume};
use ogee_common::failpoint;
use ogee_common::name::{VolumePath, VolumeRef};
use ogee_proto::MdsErrorKind::{AlreadyExists, NotFound};
use ogee_proto::mds::{self as m, RestoreTask};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::Notify;

/// The time until an attempt's first checkpoint. It doubles with each.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The longest such time. Each checkpoint is an entry in the MDS's log.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Runs the task, resuming an earlier owner's work.
pub(super) async fn make(job: &Job<'_>, task: &RestoreTask) -> Result<Value> {
    let path = volume_path(&task.volume)?;
    match stat(job, &path).await? {
        Some(volume) if is_ours(job, &volume) => return Ok(result(job, &volume)),
        // If the name is taken later, the rename reports the conflict.
        Some(_) if job.lease.noted().volume.is_none() => {
            return Err(TaskFailure::Final(format!("volume {path} exists")));
        }
        _ => {}
    }
    let repo = job.open().await?;
    let index = resolve(job, &repo, &task.backup, task.tenant.as_deref()).await?;
    failpoint::hit("restore-resolved");
    let temporary = temporary(job, task)?;
    create(job, task, &temporary, &index).await?;
    failpoint::hit("restore-noted");
    fill(job, &temporary, (&repo, &index), &Throttle::new(task.throttle)).await?;
    failpoint::hit("restore-filled");
    job.lease.check().await?;
    if stat(job, &temporary).await?.is_some_and(|found| !is_ours(job, &found)) {
        return Err(name_is_taken(&temporary));
    }
    let request = m::RenameVolumeRequest {
        path: temporary.to_string(),
        new_path: task.volume.clone(),
        create_parents: false,
    };
    if let Err(e) = job.cluster.mds().rename_volume(request).await {
        // An earlier owner may have been faster.
        let failed = || TaskFailure::call(&format!("rename {temporary} to {}", task.volume), &e);
        return complete(job, task).await?.ok_or_else(failed);
    }
    failpoint::hit("restore-renamed");
    let gone = format!("volume {} was removed right after it was restored", task.volume);
    complete(job, task).await?.ok_or(TaskFailure::Final(gone))
}

/// Deletes the incomplete volume.
pub(super) async fn undo(job: &Job<'_>, task: &RestoreTask) -> Result<Option<Value>> {
    if let Some(done) = complete(job, task).await? {
        return Ok(Some(done));
    }
    let Ok(temporary) = temporary(job, task) else { return Ok(None) };
    if !stat(job, &temporary).await?.is_some_and(|found| may_be_ours(job, &found)) {
        return Ok(None);
    }
    job.lease.check().await?;
    let text = format!("incomplete volume {temporary}: its restore failed or was cancelled");
    super::maintenance::record_deletion(job, m::DeletionKind::RestoreUndone, text).await?;
    // Our cancelled copy, or an earlier owner, may still hold the attach.
    let request = m::DeleteVolumeRequest { path: temporary.to_string() };
    let deleted = job.cluster.mds().take_and_delete_volume(request).await.map(drop);
    tolerate(deleted, NotFound, &format!("delete {temporary}")).map(|_| None)
}

fn temporary(job: &Job<'_>, task: &RestoreTask) -> Result<VolumePath> {
    volume_path(&format!("{}.restoring-{}", task.volume, job.lease.task()))
}

async fn stat(job: &Job<'_>, path: &VolumePath) -> Result<Option<m::Volume>> {
    let found =
        job.cluster.mds().stat_volume(m::StatVolumeRequest { path: path.to_string() }).await;
    tolerate(found, NotFound, &format!("look up volume {path}"))
}

/// Whether the volume was made by this task.
fn is_ours(job: &Job<'_>, volume: &m::Volume) -> bool {
    job.lease.noted().volume == Some(volume.id)
}

/// An owner that died before its note has left a volume that nobody has used.
fn may_be_ours(job: &Job<'_>, volume: &m::Volume) -> bool {
    let is_used = volume.allocated_segments > 0 || volume.attached || volume.owner.is_some();
    is_ours(job, volume) || !is_used
}

fn name_is_taken(temporary: &VolumePath) -> TaskFailure {
    TaskFailure::Final(format!("another volume has the name {temporary}; repeat the restore"))
}

fn result(job: &Job<'_>, volume: &m::Volume) -> Value {
    json!({"volume": volume.path, "backup": job.lease.noted().backup.unwrap_or_default(), "size_bytes": volume.size_bytes})
}

/// Returns the task's result if its volume already has the final name.
async fn complete(job: &Job<'_>, task: &RestoreTask) -> Result<Option<Value>> {
    let Ok(path) = volume_path(&task.volume) else { return Ok(None) };
    let found = stat(job, &path).await?.filter(|volume| is_ours(job, volume));
    Ok(found.map(|volume| result(job, &volume)))
}

async fn create(
    job: &Job<'_>,
    task: &RestoreTask,
    temporary: &VolumePath,
    index: &Index,
) -> Result<()> {
    let sector_bytes = match task.sector_bytes {
        0 => index.sector_bytes,
        wanted => wanted,
    };
    let size_bytes = index.size_bytes.next_multiple_of(sector_bytes.max(1).into());
    let id = match stat(job, temporary).await? {
        Some(volume) if may_be_ours(job, &volume) => volume.id,
        Some(_) => return Err(name_is_taken(temporary)),
        None => {
            job.lease.check().await?;
            let request = m::CreateVolumeRequest {
                path: temporary.to_string(),
                size_bytes,
                create_parents: true,
                pool: task.pool.clone(),
                sector_bytes,
                limits: None,
                ..Default::default()
            };
            match job.cluster.mds().create_volume(request).await {
                Ok(volume) => volume.id,
                // An earlier owner has just created the volume. The retry will find it.
                Err(e) if e.kind == AlreadyExists => {
                    return Err(TaskFailure::Passing(e.message));
                }
                Err(e) => return Err(TaskFailure::call(&format!("create volume {temporary}"), &e)),
            }
        }
    };
    failpoint::hit("restore-created");
    if job.lease.noted().volume == Some(id) {
        return Ok(());
    }
    job.lease.write_down(|note| note.volume = Some(id)).await
}

/// Attaches, copies, flushes and detaches.
async fn fill(
    job: &Job<'_>,
    path: &VolumePath,
    (repo, index): (&Repository, &Index),
    throttle: &Throttle,
) -> Result<()> {
    job.lease.check().await?;
    let name = VolumeRef { path: path.clone(), snapshot: None };
    let opened = Volume::open(job.cluster, &name, OpenMode::ReadWrite { steal: true }).await;
    let volume = opened.map_err(|e| TaskFailure::open(&format!("open {path}"), e))?;
    job.lease.begin(index.size_bytes);
    let copied = Box::pin(copy(job, &volume, (repo, index), throttle)).await;
    let marked = if copied.is_ok() { volume.mark_filled().await } else { Ok(()) };
    let closed = volume.detach().await;
    copied?;
    // After a salvage, the next attempt writes everything again.
    marked.map_err(|e| TaskFailure::Passing(format!("complete {path}: {}", e.message)))?;
    closed.map_err(|e| TaskFailure::call(&format!("detach {path}"), &e.0))
}

/// Copies what earlier attempts have left, and notes checkpoints.
async fn copy(
    job: &Job<'_>,
    volume: &Volume,
    (repo, index): (&Repository, &Index),
    throttle: &Throttle,
) -> Result<()> {
    let layer = volume.attach_info().layer.0;
    // An earlier salvage shows in this count. A later one ends the attach, so `mark_filled` fails.
    let salvages = salvages(job).await?;
    let noted_blocks = || job.lease.noted().restored_blocks(layer, salvages);
    let restored = RestoredBlocks::first(noted_blocks());
    let ended = Notify::new();
    let blocks = async {
        let advance = |bytes| job.lease.advance(bytes);
        let copied = resume_restore(repo, index, volume, &restored, throttle, advance).await;
        ended.notify_one();
        copied
    };
    let checkpoints = async {
        let mut interval = CHECKPOINT_INTERVAL_MIN;
        let mut has_ended = false;
        while !has_ended {
            has_ended = tokio::time::timeout(interval, ended.notified()).await.is_ok();
            interval = (interval * 2).min(CHECKPOINT_INTERVAL_MAX);
            // A volume's writes are durable without a flush. A lost note only costs work.
            let checkpoint = RestoreCheckpoint { layer, salvages, blocks: restored.prefix() };
            if checkpoint.blocks > noted_blocks()
                && job.lease.write_down(|note| note.restored = Some(checkpoint)).await.is_ok()
            {
                failpoint::hit("restore-checkpoint");
            }
        }
    };
    let (copied, ()) = tokio::join!(blocks, checkpoints);
    copied.map(drop).map_err(TaskFailure::from)
}
