//! Service tasks: durable work items (backups, restores, ...) that outlive the daemon running them.
//!
//! [`super::row::ServiceTaskState`] has the state diagram. A daemon takes a task, which raises the
//! task's fence. Each later command carries owner and fence, and fails once another daemon has
//! taken the task. Invariants:
//! - If two instances assume that they own a task, the fence lets at most one change it.
//! - An owner cannot change a task after it has released or ended it.
//! - A task ends as cancelled only if cancellation was requested.
//! - A task knows the volumes to back up by id, so a rename or a reused name does not redirect it.
//! - An idempotency key creates one task, as long as that task is kept.
//! - Each [`Lane`] and each tenant keeps at most [`SERVICE_TASKS_KEPT_MAX`] ended tasks.
//! - No command reads more rows because many tasks are open.
//!
//! This module has no timeouts and does not carry out tasks. The leader decides whether an owner is
//! alive. A wrong decision wastes work but is safe.

use super::row::{
    Counter, EndedServiceTaskRow, Lane, LaneRow, LayerRow, OpenServiceTaskRow, QueuedTaskRow,
    ServiceTaskKeyRow, ServiceTaskRow, ServiceTaskState as State, TaskTenantRow, TenantTasksRow,
    VolumeRow,
};
use super::{
    CommandOutcome, CommandRefusal, Step, Tx, namespace, snapshots, tenants, unless_refused,
};
use crate::limits::{SERVICE_TASKS_KEPT_MAX, SERVICE_TASKS_OPEN_MAX};
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId};
use ogee_common::name::{id_text, is_staging};
use ogee_proto::Work;
use ogee_proto::mds::BackupTask;
use serde::{Deserialize, Serialize};

/// A daemon's claim to own a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTaskHolder {
    pub task: ServiceTaskId,
    /// The instance, never 0.
    pub owner: u64,
    /// The fence that it got when it took the task.
    pub fence: u64,
}

/// How an owner finishes with a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskEnd {
    Done,
    Failed,
    /// The owner has undone its work after a cancellation.
    Cancelled,
    /// Another daemon may resume the task.
    Released,
}

/// Commands on service tasks. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceTaskCommand {
    /// Creates a task. `key` makes this idempotent.
    Create { work: Work, repository: String, key: Option<[u8; 16]> },
    /// Requests cancellation.
    Cancel { task: ServiceTaskId },
    /// Takes a task if its fence still equals `fence`.
    Take { task: ServiceTaskId, owner: u64, fence: u64 },
    /// Saves the progress and the state that the next owner needs.
    Note { holder: ServiceTaskHolder, note: String, done: u64, total: u64 },
    /// Ends or releases a task.
    End { holder: ServiceTaskHolder, end: TaskEnd, result: String },
}

/// Carries out a command, which a member of `tenant` may have asked for.
///
/// # Errors
/// `NotFound`, `AlreadyExists` (a key of another task), `Limit`, `Fenced`, `Unavailable` (taken
/// meanwhile), `InvalidArgument`.
pub fn run(
    tx: &mut Tx<'_>,
    command: &ServiceTaskCommand,
    tenant: Option<&str>,
    now_unix_ms: u64,
) -> Step {
    let task = match command {
        ServiceTaskCommand::Create { work, repository, key } => create(
            tx,
            work,
            sources_of(tx, work)?,
            repository,
            Requester { key: *key, tenant },
            now_unix_ms,
        )?,
        ServiceTaskCommand::Cancel { task } => cancel(tx, *task, now_unix_ms)?,
        &ServiceTaskCommand::Take { task, owner, fence } => {
            take(tx, task, owner, fence, now_unix_ms)?
        }
        &ServiceTaskCommand::Note { holder, ref note, done, total } => {
            let row = held(tx, holder)?;
            tx.put(&holder.task, &ServiceTaskRow { note: note.clone(), done, total, ..row });
            holder.task
        }
        ServiceTaskCommand::End { holder, end, result } => {
            end_by(tx, *holder, *end, result, now_unix_ms)?
        }
    };
    // A task that just ended still has its row, because the most recently ended tasks are kept.
    let row = tx.expect(&task)?;
    Ok(CommandOutcome::ServiceTask(Box::new((task, row))))
}

/// Looks up a task, or fails with `NotFound`.
pub fn find(tx: &Tx<'_>, task: ServiceTaskId) -> Step<ServiceTaskRow> {
    Ok(tx.get(&task)?.ok_or(CommandRefusal::NoSuchServiceTask(task))?)
}

/// The task, if `holder` owns it and it has not ended. Fails with `NotFound` or `Fenced`.
pub fn held(tx: &Tx<'_>, holder: ServiceTaskHolder) -> Step<ServiceTaskRow> {
    let row = find(tx, holder.task)?;
    if row.owner == holder.owner && row.fence == holder.fence && row.state.is_open() {
        return Ok(row);
    }
    Err(CommandRefusal::ServiceTaskFenced { task: holder.task, fence: row.fence }.into())
}

/// Fails with `Fenced` if `path` is for the staging volume of a restore task that has ended. A worker
/// that wakes up late would create it, and nobody would delete it.
pub(crate) fn refuse_late_staging(tx: &Tx<'_>, path: &str) -> Step<()> {
    let tag = path.rsplit('-').next().filter(|_| is_staging(path));
    if let Some(task) = tag.and_then(|tag| tag.parse().ok()).map(ServiceTaskId)
        && let Some(row) = tx.get::<ServiceTaskRow>(&task)?
        && matches!(row.work, Work::Restore(_))
        && !row.state.is_open()
    {
        return Err(CommandRefusal::ServiceTaskFenced { task, fence: row.fence }.into());
    }
    Ok(())
}

/// Tasks that have not ended, oldest first.
pub fn open(tx: &Tx<'_>) -> Step<Vec<(ServiceTaskId, ServiceTaskRow)>> {
    let ids = tx.all::<OpenServiceTaskRow>()?;
    ids.into_iter().map(|(id, OpenServiceTaskRow)| Ok((id, tx.expect(&id)?))).collect()
}

/// The volumes that are at [`Work::sources`] now. A missing one is 0, which fails the task.
pub fn sources_of(tx: &Tx<'_>, work: &Work) -> Step<Vec<VolumeId>> {
    let mut sources = vec![];
    for path in work.sources() {
        let found = unless_refused(namespace::volume_even_if_deleted(tx, path))?;
        sources.push(found.map_or(VolumeId(0), |(id, _)| id));
    }
    Ok(sources)
}

/// The work with the paths that its volumes have now. That of a deleted volume stays as it is.
pub fn present_work(tx: &Tx<'_>, work: &Work, sources: &[VolumeId]) -> Step<Work> {
    let update = |path: &mut String, volume: &VolumeId| -> Step<()> {
        if let Some(row) = tx.get::<VolumeRow>(volume)?.filter(|row| !row.is_deleted()) {
            *path = namespace::path_of(tx, &row)?;
        }
        Ok(())
    };
    let mut work = work.clone();
    for (path, volume) in work.sources_mut().iter_mut().zip(sources) {
        update(path, volume)?;
    }
    if let Work::Hydrate(task) = &mut work
        && let Some(layer) = tx.get::<LayerRow>(&LayerId(task.layer))?
    {
        update(&mut task.volume, &layer.volume)?;
    }
    Ok(work)
}

/// Who asks for a task. The default is the MDS itself.
#[derive(Debug, Clone, Copy, Default)]
pub struct Requester<'a> {
    pub key: Option<[u8; 16]>,
    pub tenant: Option<&'a str>,
}

/// Creates a task, or returns the existing one if `key` is known. Fails with `AlreadyExists` (the
/// key of another task), or with `Limit`.
pub fn create(
    tx: &mut Tx<'_>,
    work: &Work,
    sources: Vec<VolumeId>,
    repository: &str,
    Requester { key, tenant }: Requester<'_>,
    now_unix_ms: u64,
) -> Step<ServiceTaskId> {
    if let Some(key) = key
        && let Some(ServiceTaskKeyRow(task)) = tx.get(&key)?
    {
        let row: ServiceTaskRow = tx.expect(&task)?;
        if row.work != *work || row.repository != repository {
            return Err(CommandRefusal::ServiceTaskKeyTaken(task).into());
        }
        return Ok(task);
    }
    let task = ServiceTaskId(tx.next_id(Counter::ServiceTask)?);
    count_open(tx, task, Lane::of(work), tenant)?;
    let source_snapshot = match (work, &sources[..]) {
        (Work::Backup(BackupTask { snapshot: Some(name), .. }), [volume]) => {
            unless_refused(snapshots::find(tx, &id_text(volume.0), name))?.map(|(id, _)| id)
        }
        _ => None,
    };
    let row = ServiceTaskRow {
        work: work.clone(),
        repository: repository.to_owned(),
        sources,
        source_snapshot,
        state: State::Queued,
        owner: 0,
        fence: 0,
        note: String::new(),
        result: String::new(),
        done: 0,
        total: 0,
        created_unix_ms: now_unix_ms,
        started_unix_ms: 0,
        ended_unix_ms: 0,
        key,
    };
    tx.put(&task, &row);
    tx.put(&task, &OpenServiceTaskRow);
    tx.put(&queue_key(task, &row), &QueuedTaskRow(task));
    if let Some(key) = key {
        tx.put(&key, &ServiceTaskKeyRow(task));
    }
    Ok(task)
}

fn count_open(tx: &mut Tx<'_>, task: ServiceTaskId, lane: Lane, tenant: Option<&str>) -> Step<()> {
    if let Some(tenant) = tenant.map(str::to_owned) {
        let mut own: TenantTasksRow = tx.get(&tenant)?.unwrap_or_default();
        own.open += 1;
        tenants::check_tasks(tx, &tenant, own.open)?;
        tx.put(&tenant, &own);
        tx.put(&task, &TaskTenantRow(tenant));
        return Ok(());
    }
    let counts: LaneRow = tx.get(&(lane as u8))?.unwrap_or_default();
    if counts.open >= SERVICE_TASKS_OPEN_MAX && matches!(lane, Lane::Asked | Lane::Hydrate) {
        return Err(CommandRefusal::TooManyServiceTasks.into());
    }
    tx.put(&(lane as u8), &LaneRow { open: counts.open + 1, ..counts });
    Ok(())
}

/// Cancels the open tasks that a tenant has asked for.
pub(crate) fn cancel_of_tenant(tx: &mut Tx<'_>, tenant: &str, now_unix_ms: u64) -> Step<()> {
    for (task, _) in tx.all::<TaskTenantRow>()?.into_iter().filter(|(_, row)| row.0 == tenant) {
        cancel(tx, task, now_unix_ms)?;
    }
    Ok(())
}

pub(crate) fn queue_key(task: ServiceTaskId, row: &ServiceTaskRow) -> String {
    format!("{}{:016x}", Lane::of(&row.work).queue(&row.repository), task.0)
}

/// Cancelling a task that has ended is a no-op.
pub(crate) fn cancel(
    tx: &mut Tx<'_>,
    task: ServiceTaskId,
    now_unix_ms: u64,
) -> Step<ServiceTaskId> {
    let row = find(tx, task)?;
    let needs_no_owner = row.fence == 0 || matches!(row.work, Work::Move(_));
    match row.state {
        State::Queued | State::Running if needs_no_owner => {
            ended(tx, task, ServiceTaskRow { state: State::Cancelled, ..row }, now_unix_ms)?;
        }
        State::Queued | State::Running => {
            tx.put(&task, &ServiceTaskRow { state: State::Cancelling, ..row });
        }
        State::Cancelling | State::Done | State::Failed | State::Cancelled => {}
    }
    Ok(task)
}

/// Ends all open restores without their cleanup, for a recovery of the metadata. One may have ended
/// after the copy was made. To resume or undo it would destroy what a guest has written since.
pub fn fail_restores(tx: &mut Tx<'_>, now_unix_ms: u64) -> Step<Vec<ServiceTaskId>> {
    let mut failed = vec![];
    for (task, row) in open(tx)? {
        if matches!(row.work, Work::Restore(_)) {
            let result =
                "the metadata was recovered; this restore may have ended before".to_owned();
            ended(tx, task, ServiceTaskRow { state: State::Failed, result, ..row }, now_unix_ms)?;
            failed.push(task);
        }
    }
    Ok(failed)
}

/// A retry by the current owner succeeds, because the first answer may have been lost.
fn take(
    tx: &mut Tx<'_>,
    task: ServiceTaskId,
    owner: u64,
    fence: u64,
    now_unix_ms: u64,
) -> Step<ServiceTaskId> {
    let mut row = find(tx, task)?;
    if row.owner == owner && row.fence == fence + 1 && row.state.is_open() {
        return Ok(task);
    }
    if row.fence != fence || !row.state.is_open() {
        return Err(CommandRefusal::ServiceTaskTaken(task).into());
    }
    row.owner = owner;
    row.fence = fence + 1;
    if row.state == State::Queued {
        row.state = State::Running;
    }
    if row.started_unix_ms == 0 {
        row.started_unix_ms = now_unix_ms;
    }
    tx.put(&task, &row);
    Ok(task)
}

fn end_by(
    tx: &mut Tx<'_>,
    holder: ServiceTaskHolder,
    end: TaskEnd,
    result: &str,
    now_unix_ms: u64,
) -> Step<ServiceTaskId> {
    let wanted = match end {
        TaskEnd::Done => Some(State::Done),
        TaskEnd::Failed => Some(State::Failed),
        TaskEnd::Cancelled => Some(State::Cancelled),
        TaskEnd::Released => None,
    };
    let known = find(tx, holder.task)?;
    if known.owner == holder.owner && known.fence == holder.fence && Some(known.state) == wanted {
        return Ok(holder.task);
    }
    let mut row = held(tx, holder)?;
    if end == TaskEnd::Cancelled && row.state != State::Cancelling {
        return Err(CommandRefusal::ServiceTaskNotCancelled(holder.task).into());
    }
    result.clone_into(&mut row.result);
    match wanted {
        Some(state) => ended(tx, holder.task, ServiceTaskRow { state, ..row }, now_unix_ms)?,
        None => {
            row.owner = 0;
            if row.state == State::Running {
                row.state = State::Queued;
            }
            tx.put(&holder.task, &row);
        }
    }
    Ok(holder.task)
}

/// Records that a task has ended, and evicts the oldest ended task if there are too many.
pub(crate) fn ended(
    tx: &mut Tx<'_>,
    task: ServiceTaskId,
    row: ServiceTaskRow,
    now_unix_ms: u64,
) -> Step<()> {
    super::pool_moves::task_ends(tx, task, &row)?;
    super::notify::task_ends(tx, task, &row)?;
    let lane = Lane::of(&row.work) as u8;
    tx.delete::<QueuedTaskRow>(&queue_key(task, &row));
    tx.put(&task, &ServiceTaskRow { ended_unix_ms: now_unix_ms, ..row });
    tx.delete::<OpenServiceTaskRow>(&task);
    if let Some(TaskTenantRow(tenant)) = tx.get(&task)? {
        tx.delete::<TaskTenantRow>(&task);
        let mut own: TenantTasksRow = tx.expect(&tenant)?;
        own.open -= 1;
        own.ended.push_back(task);
        if own.ended.len() as u64 > SERVICE_TASKS_KEPT_MAX
            && let Some(oldest) = own.ended.pop_front()
        {
            forget(tx, oldest)?;
        }
        tx.put(&tenant, &own);
        return Ok(());
    }
    let LaneRow { open, ended } = tx.expect(&lane)?;
    tx.put(&lane, &LaneRow { open: open - 1, ended: ended + 1 });
    tx.put(&(lane, ended), &EndedServiceTaskRow(task));
    if let Some(order) = ended.checked_sub(SERVICE_TASKS_KEPT_MAX)
        && let Some(EndedServiceTaskRow(oldest)) = &tx.get(&(lane, order))?
    {
        forget(tx, *oldest)?;
        tx.delete::<EndedServiceTaskRow>(&(lane, order));
    }
    Ok(())
}

fn forget(tx: &mut Tx<'_>, task: ServiceTaskId) -> Step<()> {
    if let Some(key) = tx.expect::<ServiceTaskRow>(&task)?.key {
        tx.delete::<ServiceTaskKeyRow>(&key);
    }
    tx.delete::<ServiceTaskRow>(&task);
    Ok(())
}
