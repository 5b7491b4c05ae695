//! Backups, policies and restores, carried out by the real snapclone service.

use super::super::audit::KnownBackup;
use super::super::operator::{OpenTask, Operator, POLL, Promise, TIMEOUT};
use super::{Outcome, unless_in_use};
use crate::cluster::REPOSITORY;
use crate::operator::{at_last, made};
use anyhow::{Result, ensure};
use ogee_common::clock;
use ogee_common::limits::BACKUP_BLOCK_BYTES_MIN;
use ogee_common::name::id_text;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, TaskState};
use ogee_snapclone::{NewRepository, RepoLocation, Repository};
use rand::RngExt;
use rand::seq::IteratorRandom;

pub(super) async fn create_repository(op: &Operator) -> Result<()> {
    let new = NewRepository { key: None, block_bytes: Some(BACKUP_BLOCK_BYTES_MIN) };
    Repository::create(op.control.repository().backend()?, new).await?;
    Ok(())
}

/// Hands the repository to a site's MDS, or changes its settings there, while tasks may be using it.
/// The workers then check the repository again, and get no tasks while others are ahead with that.
pub(super) async fn edit_repository(op: &mut Operator, _vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let mds = op.mds(site);
    // The real folder differs from run to run, which would show in the trace. All processes have
    // their own definition of the name, so they take only the repository's id from the MDS.
    let location = RepoLocation { url: "file:///repository".into(), ..RepoLocation::default() };
    let access = location.for_cluster(REPOSITORY, op.control.repository().open().await?.id());
    made(at_last(|| mds.add_repository(access.clone())).await)?;
    let name = m::RepositoryRequest { name: REPOSITORY.into() };
    let mut access = at_last(|| mds.get_repository_access(name.clone())).await?;
    access.spec.get_or_insert_default().for_tenant_volumes = op.rng.random();
    let change = m::SetRepositoryRequest { access: Some(access), confirm: true };
    Ok(unless_in_use(op, at_last(|| mds.set_repository(change.clone())).await)?.into())
}

/// Returns the id of the task, unless the MDS refuses it.
async fn start(op: &Operator, site: usize, work: &Work) -> Result<Option<u64>> {
    let (mds, request) = (op.mds(site), work.request(REPOSITORY.into(), vec![]));
    op.control.log(format_args!("{work:?} at site {site}"));
    let task = unless_in_use(op, at_last(|| mds.create_service_task(request.clone())).await)?;
    Ok(task.map(|task| task.id))
}

/// Backs up all disks of a VM together, sometimes from its secondary site.
pub(super) async fn back_up(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let is_at_secondary = op.vms[vm].is_mirrored() && op.rng.random_bool(0.3);
    let site = if is_at_secondary { 1 - op.vms[vm].site } else { op.vms[vm].site };
    let since_ms = if is_at_secondary { 0 } else { clock::unix_ms() };
    let mut volumes = Vec::from_iter(op.vms[vm].volumes[site].iter().copied().map(id_text));
    let work = if volumes.len() == 1 {
        Work::Backup(m::BackupTask { volume: volumes.remove(0), ..Default::default() })
    } else {
        Work::Group(m::GroupTask { volumes, ..Default::default() })
    };
    let Some(id) = start(op, site, &work).await? else { return Ok(Outcome::Skipped) };
    let promise = Promise::BackedUp { since_ms };
    op.tasks.push(OpenTask { vm, site, id, promise, may_fail: false });
    Ok(Outcome::Done)
}

/// Runs a policy that takes snapshots and backups of a VM, and expires the older ones.
pub(super) async fn run_policy(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let (mds, name) = (op.mds_of(vm), format!("policy{vm}"));
    let folders = vec![op.vms[vm].folder.clone()];
    let keep = Some(m::Keep { last: 2, ..Default::default() });
    let spec = m::PolicySpec {
        name: name.clone(),
        filter: Some(m::VolumeFilter { folders, ..Default::default() }),
        together: true,
        cron: "0 12 * * *".into(),
        keep_snapshots: keep,
        keep_backups: keep,
        repository: REPOSITORY.into(),
        ..Default::default()
    };
    made(at_last(|| mds.create_policy(spec.clone())).await)?;
    if op.rng.random_bool(0.5) {
        // Lowered rules delete copies at once, while the earlier runs may still be at work.
        let keep = Some(m::Keep { last: op.rng.random_range(1..=3), ..Default::default() });
        let now = at_last(|| mds.stat_policy(m::PolicyRequest { name: name.clone() })).await?;
        let spec =
            now.spec.map(|it| m::PolicySpec { keep_snapshots: keep, keep_backups: keep, ..it });
        let update =
            m::UpdatePolicyRequest { id: now.id, revision: now.revision, spec, confirm: true };
        at_last(|| mds.update_policy(update.clone())).await?;
    }
    at_last(|| mds.run_policy(m::PolicyRequest { name: name.clone() })).await?;
    Ok(Outcome::Done)
}

/// A backup of the VM that no policy can expire while it is being restored.
fn choose_backup(op: &mut Operator, vm: usize) -> Option<KnownBackup> {
    let is_kept = |known: &&KnownBackup| known.vm == vm && known.index.retention.is_none();
    op.audit.backups.iter().filter(is_kept).choose(&mut op.rng).cloned()
}

/// Restores a backup, lazily or completely, and returns whether the volume is usable now.
async fn restore_to(
    op: &mut Operator,
    site: usize,
    backup: &KnownBackup,
    task: m::RestoreTask,
) -> Result<bool> {
    let backup = backup.index.id.to_string();
    let task = m::RestoreTask { backup, lazy: op.rng.random_bool(0.6), ..task };
    let is_moving = |open: &OpenTask| matches!(open.promise, Promise::Moved { .. });
    let may_be_overtaken = task.replace && op.tasks.iter().any(is_moving);
    let Some(id) = start(op, site, &Work::Restore(task)).await? else { return Ok(false) };
    let began = clock::now();
    loop {
        if let Some(task) = op.ended_task(site, id).await? {
            // A restore in place cannot complete once a move has taken the volume to another pool.
            let is_overtaken = may_be_overtaken && task.result.contains("run the restore again");
            let is_done = task.state() == TaskState::Done;
            ensure!(is_done || is_overtaken, "the restore has failed: {}", task.result);
            return Ok(is_done);
        }
        ensure!(began.elapsed() < TIMEOUT, "the restore does not end");
        tokio::time::sleep(POLL).await;
    }
}

/// Restores a backup as a new VM at either site.
pub(super) async fn restore(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let site = op.rng.random_range(0..op.clients.len());
    let (Some(new), Some(backup)) = (op.plan_vm(site), choose_backup(op, vm)) else {
        return Ok(Outcome::Skipped);
    };
    // A slow hydration leaves time for other actions to meet the lazy volume.
    let throttle = if op.rng.random_bool(0.5) { 128 << 10 } else { 0 };
    let task = m::RestoreTask { volume: new.path_of(0), throttle, ..Default::default() };
    if !restore_to(op, site, &backup, task).await? {
        return Ok(Outcome::Skipped);
    }
    op.add_vm(new, &[(0, backup.content)]).await.map(|_| Outcome::Done)
}

pub(super) async fn restore_in_place(op: &mut Operator, vm: usize) -> Result<Outcome> {
    let Some(backup) = choose_backup(op, vm) else { return Ok(Outcome::Skipped) };
    op.shut_down(vm).await?;
    let site = op.vms[vm].site;
    let volume = id_text(op.vms[vm].disks()[backup.disk]);
    let task = m::RestoreTask { volume, replace: true, ..Default::default() };
    if !restore_to(op, site, &backup, task).await? {
        return op.require_current(vm, site).await.map(|()| Outcome::Skipped);
    }
    op.vms[vm].guest.timeline.borrow_mut().replace(&[(backup.disk, backup.content)]);
    op.require_current(vm, site).await.map(|()| Outcome::Done)
}
