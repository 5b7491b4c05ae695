//! Maintenance tasks: init, remove, verify and garbage collection. The repository makes each safe
//! to interrupt and repeat.
//!
//! Invariants: a task notes the resolved backup id before it acts, so the next owner acts on the
//! same backup. A removal is recorded before the cluster is checked for dependent volumes
//! (`removal.rs`).

use super::daemon::Job;
use super::failure::{Result, TaskFailure, chain};
use super::task::ABANDON_AFTER_SECONDS;
use crate::error::RepoErrorKind;
use crate::gc::collect;
use crate::index::{BackupId, Index};
use crate::pin::BackupDependents;
use crate::repository::Repository;
use crate::verify::verify;
use ogee_common::clock;
use ogee_common::failpoint;
use ogee_proto::Work;
use ogee_proto::mds::{Deletion, DeletionKind, GcTask, RemoveTask, VerifyTask};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::time::Duration;

/// Length of a task's idempotency key in the MDS.
const KEY_BYTES: usize = 16;

/// Resolves `name` to a backup and notes its id, or reuses the id that is already noted.
pub(super) async fn resolve(
    job: &Job<'_>,
    repo: &Repository,
    name: &str,
    tenant: Option<&str>,
) -> Result<Index> {
    if let Some(known) = job.lease.noted().backup {
        return Ok(repo.find(&known).await?);
    }
    let found = repo.find(name).await.map_err(TaskFailure::from);
    let is_own =
        found.as_ref().is_ok_and(|index| ogee_proto::access::top_folder(&index.volume) == tenant);
    let index = match (found, tenant) {
        // The same words whether or not somebody else has such a backup.
        (Ok(_) | Err(TaskFailure::Final(_)), Some(tenant)) if !is_own => {
            return Err(TaskFailure::Final(format!("tenant {tenant} has no backup {name:?}")));
        }
        (found, _) => found?,
    };
    job.lease.write_down(|note| note.backup = Some(index.id.clone())).await?;
    Ok(index)
}

async fn dependents(job: &Job<'_>) -> Result<BackupDependents> {
    let asked = BackupDependents::ask(job.cluster.mds()).await;
    asked.map_err(|e| TaskFailure::call("ask which layers have backing backups", &e))
}

/// Deletes this cluster's pins on backups that it no longer needs. A failure is only logged,
/// because a pin that stays merely keeps a backup.
pub(super) async fn release_pins(job: &Job<'_>) {
    let release = async {
        let repo = job.open().await?;
        let pins = repo.pins().await?;
        let own = dependents(job).await?;
        for pin in pins.iter().filter(|pin| own.has_ended(pin)) {
            repo.backend.delete(&pin.key).await?;
        }
        Ok::<_, TaskFailure>(())
    };
    if let Err(TaskFailure::Passing(why) | TaskFailure::Final(why)) = Box::pin(release).await {
        tracing::warn!(target: "controlpath", why, "pins on backups stay until the next gc task");
    }
}

/// Tells `ogee events` of a deletion. Where the task knows it in advance it calls this first, so
/// that no crash hides the deletion.
pub(super) async fn record_deletion(job: &Job<'_>, kind: DeletionKind, text: String) -> Result<()> {
    let recorded = job.cluster.mds().record_deletion(Deletion { kind: kind.into(), text }).await;
    recorded.map(drop).map_err(|e| TaskFailure::call("record a deletion", &e))
}

/// Removes a backup, or returns why it is still needed. On failure the backup remains, unless the
/// repository failed in the last step. A removal that nobody asked for has the text of an `event`.
pub(super) async fn remove_unless_needed(
    job: &Job<'_>,
    repo: &Repository,
    id: BackupId,
    event: Option<String>,
) -> Result<Option<String>> {
    let removal = repo.begin_removal(id).await?;
    failpoint::hit("remove-begun");
    let ask = async {
        let why = repo.why_needed(id, &dependents(job).await?).await?;
        job.lease.check().await?;
        if let (None, Some(text)) = (&why, event) {
            record_deletion(job, DeletionKind::BackupRemoved, text).await?;
        }
        Ok(why)
    };
    let asked = ask.await;
    if let Ok(None) = asked {
        return removal.carry_out().await.map(|()| None).map_err(TaskFailure::from);
    }
    if let Err(e) = removal.take_back().await {
        tracing::warn!(target: "controlpath", backup = %id, error = chain(&e), "failed to cancel a removal; gc will cancel it");
    }
    asked
}

/// Removes a backup. A damaged one must be named by its full id.
pub(super) async fn remove(job: &Job<'_>, task: &RemoveTask) -> Result<Value> {
    let repo = job.open().await?;
    let known = job.lease.noted().backup;
    let name = known.as_deref().unwrap_or(&task.backup);
    let is_whole_id = name.len() == 16 && name.bytes().all(|b| b.is_ascii_hexdigit());
    let id = match u64::from_str_radix(name, 16) {
        Ok(id) if is_whole_id => BackupId(id),
        _ => repo.find(name).await?.backup_id(),
    };
    if known.is_none() {
        job.lease.write_down(|note| note.backup = Some(id.to_string())).await?;
    }
    failpoint::hit("remove-noted");
    match remove_unless_needed(job, &repo, id, None).await {
        Ok(None) => {}
        Ok(Some(why)) => return Err(TaskFailure::Final(why)),
        // An earlier owner removed it.
        Err(_) if known.is_some() && repo.is_removed(id).await? => {}
        Err(e) => return Err(e),
    }
    failpoint::hit("remove-removed");
    Ok(json!({"removed": id.to_string()}))
}

/// Verifies a backup. Damage fails the task.
pub(super) async fn check(job: &Job<'_>, task: &VerifyTask) -> Result<Value> {
    let repo = job.open().await?;
    let index = resolve(job, &repo, &task.backup, task.tenant.as_deref()).await?;
    job.lease.begin(index.size_bytes);
    let report =
        verify(&repo, &index, task.sample.max(1), |bytes| job.lease.advance(bytes)).await?;
    if let Some(first) = report.damage.first() {
        let id = &index.id;
        let count = report.damaged;
        let first = chain(first);
        let why = format!(
            "backup {id} is damaged: {count} objects are missing or damaged: {first}; \
             make a new one: ogee backup create VOLUME --full"
        );
        return Err(TaskFailure::Final(why));
    }
    Ok(json!({"backup": index.id, "damaged": 0, "blocks": report.blocks, "bytes": report.bytes}))
}

/// Creates the repository. Fails if it already exists.
pub(super) async fn init(job: &Job<'_>, block_bytes: Option<u32>) -> Result<Value> {
    job.lease.check().await?;
    let repo = match job.location_of(job.repository)?.create(block_bytes).await {
        // An earlier owner of the task may have made it.
        Err(e) if e.kind == RepoErrorKind::RepositoryExists && job.lease.fence() > 1 => {
            job.open().await?
        }
        made => made?,
    };
    failpoint::hit("init-made");
    Ok(json!({"id": repo.id()}))
}

/// Creates one garbage collection task per day (UTC), to free the space of expired backups. All
/// instances use the same idempotency key. After a failure, the next scheduled backup retries.
pub(super) async fn gc_daily(job: &Job<'_>) {
    const DAY_MS: u64 = 24 * 3_600_000;
    let work = Work::Gc(GcTask { abandon_after_seconds: ABANDON_AFTER_SECONDS });
    let name = format!("gc of {} on day {}", job.repository, clock::unix_ms() / DAY_MS);
    let key = digest(&SHA256, name.as_bytes()).as_ref()[..KEY_BYTES].to_vec();
    let request = work.request(job.repository.to_owned(), key);
    if let Err(error) = job.cluster.mds().create_service_task(request).await {
        let repository = job.repository;
        let why = error.message;
        tracing::warn!(target: "controlpath", repository, why, "failed to queue a gc task");
    }
}

pub(super) async fn gc(job: &Job<'_>, task: &GcTask) -> Result<Value> {
    let repo = job.open().await?;
    job.lease.check().await?;
    let report = collect(&repo, Duration::from_secs(task.abandon_after_seconds)).await?;
    failpoint::hit("gc-collected");
    if report.blocks > 0 {
        let text = format!(
            "{} blocks in repository {}: no backup needs them (task {})",
            report.blocks,
            job.repository,
            job.lease.task()
        );
        record_deletion(job, DeletionKind::GarbageCollected, text).await?;
    }
    release_pins(job).await;
    Ok(json!({
        "blocks_deleted": report.blocks, "blocks_kept": report.kept_blocks, "backups_deleted": report.backups,
        "runs_given_up": report.runs_given_up, "removals_given_up": report.removals_given_up, "temporary_deleted": report.temporary,
    }))
}
