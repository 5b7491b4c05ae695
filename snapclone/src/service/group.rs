//! The group task backs up several volumes from one consistency point. A new owner can resume it
//! after any step.
//!
//! | step | how the next owner resumes |
//! | --- | --- |
//! | snapshot all volumes at one consistency point | the snapshot name contains the task id |
//! | back up each volume in turn (`backup.rs`) | the note has the count done and the current runs |
//! | if scheduled, remove expired consistency points | idempotent, even if interrupted |
//! | delete the snapshots | idempotent |
//!
//! Invariants: a task that ends as done has made one backup of each volume, all from the same
//! consistency point. It takes no second consistency point once it has begun a backup of the first.
//! Deleting a volume fails the task; the finished backups remain as bases for the next one.

use super::backup::{self, bury_and_forget, delete_taken, remove_old, unscheduled};
use super::daemon::Job;
use super::failure::{Result, TaskFailure, tolerate};
use super::maintenance::gc_daily;
use super::retention::{PointPart, Retention};
use super::task::GROUP;
use crate::index::Index;
use crate::repository::Repository;
use ogee_common::failpoint;
use ogee_proto::MdsErrorKind::AlreadyExists;
use ogee_proto::mds::{self as m, BackupTask, GroupTask, Keep};
use serde_json::{Value, json};

/// The name of a scheduled group snapshot, which is numbered by its task id. `group-db-17.2` is
/// number 17 of group `db`, with two volumes.
fn scheduled(group: &str, task: u64, volumes: usize) -> String {
    format!("{GROUP}{group}-{task}.{volumes}")
}

/// Parses a snapshot name of `group` into its number and the volume count.
fn parse(group: &str, snapshot: &str) -> Option<(u64, usize)> {
    let (task, volumes) =
        snapshot.strip_prefix(GROUP)?.strip_prefix(group)?.strip_prefix('-')?.split_once('.')?;
    let task = task.parse().ok()?;
    let volumes = volumes.parse().ok()?;
    (scheduled(group, task, volumes) == snapshot).then_some((task, volumes))
}

fn name_of(job: &Job<'_>, task: &GroupTask) -> String {
    if task.keep.is_some() {
        scheduled(&task.group, job.lease.task(), task.volumes.len())
    } else {
        unscheduled(job)
    }
}

/// Number of volumes already backed up.
fn made(job: &Job<'_>) -> usize {
    job.lease.noted().made.unwrap_or_default()
}

/// Runs the task, resuming an earlier owner's work.
pub(super) async fn make(job: &Job<'_>, task: &GroupTask) -> Result<Value> {
    let repo = job.open().await?;
    let point = name_of(job, task);
    // An owner that failed may have deleted the consistency point and died before it ended the
    // task. Then the next backup fails, because a new consistency point would not match what is
    // already backed up.
    if made(job) == 0 && job.lease.noted().runs.is_empty() {
        take(job, task, &point).await?;
        failpoint::hit("group-snapshotted");
    }
    while let Some(volume) = task.volumes.get(made(job)) {
        let one = BackupTask {
            volume: volume.clone(),
            snapshot: Some(point.clone()),
            throttle: task.throttle,
            full: task.full,
            keep: None,
            reserved_snapshot: true,
        };
        backup::publish(job, &one, &job.source(made(job))?, &repo).await?;
        failpoint::hit("group-published");
        bury_and_forget(job, &repo).await?;
        let next = made(job) + 1;
        job.lease.write_down(|note| (note.made, note.runs) = (Some(next), vec![])).await?;
        failpoint::hit("group-noted");
    }
    let all = backups(job, &repo).await?;
    let done = result(task, &all, &point)?;
    retain(job, task, &repo, &all).await?;
    failpoint::hit("group-retained");
    delete_taken(job, &point).await?;
    failpoint::hit("group-tidied");
    Ok(done)
}

/// Undoes partial work. A failed task keeps its finished backups and the current run's blocks.
pub(super) async fn undo(
    job: &Job<'_>,
    task: &GroupTask,
    is_cancelled: bool,
) -> Result<Option<Value>> {
    let point = name_of(job, task);
    let note = job.lease.noted();
    let mut done = None;
    if is_cancelled && (note.made.is_some() || !note.runs.is_empty()) {
        let repo = job.open().await?;
        job.lease.check().await?;
        bury_and_forget(job, &repo).await?;
        let all = backups(job, &repo).await?;
        done = result(task, &all, &point).ok();
        if done.is_none() {
            for index in all.iter().filter(|index| index.snapshot == point) {
                remove_old(job, &repo, index, "the backup of its group was cancelled").await?;
            }
        }
    }
    delete_taken(job, &point).await?;
    Ok(done)
}

/// Takes the consistency point, if no earlier owner has.
async fn take(job: &Job<'_>, task: &GroupTask, point: &str) -> Result<()> {
    let sources = (0..task.volumes.len()).map(|i| job.source(i)).collect::<Result<Vec<_>>>()?;
    job.lease.check().await?;
    let member =
        |path: &String| m::CreateSnapshotRequest { path: path.clone(), name: point.to_owned() };
    let request = m::CreateSnapshotGroupRequest { members: sources.iter().map(member).collect() };
    let made = job.cluster.mds().create_snapshot_group(request).await;
    let action = format!("take snapshots {point} of {}", task.volumes.join(", "));
    // The consistency point is atomic: if one snapshot exists, all do.
    tolerate(made, AlreadyExists, &action).map(drop)
}

/// Lists this cluster's backups. Skips damaged ones, whose source cannot be read.
async fn backups(job: &Job<'_>, repo: &Repository) -> Result<Vec<Index>> {
    let cluster = backup::identity(job).await?;
    let all = repo.backups().await?.into_iter().flatten();
    Ok(all.filter(|index| index.cluster == cluster).collect())
}

/// Fails unless `all` has the whole consistency point.
fn result(task: &GroupTask, all: &[Index], point: &str) -> Result<Value> {
    let ids: Vec<&str> =
        all.iter().filter(|index| index.snapshot == point).map(|index| index.id.as_str()).collect();
    if ids.len() < task.volumes.len() {
        let why = format!("a backup of {point} was removed or cannot be read; see: ogee backup ls");
        return Err(TaskFailure::Passing(why));
    }
    Ok(json!({"snapshot": point, "backups": ids}))
}

/// Removes the group's expired consistency points.
async fn retain(job: &Job<'_>, task: &GroupTask, repo: &Repository, all: &[Index]) -> Result<()> {
    let Some(keep) = task.keep.filter(Keep::keeps_any) else { return Ok(()) };
    let part = |index: &Index| {
        let (point, volumes) = parse(&task.group, &index.snapshot)?;
        let taken_unix_ms = index.snapshot_unix_ms;
        Some(PointPart { point, volumes, volume: index.volume_id, taken_unix_ms })
    };
    let (of_group, parts): (Vec<&Index>, Vec<PointPart>) =
        all.iter().filter_map(|index| Some((index, part(index)?))).unzip();
    for index in keep.expired_parts(&parts).into_iter().map(|i| of_group[i]) {
        remove_old(job, repo, index, "its schedule keeps it no longer").await?;
    }
    gc_daily(job).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consistency_point_is_known_by_its_name_and_only_to_its_group() {
        let name = scheduled("db-1", 17, 3);
        assert_eq!((name.as_str(), parse("db-1", &name)), ("group-db-1-17.3", Some((17, 3))));
        for other in ["db", "db-1-17", "", "db-"] {
            assert_eq!(parse(other, &name), None, "{other}");
        }
        for odd in
            ["group-db-017.3", "group-db-17.", "group-db-+17.3", "scheduled-17", "group-db-17.3.1"]
        {
            assert_eq!(parse("db", odd), None, "{odd}");
        }
    }
}
