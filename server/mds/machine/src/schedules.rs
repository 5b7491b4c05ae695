//! Schedules: service tasks that are created periodically.
//!
//! Due times are the multiples of the interval since 1970, so all leaders agree on them. The leader
//! proposes a run by its own clock. The state machine creates the task and advances the last due
//! time atomically. Invariants:
//! - Each due time gets at most one task, however often it is proposed.
//! - No task is created while the schedule's previous task is open.
//! - Several missed due times (no leader, no snapclone) result in one task.
//! - A last due time more than one interval ahead came from a fast clock and is ignored.
//!
//! A schedule knows its volumes by id. Its key is `id:N` for one volume, or its group's name.

use super::row::{ScheduleRow, ServiceTaskRow, ServiceTaskState};
use super::service_tasks;
use super::{CommandOutcome, CommandRefusal, Step, Tx, namespace, unless_refused};
use crate::limits::SCHEDULES_MAX;
use ogee_common::id::ServiceTaskId;
use ogee_common::name::parse_id;
use ogee_proto::Work;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Commands on schedules. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleCommand {
    /// Creates or updates a schedule. It first runs at the next due time.
    Set { name: String, work: Work, repository: String, every_ms: u64 },
    /// Deletes a schedule but keeps its tasks.
    Delete { name: String },
    /// Creates the task for a due time.
    Run { name: String, due_unix_ms: u64 },
}

/// Carries out a command. Fails with `NotFound` or `Limit`.
pub fn run(tx: &mut Tx<'_>, command: &ScheduleCommand, now_unix_ms: u64) -> Step {
    match command {
        ScheduleCommand::Set { name, work, repository, every_ms } => {
            let sources = service_tasks::sources_of(tx, work)?;
            let row = ScheduleRow {
                work: service_tasks::present_work(tx, work, &sources)?,
                sources,
                repository: repository.clone(),
                every_ms: *every_ms,
                last_due_unix_ms: before(*every_ms, now_unix_ms),
                last_task: ServiceTaskId(0),
                created_unix_ms: now_unix_ms,
            };
            set(tx, name, row)?;
        }
        ScheduleCommand::Delete { name } => {
            tx.get::<ScheduleRow>(name)?
                .ok_or_else(|| CommandRefusal::NoSuchSchedule { name: name.clone() })?;
            tx.delete::<ScheduleRow>(name);
        }
        ScheduleCommand::Run { name, due_unix_ms } => {
            if let Some(row) = tx.get::<ScheduleRow>(name)?
                && due(tx, &row, now_unix_ms)? == Some(*due_unix_ms)
            {
                let last_task = service_tasks::create(
                    tx,
                    &row.work,
                    row.sources.clone(),
                    &row.repository,
                    None,
                    now_unix_ms,
                )?;
                tx.put(name, &ScheduleRow { last_due_unix_ms: *due_unix_ms, last_task, ..row });
            }
        }
    }
    Ok(CommandOutcome::Done)
}

/// All schedules with their keys, by what people call them now. A volume's schedule has that
/// volume's path, or `id:N` if the path could mean another volume or a group.
pub fn by_name(tx: &Tx<'_>) -> Step<BTreeMap<String, (String, ScheduleRow)>> {
    let mut all = BTreeMap::new();
    for (key, row) in tx.all::<ScheduleRow>()? {
        let mut name = key.clone();
        if let Some(own) = parse_id(&key)
            && let [path] = service_tasks::present_work(tx, &row.work, &row.sources)?.sources()
            && unless_refused(namespace::volume(tx, path))?.is_none_or(|(id, _)| id.0 == own)
            && !tx.has::<ScheduleRow>(path)?
            && !all.contains_key(path)
        {
            name.clone_from(path);
        }
        all.insert(name, (key, row));
    }
    Ok(all)
}

/// The due time that needs a task now, if any.
pub fn due(tx: &Tx<'_>, row: &ScheduleRow, now_unix_ms: u64) -> Step<Option<u64>> {
    let due = before(row.every_ms, now_unix_ms);
    let was_ahead = row.last_due_unix_ms > now_unix_ms.saturating_add(row.every_ms);
    if due <= row.last_due_unix_ms && !was_ahead {
        return Ok(None);
    }
    let last = tx.get::<ServiceTaskRow>(&row.last_task)?;
    Ok(last.is_none_or(|task| !task.state.is_open()).then_some(due))
}

/// Whether a schedule needs attention: it has not succeeded since a task failed, or no daemon works
/// on its task although the next is due. `tasks` are all that are kept, by id. `has_lapsed` tells
/// whether the owner with a fence has stopped renewing its lease on a task.
pub fn is_failing(
    row: &ScheduleRow,
    tasks: &[(ServiceTaskId, ServiceTaskRow)],
    has_lapsed: impl Fn(ServiceTaskId, u64) -> bool,
    now_unix_ms: u64,
) -> bool {
    let is_overdue = before(row.every_ms, now_unix_ms) > row.last_due_unix_ms;
    let mut own = tasks.iter().rev().filter(|(id, task)| {
        let is_same_work = task.repository == row.repository
            && task.work == row.work
            && task.sources == row.sources;
        *id == row.last_task || (*id < row.last_task && is_same_work)
    });
    let verdict = own.find_map(|(id, task)| match task.state {
        ServiceTaskState::Done => Some(false),
        ServiceTaskState::Failed => Some(true),
        ServiceTaskState::Cancelled => None,
        ServiceTaskState::Queued | ServiceTaskState::Running | ServiceTaskState::Cancelling => {
            let is_unattended = task.owner == 0 || has_lapsed(*id, task.fence);
            (is_overdue && is_unattended).then_some(true)
        }
    });
    verdict.unwrap_or(false)
}

/// The last multiple of the interval.
fn before(every_ms: u64, now_unix_ms: u64) -> u64 {
    now_unix_ms - now_unix_ms % every_ms.max(1)
}

/// Stores a schedule. If it replaces one, it keeps that one's history.
fn set(tx: &mut Tx<'_>, name: &String, mut row: ScheduleRow) -> Step<()> {
    if let Some(known) = tx.get::<ScheduleRow>(name)? {
        row.last_task = known.last_task;
        row.created_unix_ms = known.created_unix_ms;
        if known.every_ms == row.every_ms {
            row.last_due_unix_ms = known.last_due_unix_ms;
        }
    } else if tx.scan::<ScheduleRow>(&(), None, SCHEDULES_MAX)?.len() >= SCHEDULES_MAX {
        return Err(CommandRefusal::TooManySchedules.into());
    }
    tx.put(name, &row);
    Ok(())
}
