//! Creates, takes, cancels and ends service tasks. [`super`] states the invariants.

use crate::access::quotas;
use crate::limits::{SERVICE_TASKS_KEPT_MAX, SERVICE_TASKS_OPEN_MAX};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::service_tasks::rows::{
    EndedServiceTaskRow, Lane, LaneRow, OpenServiceTaskRow, QueuedTaskRow, ServiceTaskKeyRow,
    ServiceTaskRow, ServiceTaskState as State, TaskTenantRow, TenantTasksRow,
};
use crate::service_tasks::{ServiceTaskHolder, TaskEnd};
use crate::tx::Tx;
use crate::{Step, notify, pool_moves, service_tasks, snapshots, unless_refused};
use ogee_common::id::{ServiceTaskId, VolumeId};
use ogee_common::name::id_text;
use ogee_proto::Work;
use ogee_proto::mds::BackupTask;
use serde::{Deserialize, Serialize};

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
            service_tasks::sources_of(tx, work)?,
            repository,
            Requester { key: *key, tenant },
            now_unix_ms,
        )?,
        ServiceTaskCommand::Cancel { task } => cancel(tx, *task, now_unix_ms)?,
        &ServiceTaskCommand::Take { task, owner, fence } => {
            take(tx, task, owner, fence, now_unix_ms)?
        }
        &ServiceTaskCommand::Note { holder, ref note, done, total } => {
            let row = service_tasks::held(tx, holder)?;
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
    tx.put(&service_tasks::queue_key(task, &row), &QueuedTaskRow(task));
    if let Some(key) = key {
        tx.put(&key, &ServiceTaskKeyRow(task));
    }
    Ok(task)
}

fn count_open(tx: &mut Tx<'_>, task: ServiceTaskId, lane: Lane, tenant: Option<&str>) -> Step<()> {
    if let Some(tenant) = tenant.map(str::to_owned) {
        let mut own: TenantTasksRow = tx.get(&tenant)?.unwrap_or_default();
        own.open += 1;
        quotas::check_tasks(tx, &tenant, own.open)?;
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

/// Cancelling a task that has ended is a no-op.
pub(crate) fn cancel(
    tx: &mut Tx<'_>,
    task: ServiceTaskId,
    now_unix_ms: u64,
) -> Step<ServiceTaskId> {
    let row = service_tasks::find(tx, task)?;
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

/// Fails all open restores without running their cleanup, as part of a metadata recovery. A restore
/// may have finished after the copy was made, and resuming or undoing it would destroy what a guest
/// has written since.
pub fn fail_restores(tx: &mut Tx<'_>, now_unix_ms: u64) -> Step<Vec<ServiceTaskId>> {
    let mut failed = vec![];
    for (task, row) in service_tasks::open(tx)? {
        if matches!(row.work, Work::Restore(_)) {
            let result =
                "the metadata was recovered; this restore may have ended before".to_owned();
            ended(tx, task, ServiceTaskRow { state: State::Failed, result, ..row }, now_unix_ms)?;
            failed.push(task);
        }
    }
    Ok(failed)
}

/// Takes a task for `owner`. A retry by the current owner succeeds, because the first reply may
/// have been lost.
fn take(
    tx: &mut Tx<'_>,
    task: ServiceTaskId,
    owner: u64,
    fence: u64,
    now_unix_ms: u64,
) -> Step<ServiceTaskId> {
    let mut row = service_tasks::find(tx, task)?;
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
    let known = service_tasks::find(tx, holder.task)?;
    if known.owner == holder.owner && known.fence == holder.fence && Some(known.state) == wanted {
        return Ok(holder.task);
    }
    let mut row = service_tasks::held(tx, holder)?;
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
    pool_moves::cleanup::task_ends(tx, task, &row, now_unix_ms)?;
    notify::task_ends(tx, task, &row)?;
    let lane = Lane::of(&row.work) as u8;
    tx.delete::<QueuedTaskRow>(&service_tasks::queue_key(task, &row));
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
