//! The backup task runs [`Backup`] for one volume, or for several from one instant. A policy's
//! task may instead keep its snapshots, and make no backup. A new owner can resume at any step.
//!
//! | step | how the next owner resumes |
//! | --- | --- |
//! | take the snapshots, if none is named | their name contains the task id |
//! | if a policy keeps them, delete its expired ones | idempotent |
//! | for each volume: open a run, note it, store blocks | reads the note, adopts the blocks |
//! | check the lease, bury earlier runs, publish | finds the index of a noted run |
//! | for a policy, remove expired backups | idempotent, even if interrupted |
//! | delete temporary snapshots | idempotent; the MDS does it once the task has ended |
//!
//! Invariant: a task that ends as done yields exactly one backup of each volume, however many
//! owners it had (see `succession.rs`), and all are of the same instant. A volume that fails
//! permanently fails its task, but only after the other volumes have been attempted. Once the
//! task's note records a run of a later volume, no owner retries the failed one.

use super::daemon::Job;
use super::failure::{Result, TaskFailure, chain, tolerate};
use super::lease::Lease;
use super::maintenance::{apply_retention, record_deletion};
use super::task::NOTED_RUNS_MAX;
use crate::backup::{
    Backup, BackupError, BackupProgress, delete_snapshot, find_snapshot, take_frozen_snapshots,
    take_snapshots,
};
use crate::error::{RepoErrorKind, TransferError};
use crate::index::{BackupId, BackupReason, Index};
use crate::layout::BackupKey;
use crate::repository::Repository;
use crate::retention::Retention;
use crate::succession::{RunGuard, bury, forget, published};
use ogee_common::failpoint;
use ogee_common::name::{TASK_SNAPSHOT, id_text, parse_id, policy_of_snapshot, policy_snapshot};
use ogee_proto::MdsErrorKind::{AlreadyExists, InUse, NotFound};
use ogee_proto::mds::{self as m, BackupTask, GroupTask, TaskPolicy};
use ogee_replication::Throttle;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// A backup task for one volume or for a group.
pub(super) struct BackupJob<'a> {
    job: &'a Job<'a>,
    /// The volumes' paths, only for messages, because other volumes may have these paths by now.
    volumes: &'a [String],
    /// An existing snapshot of the only volume.
    named: Option<&'a str>,
    throttle: u64,
    full: bool,
    policy: Option<&'a TaskPolicy>,
    is_group: bool,
    /// Warnings about guests that could not be frozen.
    warnings: Mutex<Vec<String>>,
}

impl<'a> BackupJob<'a> {
    pub(super) fn single(job: &'a Job<'a>, task: &'a BackupTask) -> Self {
        let &BackupTask { ref volume, ref snapshot, throttle, full, ref policy } = task;
        let volumes = std::slice::from_ref(volume);
        let named = snapshot.as_deref();
        let (policy, warnings) = (policy.as_ref(), Mutex::default());
        Self { job, volumes, named, throttle, full, policy, is_group: false, warnings }
    }

    pub(super) fn group(job: &'a Job<'a>, task: &'a GroupTask) -> Self {
        let &GroupTask { ref volumes, throttle, full, ref policy } = task;
        let (policy, warnings) = (policy.as_ref(), Mutex::default());
        Self { job, volumes, named: None, throttle, full, policy, is_group: true, warnings }
    }

    /// Runs the task, resuming an earlier owner's work.
    pub(super) async fn make(self, is_last_attempt: bool) -> Result<Value> {
        if let Some(TaskPolicy { keep_snapshots: Some(keep), zone, .. }) = self.policy {
            for new in &self.snapshots().await? {
                let all = list_snapshots(self.job, new.volume, &new.volume_path).await?;
                thin_snapshots(self.job, &all, new, &Retention::new(keep, zone)).await?;
            }
            return Ok(self.with_warning(json!({"snapshot": self.snapshot_name()})));
        }
        let repo = self.job.open().await?;
        // Apply retention only once the whole group is published. Otherwise it could remove the
        // last point in time at which all volumes have a backup.
        let made = self.publish_all(&repo, is_last_attempt).await?;
        if self.policy.is_some() {
            apply_retention(self.job, &repo, &made).await?;
        }
        failpoint::hit("backup-retained");
        self.delete_temporary().await?;
        failpoint::hit("backup-tidied");
        self.job.lease.share().settle().await;
        Ok(self.with_warning(self.result(&made)))
    }

    /// Adds the first warning to a result. The log has all of them.
    fn with_warning(&self, mut result: Value) -> Value {
        if let Some(first) = self.warnings.lock().first() {
            result["warning"] = first.as_str().into();
        }
        result
    }

    /// Takes the snapshots. Only a policy freezes guests, because a user who asks for a single
    /// backup does not expect the guest to pause.
    async fn take(
        &self,
        sources: &[String],
        name: &str,
    ) -> std::result::Result<Vec<m::Snapshot>, BackupError> {
        let mds = self.job.cluster.mds();
        if self.policy.is_none() {
            return take_snapshots(mds, sources, name).await;
        }
        let (taken, warnings) = take_frozen_snapshots(mds, sources, name).await?;
        warnings.iter().for_each(|text| self.job.lease.warn(text));
        *self.warnings.lock() = warnings;
        Ok(taken)
    }

    /// Undoes partial work, or returns the result if a cancellation came too late. A failed task
    /// leaves its backups and blocks for the next one to build on. It stays failed even if all its
    /// backups exist, because the error may have come from flushing the last index or from applying
    /// retention.
    pub(super) async fn undo(self, is_cancelled: bool) -> Result<Option<Value>> {
        self.delete_temporary().await?;
        if !is_cancelled || !self.has_begun() {
            return Ok(None);
        }
        let repo = self.job.open().await?;
        self.job.lease.check().await?;
        let mut made = vec![];
        for id in self.job.lease.noted().made {
            made.extend(repo.index(id).await?);
        }
        made.extend(end_runs(&repo, &self.job.lease.noted().runs).await?);
        if made.len() == self.volumes.len() {
            return Ok(Some(self.result(&made)));
        }
        for part in &made {
            self.remove_part(&repo, part).await?;
        }
        Ok(None)
    }

    /// Removes a backup of a cancelled group, unless a volume depends on it or our credentials are
    /// append-only.
    async fn remove_part(&self, repo: &Repository, part: &Index) -> Result<()> {
        let &Job { cluster, repository, .. } = self.job;
        let Index { id, volume, snapshot, .. } = part;
        if repo.why_needed(*id, Some(cluster.mds())).await?.is_some() {
            return Ok(());
        }
        match repo.remove(*id).await {
            Err(error) if error.kind == RepoErrorKind::Denied => return Ok(()),
            removed => removed?,
        };
        repo.report_loss(&part.key(), cluster.mds(), repository).await;
        let text = format!(
            "backup {id} of {volume}@{snapshot} in {repository}: the backup of its group was \
             cancelled"
        );
        record_deletion(self.job, m::DeletionKind::BackupRemoved, text).await
    }

    fn has_begun(&self) -> bool {
        let note = self.job.lease.noted();
        !note.made.is_empty() || !note.runs.is_empty()
    }

    /// The task's policy, if that policy keeps snapshots instead of making backups.
    fn keeping_policy(&self) -> Option<&TaskPolicy> {
        self.policy.filter(|policy| policy.keep_snapshots.is_some())
    }

    /// The name of the snapshots that the task takes.
    fn snapshot_name(&self) -> String {
        let task = self.job.lease.task();
        match self.keeping_policy() {
            Some(policy) => policy_snapshot(policy.id, task),
            None => format!("{TASK_SNAPSHOT}{task}"),
        }
    }

    /// The snapshots to copy, in the order of the volumes. Takes them if no earlier owner has.
    async fn snapshots(&self) -> Result<Vec<m::Snapshot>> {
        let job = self.job;
        let sources = (0..self.volumes.len()).map(|i| job.source(i)).collect::<Result<Vec<_>>>()?;
        let name = match self.named {
            // Use the snapshot's id, because its name may belong to another snapshot by now.
            Some(_) if job.source_snapshot != 0 => id_text(job.source_snapshot),
            Some(name) => name.to_owned(),
            None => self.snapshot_name(),
        };
        // Once a group's backup has begun, never take new snapshots, even if the old ones are lost.
        // They would not match the volumes that are already backed up.
        if self.named.is_none() && !(self.is_group && self.has_begun()) {
            job.lease.check().await?;
            match self.take(&sources, &name).await {
                Err(BackupError::Call { error, .. }) if error.kind == AlreadyExists => {}
                Err(BackupError::Call { error, .. }) => {
                    let action = format!("create snapshot of {}", self.volumes.join(", "));
                    // The MDS refuses a group while several of its clients do not answer, which
                    // happens whenever the host daemon of a VM with several disks hangs or
                    // restarts.
                    if error.kind == InUse {
                        return Err(TaskFailure::Passing(format!("{action}: {}", error.message)));
                    }
                    return Err(TaskFailure::call(&action, &error));
                }
                taken => {
                    failpoint::hit("backup-snapshot");
                    return Ok(taken?);
                }
            }
        }
        let mut found = vec![];
        for (source, path) in sources.iter().zip(self.volumes) {
            found.push(self.existing_snapshot(source, path, &name).await?);
        }
        Ok(found)
    }

    async fn existing_snapshot(&self, source: &str, path: &str, name: &str) -> Result<m::Snapshot> {
        let why = match find_snapshot(self.job.cluster.mds(), source, name).await {
            Err(BackupError::NoSnapshot { .. }) => {
                let name = self.named.unwrap_or(name);
                let why = format!("there is no snapshot {name:?} of volume {path:?}");
                // Retry, because an earlier owner's group snapshot is not listed until the MDS has
                // confirmed it.
                if self.is_group && !self.has_begun() {
                    return Err(TaskFailure::Passing(why));
                }
                why
            }
            Ok(found) if !found.deleted_volume.is_empty() && parse_id(path).is_none() => {
                format!("look up {path}: the volume was deleted")
            }
            Ok(found) if found.origin.is_some() && self.named.is_none() => {
                format!("the restored snapshot {path}@{name} has the name that this task needs")
            }
            found => return Ok(found?),
        };
        Err(TaskFailure::Final(why))
    }

    async fn delete_temporary(&self) -> Result<()> {
        if self.named.is_some() || self.keeping_policy().is_some() {
            return Ok(());
        }
        for volume in self.job.sources.iter().copied().filter(|id| *id != 0).map(id_text) {
            self.job.lease.check().await?;
            delete_snapshot(self.job.cluster.mds(), &volume, &self.snapshot_name()).await?;
        }
        Ok(())
    }

    /// Returns a backup of each volume.
    async fn publish_all(&self, repo: &Repository, is_last_attempt: bool) -> Result<Vec<Index>> {
        let &Job { cluster, repository, lease, .. } = self.job;
        let own_limit = Throttle::new(self.throttle);
        let rules = |policy: &TaskPolicy| Some(Retention::new(&policy.keep_backups?, &policy.zone));
        let backup = Backup {
            cluster,
            repo,
            repository,
            reason: self.policy.map_or(BackupReason::Manual, |it| BackupReason::Policy(it.id)),
            retention: self.policy.and_then(rules),
            full: self.full,
            throttle: if self.policy.is_some() { lease.share() } else { &own_limit },
            progress: lease,
        };
        // Look up the snapshots only when a copy needs them, because an earlier owner may have
        // finished all copies and deleted them.
        let mut snapshots = vec![];
        let mut earlier = lease.noted().runs;
        let mut failure = None;
        let mut last = None;
        for position in self.resume_position(repo).await?..self.volumes.len() {
            let earlier = std::mem::take(&mut earlier);
            let index = match self.publish(&backup, &mut snapshots, position, &earlier).await {
                Err(why) if snapshots.len() > 1 && why.ends_backup(is_last_attempt) => {
                    lease.warn(&format!("no backup of {}: {why}", self.volumes[position]));
                    failure.get_or_insert(why.to_string());
                    continue;
                }
                index => index?,
            };
            backup.note(&index).await?;
            // The last backup need not be added to the note, because its run is already recorded.
            if position + 1 == self.volumes.len() {
                last = Some(index);
                break;
            }
            let step = lease.write_down(|note| {
                note.made.push(index.id);
                note.runs.clear();
            });
            step.await?;
            failpoint::hit("group-noted");
        }
        let mut made = vec![];
        for id in lease.noted().made {
            made.push(noted_index(repo, id).await?);
        }
        made.extend(last);
        self.require_all(made, failure.as_deref())
    }

    /// The index of the volume at which the previous attempt stopped.
    async fn resume_position(&self, repo: &Repository) -> Result<usize> {
        let note = self.job.lease.noted();
        let position = |key: &BackupKey| {
            let found = self.job.sources.iter().position(|id| *id == key.disk.volume.0);
            found.ok_or_else(|| TaskFailure::Final(format!("{} is not of this task", key.disk)))
        };
        match (note.runs.last(), note.made.last()) {
            (Some(run), _) => position(run),
            (None, Some(id)) => Ok(position(&noted_index(repo, *id).await?.key())? + 1),
            (None, None) => Ok(0),
        }
    }

    /// Fails with the volumes that have no backup. `failure` is the first one of this attempt.
    fn require_all(&self, made: Vec<Index>, failure: Option<&str>) -> Result<Vec<Index>> {
        if self.volumes.is_empty() {
            return Err(TaskFailure::Final("the task names no volume".to_owned()));
        }
        if made.len() == self.volumes.len() {
            return Ok(made);
        }
        let all = self.job.sources.iter().zip(self.volumes);
        let missing = all.filter(|(id, _)| made.iter().all(|index| index.disk.volume.0 != **id));
        let paths = Vec::from_iter(missing.map(|(_, path)| path.as_str())).join(", ");
        let why = failure.unwrap_or("an earlier attempt failed; see snapclone's log");
        Err(TaskFailure::Final(format!("no backup of {paths}: {why}")))
    }

    /// Publishes the backup of the volume at `position`, unless one of its `earlier` runs has.
    async fn publish(
        &self,
        backup: &Backup<'_>,
        snapshots: &mut Vec<m::Snapshot>,
        position: usize,
        earlier: &[BackupKey],
    ) -> Result<Index> {
        let lease = self.job.lease;
        let index = if let Some(index) = published(backup.repo, earlier).await? {
            index
        } else {
            if snapshots.is_empty() {
                *snapshots = self.snapshots().await?;
            }
            let guard = LeaseGuard { lease, repo: backup.repo, verdict: Mutex::default() };
            let copied = backup.copy(&snapshots[position], snapshots, &guard).await;
            match guard.verdict.into_inner() {
                Some(verdict) => verdict?,
                None => copied?.index,
            }
        };
        failpoint::hit("backup-published");
        if !earlier.is_empty() {
            end_runs(backup.repo, &lease.noted().runs).await?;
        }
        failpoint::hit("backup-forgotten");
        Ok(index)
    }

    fn result(&self, made: &[Index]) -> Value {
        match made {
            [i] if !self.is_group => json!({
                "backup": i.id, "volume": i.volume, "snapshot": i.snapshot,
                "generation": i.generation, "size_bytes": i.size_bytes, "data_bytes": i.data_bytes,
                "new_bytes": i.new_bytes, "stored_bytes": i.stored_bytes, "root": i.root,
            }),
            _ => json!({
                "snapshot": made.first().map(|index| &index.snapshot),
                "backups": Vec::from_iter(made.iter().map(|index| index.id)),
            }),
        }
    }
}

/// Deletes the snapshots that a policy no longer keeps after its retention rules were reduced, for
/// all volumes that it covers.
pub(super) async fn prune_snapshots(
    job: &Job<'_>,
    policy: u64,
    retention: &Retention,
) -> Result<Value> {
    let mut removed = 0;
    let mut next = Some(0);
    while let Some(after) = next {
        let request =
            m::ListProtectionRequest { after, policy: id_text(policy), ..Default::default() };
        let page = job.cluster.mds().list_protection(request).await;
        let page = page.map_err(|e| TaskFailure::call("list the policy's volumes", &e))?;
        for volume in &page.volumes {
            let all = list_snapshots(job, volume.volume, &volume.path).await?;
            if let Some(newest) = all.iter().rfind(|it| is_taken_by(it, policy)) {
                removed += thin_snapshots(job, &all, newest, retention).await?;
            }
        }
        next = page.next_after;
    }
    Ok(json!({"removed": removed}))
}

/// A volume's snapshots, oldest first. A volume that has been deleted meanwhile has none.
async fn list_snapshots(job: &Job<'_>, volume: u64, path: &str) -> Result<Vec<m::Snapshot>> {
    let request = m::ListSnapshotsRequest { path: id_text(volume) };
    let action = format!("list the snapshots of {path}");
    let list = tolerate(job.cluster.mds().list_snapshots(request).await, NotFound, &action)?;
    Ok(list.map(|list| list.snapshots).unwrap_or_default())
}

/// Deletes the policy's snapshots that have expired now that `new` exists, and returns their
/// number. Their clones keep their data.
async fn thin_snapshots(
    job: &Job<'_>,
    all: &[m::Snapshot],
    new: &m::Snapshot,
    retention: &Retention,
) -> Result<usize> {
    let action = format!("delete expired snapshots of {}", new.volume_path);
    let expired = displaced(all, new, retention);
    for id in &expired {
        job.lease.check().await?;
        let request = m::DeleteSnapshotRequest { path: id_text(new.volume), name: id_text(*id) };
        tolerate(job.cluster.mds().delete_snapshot(request).await, NotFound, &action)?;
    }
    Ok(expired.len())
}

/// Whether `policy` took the snapshot in this cluster. A restored snapshot may have a matching
/// name, but does not count.
fn is_taken_by(snapshot: &m::Snapshot, policy: u64) -> bool {
    policy_of_snapshot(&snapshot.name) == Some(policy) && snapshot.origin.is_none()
}

/// The ids of the expired snapshots among `all`, which is ordered oldest first. It considers only
/// those that the policy of `new` took in this cluster, up to `new`. Snapshots that are shared or
/// exported over NVMe are kept.
fn displaced(all: &[m::Snapshot], new: &m::Snapshot, retention: &Retention) -> Vec<u64> {
    let policy = policy_of_snapshot(&new.name).expect("a policy has named it");
    let is_own = |old: &&m::Snapshot| is_taken_by(old, policy) && old.id <= new.id;
    // A snapshot that is not ready may never become readable, so it must not make others expire.
    let own: Vec<_> = all.iter().rev().filter(is_own).filter(|old| old.ready).collect();
    let times: Vec<_> = own.iter().map(|old| old.created_unix_ms).collect();
    let judged = own.into_iter().zip(retention.expired(&times));
    let unused = judged.filter(|(old, _)| !old.shared && old.nvme_export == 0);
    unused.filter(|(_, has_expired)| *has_expired).map(|(old, _)| old.id).collect()
}

async fn noted_index(repo: &Repository, id: BackupId) -> Result<Index> {
    let gone = || TaskFailure::Final(format!("backup {id} of the group was removed"));
    repo.index(id).await?.ok_or_else(gone)
}

/// Stops runs from publishing. Returns the backup if one already has.
async fn end_runs(repo: &Repository, runs: &[BackupKey]) -> Result<Option<Index>> {
    let found = bury(repo, runs).await?;
    forget(repo, runs).await?;
    Ok(found)
}

/// Hooks that record a backup run in the task's note at the MDS, and check that this instance still
/// owns the task before the run publishes.
struct LeaseGuard<'a> {
    lease: &'a Lease,
    repo: &'a Repository,
    /// If these hooks stopped the run: the error, or the backup that an earlier run had already
    /// published.
    verdict: Mutex<Option<Result<Index>>>,
}

impl LeaseGuard<'_> {
    fn withdraw(&self, verdict: Result<Index>) -> TransferError {
        *self.verdict.lock() = Some(verdict);
        TransferError::Withdrawn
    }

    /// Stops all recorded runs except the last `spared` from publishing, and returns how many it
    /// stopped.
    async fn bury_older(&self, spared: usize) -> Result<usize, TransferError> {
        let runs = self.lease.noted().runs;
        let older = &runs[..runs.len().saturating_sub(spared)];
        match bury(self.repo, older).await? {
            Some(index) => Err(self.withdraw(Ok(index))),
            None => Ok(older.len()),
        }
    }
}

impl RunGuard for LeaseGuard<'_> {
    async fn opened(&self, run: &BackupKey) -> Result<(), TransferError> {
        failpoint::hit("backup-run");
        let noted = self.lease.noted().runs;
        let obsolete = if noted.iter().any(|old| old.disk.volume != run.disk.volume) {
            // These runs belong to a volume that failed. Its next backup will adopt their blocks.
            noted.len()
        } else {
            // Each retry after an outage adds a run to the task's note, whose size is limited. So
            // stop the oldest runs from publishing, after which they need not be recorded.
            self.bury_older(NOTED_RUNS_MAX - 1).await?
        };
        let step = self.lease.write_down(|note| {
            note.runs.drain(..obsolete);
            note.runs.push(*run);
        });
        step.await.map_err(|e| self.withdraw(Err(e)))?;
        failpoint::hit("backup-noted");
        Ok(())
    }

    async fn publishes(&self) -> Result<(), TransferError> {
        failpoint::hit("backup-stored");
        self.lease.check().await.map_err(|e| self.withdraw(Err(e)))?;
        self.bury_older(1).await?;
        failpoint::hit("backup-buried");
        Ok(())
    }
}

impl BackupProgress for Lease {
    fn begin(&self, snapshot: &m::Snapshot, _is_parent: bool) {
        Lease::begin(self, snapshot.size_bytes);
    }

    fn advance(&self, bytes: u64) {
        Lease::advance(self, bytes);
    }

    fn warn(&self, text: &str) {
        tracing::warn!(target: "controlpath", task = self.task(), "{text}");
    }
}

impl From<BackupError> for TaskFailure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Transfer(error) => error.into(),
            BackupError::Call { action, error } => Self::call(&action, &error),
            BackupError::NoSnapshot { .. } | BackupError::Open(_) => Self::Final(chain(&error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_deletes_only_its_own_older_snapshots() {
        let taken = |id, name: &str| m::Snapshot {
            id,
            name: name.into(),
            ready: true,
            ..m::Snapshot::default()
        };
        let all = [
            m::Snapshot { origin: Some(m::Origin::default()), ..taken(1, "policy-1-90") },
            m::Snapshot { shared: true, ..taken(2, "policy-1-2") },
            taken(3, "policy-1-3"),
            taken(4, "policy-11-4"),
            taken(5, "policy-1-05"),
            taken(6, "policy-1-6"),
            m::Snapshot { ready: false, ..taken(7, "policy-1-7") },
            taken(8, "policy-1-8"),
            taken(9, "policy-1-9"),
        ];
        let last_two = Retention::new(&m::Keep { last: 2, ..m::Keep::default() }, "");
        assert_eq!(displaced(&all, &all[7], &last_two), [3]);
    }
}
