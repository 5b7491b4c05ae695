//! Maintenance tasks: init, remove, verify, prune, garbage collection and lock renewal. The
//! repository makes each safe to interrupt and repeat.
//!
//! Invariants: a task records the resolved backup id before it acts, so that a worker that takes
//! over the task acts on the same backup. Automatic tasks never fail merely because the access keys
//! are append-only.

use super::backup::prune_snapshots;
use super::daemon::Job;
use super::failure::{Result, TaskFailure, chain};
use super::task::ABANDON_AFTER_SECONDS;
use crate::error::{RepoError, RepoErrorKind};
use crate::index::{BackupId, Index};
use crate::maintenance::{GRACE_SECONDS, Maintenance, MaintenanceRules, PolicyRef, PruneReport};
use crate::pin::BackupDependents;
use crate::repository::Repository;
use crate::resolve::{Asker, cluster_of};
use crate::retention::Retention;
use crate::verify::verify;
use ogee_common::clock;
use ogee_common::failpoint;
use ogee_proto::Work;
use ogee_proto::mds::{
    Deletion, DeletionKind, GcTask, ListBackupParentsRequest, LockTask, PruneTask, RemoveTask,
    TaskPolicy, VerifyTask,
};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::time::Duration;

/// Length of a task's idempotency key in the MDS.
const KEY_BYTES: usize = 16;
/// Pins are released right after a hydration only if at most this many layers still depend on
/// backups. See [`release_pins_if_cheap`].
const FEW_LAZY_LAYERS: u32 = 32;
const DAY_MS: u64 = 86_400_000;

/// Awaits `search` and notes the id of its backup, or reuses the id that is already noted.
pub(super) async fn resolve(
    job: &Job<'_>,
    repo: &Repository,
    search: impl Future<Output = Result<Index, RepoError>>,
) -> Result<Index> {
    if let Some(id) = noted_backup(job) {
        return Ok(repo.backup(id).await?);
    }
    let index = search.await?;
    job.lease.write_down(|note| note.backup = Some(index.id.to_string())).await?;
    Ok(index)
}

fn noted_backup(job: &Job<'_>) -> Option<BackupId> {
    job.lease.noted().backup?.parse().ok()
}

/// Releases the pins on backups that are no longer needed after a lazy restore has finished. That
/// requires listing all layers that still depend on a backup, so while there are many, it is left
/// to the last of those restores or to the next garbage collection.
pub(super) async fn release_pins_if_cheap(job: &Job<'_>) {
    let request = ListBackupParentsRequest { after: 0, limit: FEW_LAZY_LAYERS };
    if job.cluster.mds().list_backup_parents(request).await.is_ok_and(|list| !list.more) {
        release_pins(job).await;
    }
}

/// Releases the pins that this cluster no longer needs. A failure is only logged, because a pin
/// that stays merely keeps a backup.
async fn release_pins(job: &Job<'_>) {
    let release = async {
        let ask = BackupDependents::ask(Some(job.cluster.mds()));
        Ok::<_, TaskFailure>(job.hydrations().pins.release(&open(job).await?, ask).await?)
    };
    if let Err(why) = Box::pin(release).await {
        tracing::warn!(target: "controlpath", ?why, "pins on backups stay until the next gc task");
    }
}

/// Opens the repository through the original version of its description, which works even if an
/// attacker has overwritten it. Falls back to an ordinary open if the credentials may not read old
/// versions.
async fn open(job: &Job<'_>) -> Result<Repository> {
    match job.location_of(job.repository)?.open_for_maintenance().await {
        Err(e) if e.kind == RepoErrorKind::Denied => job.open().await,
        opened => opened.map_err(|e| TaskFailure::repository(job.repository, &e)),
    }
}

/// Records a deletion for `ogee events`. A task that knows in advance what it will delete calls
/// this first, so that a crash cannot hide the deletion.
pub(super) async fn record_deletion(job: &Job<'_>, kind: DeletionKind, text: String) -> Result<()> {
    let recorded = job.cluster.mds().record_deletion(Deletion { kind: kind.into(), text }).await;
    recorded.map(drop).map_err(|e| TaskFailure::call("record a deletion", &e))
}

/// Removes the backups that have expired because of `new`, a policy's latest backups of one volume
/// or group. Backups that a volume depends on are left for a later pass. With append-only keys, all
/// are left for a prune.
pub(super) async fn apply_retention(job: &Job<'_>, repo: &Repository, new: &[Index]) -> Result<()> {
    for key in repo.displaced_by(new).await? {
        if repo.why_needed(key.id, Some(job.cluster.mds())).await?.is_some() {
            continue;
        }
        let volume = new.iter().find(|index| index.disk == key.disk).map_or("", |i| &i.volume);
        if !remove_expired(job, repo, key.id, volume).await? {
            break;
        }
    }
    Ok(())
}

/// Removes a backup that its policy no longer keeps. Returns false if the keys may not delete.
async fn remove_expired(
    job: &Job<'_>,
    repo: &Repository,
    id: BackupId,
    volume: &str,
) -> Result<bool> {
    job.lease.check().await?;
    let text = format!(
        "backup {id} of {volume} in repository {}: its policy no longer keeps it (task {})",
        job.repository,
        job.lease.task()
    );
    // Record the event once the keys have proved that they may delete, but before the backup is
    // gone, so that a crash cannot hide the removal.
    let removed = match repo.begin_removal(id).await {
        Ok(begun) => {
            record_deletion(job, DeletionKind::BackupRemoved, text).await?;
            repo.finish_removal(begun).await
        }
        Err(error) => Err(error),
    };
    match removed {
        Ok(_) => Ok(true),
        // The backup is already gone: an operator or another retention pass has removed it.
        Err(e) if e.kind == RepoErrorKind::NotFound => Ok(true),
        Err(e) if e.kind == RepoErrorKind::Denied => Ok(false),
        Err(e) => Err(e.into()),
    }
}

/// Removes a backup. A damaged one must be named by its full id.
pub(super) async fn remove(job: &Job<'_>, task: &RemoveTask) -> Result<Value> {
    let repo = job.open().await?;
    let mds = job.cluster.mds();
    let known = noted_backup(job);
    let id = match known {
        Some(id) => id,
        None => repo.resolve_id(&task.backup, &Asker { mds: Some(mds), tenant: None }).await?,
    };
    job.lease.write_down(|note| note.backup = Some(id.to_string())).await?;
    failpoint::hit("remove-noted");
    if let Some(why) = repo.why_needed(id, Some(mds)).await? {
        return Err(TaskFailure::Final(why));
    }
    failpoint::hit("remove-begun");
    job.lease.check().await?;
    match repo.remove(id).await {
        Ok(Some(key)) => repo.report_loss(&key, mds, job.repository).await,
        Ok(None) => repo.report_unreadable(id, mds, job.repository).await,
        // An instance that had this task before us has already removed the backup.
        Err(e) if known.is_some() && e.kind == RepoErrorKind::NotFound => {}
        Err(e) => return Err(e.into()),
    }
    failpoint::hit("remove-removed");
    Ok(json!({"removed": id}))
}

/// Verifies a backup. Damage fails the task.
pub(super) async fn check(job: &Job<'_>, task: &VerifyTask) -> Result<Value> {
    let repo = job.open().await?;
    let asker = Asker { mds: Some(job.cluster.mds()), tenant: task.tenant.as_deref() };
    let index = resolve(job, &repo, repo.resolve(&task.backup, &asker)).await?;
    job.lease.begin(index.size_bytes);
    let report =
        verify(&repo, &index, task.sample.max(1), |bytes| job.lease.advance(bytes)).await?;
    if let Some(first) = report.damage.first() {
        repo.report_loss(&index.key(), job.cluster.mds(), job.repository).await;
        let id = &index.id;
        let count = report.damaged;
        let first = chain(first);
        let why = format!(
            "backup {id} is damaged: {count} objects are missing or damaged: {first}; create a new \
             one: ogee backup create VOLUME --full"
        );
        return Err(TaskFailure::Final(why));
    }
    Ok(json!({"backup": index.id, "damaged": 0, "blocks": report.blocks, "bytes": report.bytes}))
}

/// Creates the repository. Fails if it already exists.
pub(super) async fn init(job: &Job<'_>, block_bytes: Option<u32>) -> Result<Value> {
    job.lease.check().await?;
    let repo = match job.location_of(job.repository)?.create(block_bytes).await {
        // This task was taken before, so an earlier attempt may have created the repository.
        Err(e) if e.kind == RepoErrorKind::RepositoryExists && job.lease.fence() > 1 => {
            job.open().await?
        }
        made => made?,
    };
    failpoint::hit("init-made");
    Ok(json!({"id": repo.id()}))
}

/// Queues a garbage collection once a day (UTC), and a lock renewal if the bucket has a default
/// retention period.
///
/// All instances use the same idempotency keys, so each task is created once. A large policy run
/// can evict those keys from the MDS, so each instance also remembers the day. After a failure, the
/// next call retries.
pub(super) async fn queue_daily_tasks(job: &Job<'_>, repo: &Repository) {
    let day = clock::unix_ms() / DAY_MS;
    if job.maintenance_days().get(job.repository) == Some(&day) {
        return;
    }
    let abandon_after_seconds = ABANDON_AFTER_SECONDS;
    let gc = GcTask { abandon_after_seconds, grace_seconds: None, is_daily: true };
    let lock = LockTask { is_daily: true, ..LockTask::default() };
    let locks = match repo.backend.locking().await {
        Ok(locking) => locking.is_some_and(|locking| locking.default.is_some()),
        Err(e) if e.kind == RepoErrorKind::Unavailable => return,
        Err(_) => false,
    };
    for work in locks.then_some(Work::Lock(lock)).into_iter().chain([Work::Gc(gc)]) {
        let name = format!("{} of {} on day {day}", work.kind().as_str(), job.repository);
        let key = digest(&SHA256, name.as_bytes()).as_ref()[..KEY_BYTES].to_vec();
        let request = work.request(job.repository.to_owned(), key);
        if let Err(error) = job.cluster.mds().create_service_task(request).await {
            tracing::warn!(target: "controlpath", name, why = error.message, "cannot queue a task");
            return;
        }
    }
    job.maintenance_days().insert(job.repository.to_owned(), day);
}

fn maintenance<'a>(
    job: &'a Job<'_>,
    repo: &'a Repository,
    grace_seconds: Option<u64>,
) -> Maintenance<'a> {
    let rules = MaintenanceRules::new(Duration::from_secs(grace_seconds.unwrap_or(GRACE_SECONDS)));
    Maintenance { mds: Some(job.cluster.mds()), ..Maintenance::new(repo, rules) }
}

/// The result of a daily task that was skipped because its access keys lack the permission.
fn skipped(error: &RepoError, commands: &str) -> Value {
    json!({"skipped": format!("{}; with other keys, run {commands}", chain(error))})
}

/// Replaces each list in a report with its length, because the lists could be too long for a task's
/// result.
fn counts(mut report: Value) -> Value {
    for field in report.as_object_mut().into_iter().flat_map(|fields| fields.values_mut()) {
        if let Some(list) = field.as_array() {
            *field = list.len().into();
        }
    }
    report
}

pub(super) async fn prune(job: &Job<'_>, task: &PruneTask) -> Result<Value> {
    if let Some(policy) = &task.policy {
        return Box::pin(apply_lowered_rules(job, policy)).await;
    }
    let repo = open(job).await?;
    Ok(counts(json!(prune_with_event(job, &maintenance(job, &repo, task.grace_seconds)).await?)))
}

/// Deletes the backups or snapshots that a policy no longer keeps, now that an operator has
/// confirmed its new rules, and frees the backups' space. The rules count only copies that exist,
/// so the newest good one stays however long the policy has been failing.
async fn apply_lowered_rules(job: &Job<'_>, policy: &TaskPolicy) -> Result<Value> {
    let Some(keep) = policy.keep_backups else {
        let retention = Retention::new(&policy.keep_snapshots.unwrap_or_default(), &policy.zone);
        return prune_snapshots(job, policy.id, &retention).await;
    };
    let repo = job.open().await?;
    let maintenance = maintenance(job, &repo, None);
    let cluster = cluster_of(Some(job.cluster.mds()), job.repository).await?;
    let expired = maintenance.expired_by(PolicyRef::new(cluster, policy.id), keep).await?;
    let mut removed = 0;
    for id in expired {
        let Some(index) = repo.index(id).await? else { continue };
        if !remove_expired(job, &repo, id, &index.volume).await? {
            let why = "the keys may not delete; with other keys, run ogee backup prune --keep";
            return Ok(json!({"skipped": why}));
        }
        removed += 1;
    }
    // Skip the collection for a tenant's policy. It reads the whole repository, so a tenant must
    // not be able to trigger one at will.
    if job.work.is_of_tenant_policy() {
        return Ok(json!({"removed": removed}));
    }
    let task = GcTask { abandon_after_seconds: ABANDON_AFTER_SECONDS, ..GcTask::default() };
    let collected = match maintenance.check_may_purge().await {
        Err(e) if e.kind == RepoErrorKind::Denied => skipped(&e, "ogee backup gc"),
        _ => gc(job, &task).await?,
    };
    Ok(json!({"removed": removed, "collected": collected}))
}

async fn prune_with_event(job: &Job<'_>, maintenance: &Maintenance<'_>) -> Result<PruneReport> {
    job.lease.check().await?;
    let report = maintenance.prune(false).await?;
    if !report.removed.is_empty() {
        let text = format!(
            "{} backups in repository {}: no policy keeps them any longer (task {})",
            report.removed.len(),
            job.repository,
            job.lease.task()
        );
        record_deletion(job, DeletionKind::BackupRemoved, text).await?;
    }
    Ok(report)
}

pub(super) async fn gc(job: &Job<'_>, task: &GcTask) -> Result<Value> {
    let repo = open(job).await?;
    let maintenance = maintenance(job, &repo, task.grace_seconds);
    release_pins(job).await;
    if task.is_daily {
        match maintenance.check_may_purge().await {
            Err(e) if e.kind == RepoErrorKind::Denied => {
                return Ok(skipped(&e, "ogee backup prune and ogee backup gc"));
            }
            checked => checked?,
        }
        prune_with_event(job, &maintenance).await?;
    }
    job.lease.check().await?;
    let report = maintenance.collect(Duration::from_secs(task.abandon_after_seconds)).await?;
    failpoint::hit("gc-collected");
    for id in &report.damaged {
        if let Some(index) = repo.index(*id).await? {
            repo.report_loss(&index.key(), job.cluster.mds(), job.repository).await;
        }
    }
    if report.blocks > 0 {
        let text = format!(
            "{} blocks in repository {}: no backup needs them (task {})",
            report.blocks,
            job.repository,
            job.lease.task()
        );
        record_deletion(job, DeletionKind::GarbageCollected, text).await?;
    }
    Ok(counts(json!(report)))
}

pub(super) async fn lock(job: &Job<'_>, task: &LockTask) -> Result<Value> {
    let repo = open(job).await?;
    let maintenance = maintenance(job, &repo, task.grace_seconds);
    match maintenance.lock(task.seconds.map(Duration::from_secs)).await {
        Err(e) if task.is_daily && e.kind == RepoErrorKind::Denied => {
            Ok(skipped(&e, "ogee backup lock"))
        }
        report => Ok(counts(json!(report?))),
    }
}
