//! Calls about schedules, and the leader task that creates the tasks that are due.
//!
//! Invariant: leaders need no coordination. Each proposes runs by its own clock, and the state
//! machine creates one task per due time ([`ogee_mds_machine::schedules`]).

use super::service_tasks::work;
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::Core;
use crate::limits::SERVICE_TASKS_LISTED_MAX;
use crate::memory::leases::Leases;
use crate::snapshots::calls::refuse_twice;
use ogee_common::clock;
use ogee_common::id::ServiceTaskId;
use ogee_common::name::id_text;
use ogee_mds_machine::Step;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::info::page;
use ogee_mds_machine::limits::{SCHEDULES_MAX, SERVICE_TASKS_KEPT_MAX};
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::row::{ScheduleRow, ServiceTaskRow, ServiceTaskState};
use ogee_mds_machine::schedules::{self, ScheduleCommand};
use ogee_mds_machine::service_tasks::present_work;
use ogee_mds_machine::tx::Tx;
use ogee_proto::Work;
use ogee_proto::mds::{self, Empty};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Shortest time between two tasks of a schedule.
const SCHEDULE_EVERY_MIN: Duration = Duration::from_secs(10);
/// Longest time between two tasks of a schedule: a year.
const SCHEDULE_EVERY_MAX: Duration = Duration::from_secs(366 * 86_400);

/// How long ago a schedule last succeeded.
pub(crate) struct BackupAge {
    pub(crate) schedule: String,
    /// A lower bound if no success is on record.
    pub(crate) age_ms: u64,
    pub(crate) every_ms: u64,
}

/// Converts a schedule to its message. It shows the last task, if that is still kept.
fn shown(
    tx: &Tx<'_>,
    name: String,
    id: String,
    row: ScheduleRow,
    tasks: &[(ServiceTaskId, ServiceTaskRow)],
    leases: &Leases,
) -> Step<mds::Schedule> {
    let has_lapsed = |task, fence| leases.has_lapsed(task, fence);
    let failing = schedules::is_failing(&row, tasks, has_lapsed, clock::unix_ms());
    let last = tasks.iter().find(|(id, _)| *id == row.last_task);
    let (last_state, last_result) = last
        .map(|(_, task)| (Some(task.state.to_wire().into()), task.result.clone()))
        .unwrap_or_default();
    Ok(mds::Schedule {
        id,
        waits_for: leases.waits_for(&row.repository).unwrap_or_default(),
        name,
        work: Some(present_work(tx, &row.work, &row.sources)?.into()),
        repository: row.repository,
        every_ms: row.every_ms,
        last_due_unix_ms: row.last_due_unix_ms,
        last_task: row.last_task.0,
        created_unix_ms: row.created_unix_ms,
        last_state,
        last_result,
        failing,
    })
}

/// Creates service tasks at intervals.
pub(crate) struct Schedules {
    pub(crate) core: Arc<Core>,
    pub(crate) leases: Arc<Leases>,
}

impl Schedules {
    pub(crate) fn backup_ages(&self) -> Result<Vec<BackupAge>> {
        let (schedules, mut tasks) =
            self.core.read(|tx| Ok((schedules::by_name(tx)?, tx.all::<ServiceTaskRow>()?)))?;
        tasks.retain(|(_, task)| !task.state.is_open());
        let oldest = tasks.iter().map(|(_, task)| task.ended_unix_ms).min();
        let forgotten_until = oldest.filter(|_| tasks.len() >= SERVICE_TASKS_KEPT_MAX).unwrap_or(0);
        tasks.retain(|(_, task)| task.state == ServiceTaskState::Done);
        // In the order of ids, so the newest wins. The id finds it after a change, too.
        let by_id: HashMap<_, _> = tasks.iter().map(|(id, task)| (*id, task)).collect();
        let by_work: HashMap<_, _> = tasks
            .iter()
            .map(|(_, task)| ((&task.repository, &task.work, &task.sources), task))
            .collect();
        let age = |(schedule, (_, row)): (&String, &(String, ScheduleRow))| {
            let task = by_id.get(&row.last_task).copied();
            let task =
                task.or_else(|| by_work.get(&(&row.repository, &row.work, &row.sources)).copied());
            let at = task.map_or(row.created_unix_ms.max(forgotten_until), |t| t.ended_unix_ms);
            BackupAge {
                schedule: schedule.clone(),
                age_ms: clock::unix_ms().saturating_sub(at),
                every_ms: row.every_ms,
            }
        };
        Ok(schedules.iter().map(age).collect())
    }

    pub(crate) async fn run_schedules(&self) -> Result<()> {
        let now = clock::unix_ms();
        let due = self.core.read(|tx| {
            let rows = tx.scan::<ScheduleRow>(&(), None, SCHEDULES_MAX)?;
            rows.into_iter()
                .map(|(name, row)| Ok((name, schedules::due(tx, &row, now)?)))
                .collect::<Result<Vec<_>, _>>()
        })?;
        let mut result = Ok(());
        for (name, due) in due {
            let Some(due_unix_ms) = due else { continue };
            let command =
                Command::Schedule(ScheduleCommand::Run { name: name.clone(), due_unix_ms });
            match self.core.propose(command).await {
                Ok(_) => {
                    tracing::info!(target: "controlpath", schedule = name, due_unix_ms, "a scheduled task is due")
                }
                // Too many tasks are open. The next round retries.
                Err(error @ CallError::Refused(_)) => {
                    tracing::warn!(target: "controlpath", schedule = name, error = &error as &dyn std::error::Error, "a scheduled task waits");
                }
                // One that fails does not hold up the others.
                Err(error) => result = Err(error),
            }
        }
        result
    }

    pub(crate) async fn set_schedule(&self, r: mds::SetScheduleRequest) -> Result<mds::Schedule> {
        let mut name = names::path("name", &r.name)?;
        let mut work = work(r.work)?;
        let repository = names::name("repository", &r.repository)?;
        let range = SCHEDULE_EVERY_MIN.as_millis()..=SCHEDULE_EVERY_MAX.as_millis();
        let every_ms = r.every_ms;
        names::require(range.contains(&every_ms.into()), "interval", "10 seconds to 366 days")?;
        self.core.lead().await?;
        let volumes = work.sources().iter().map(|path| self.core.volume_at(path));
        let volumes = volumes.collect::<Result<Vec<_>>>()?;
        refuse_twice(volumes.iter().copied().zip(work.sources()))?;
        for (path, volume) in work.sources_mut().iter_mut().zip(volumes) {
            *path = id_text(volume.0);
        }
        // A volume and a group may have the same name.
        let known = self.core.read(schedules::by_name)?.remove(&name);
        let is_free = known.is_none_or(|(_, known)| known.work.kind() == work.kind());
        let why = "a schedule of another kind has it (a volume's, or a group's); remove that first";
        names::require(is_free, "name", why)?;
        match &work {
            Work::Backup(task) => name.clone_from(&task.volume),
            _ => name = names::name("name", &name)?,
        }
        let command = ScheduleCommand::Set { name: name.clone(), work, repository, every_ms };
        self.core.propose(Command::Schedule(command)).await?;
        // Another call may have deleted the schedule meanwhile.
        let found = self.schedules()?.into_iter().find(|schedule| schedule.id == name);
        Ok(found.ok_or(CommandRefusal::NoSuchSchedule { name })?)
    }

    pub(crate) async fn delete_schedule(&self, r: mds::DeleteScheduleRequest) -> Result<Empty> {
        let name = names::path("name", &r.name)?;
        self.core.lead().await?;
        let name = self.core.read(schedules::by_name)?.remove(&name).map_or(name, |(key, _)| key);
        self.core.propose(Command::Schedule(ScheduleCommand::Delete { name })).await?;
        Ok(Empty {})
    }

    pub(crate) async fn list_schedules(
        &self,
        r: mds::ListSchedulesRequest,
    ) -> Result<mds::ScheduleList> {
        self.core.lead().await?;
        let mut rows = self.schedules()?;
        rows.retain(|schedule| schedule.name > r.start_after);
        let caller = Caller::current();
        rows.retain(|schedule| {
            Work::from_wire(schedule.work.clone()).is_some_and(|work| caller.sees_task(&work))
        });
        let (schedules, more) = page(rows, SERVICE_TASKS_LISTED_MAX);
        Ok(mds::ScheduleList { schedules, more })
    }

    /// Number of schedules that need the operator's attention.
    pub(crate) fn schedules_failing(&self) -> Result<usize> {
        let has_lapsed = |task, fence| self.leases.has_lapsed(task, fence);
        self.core.read(|tx| {
            let mut rows = tx.all::<ScheduleRow>()?;
            let tasks = if rows.is_empty() { vec![] } else { tx.all::<ServiceTaskRow>()? };
            rows.retain(|(_, row)| {
                schedules::is_failing(row, &tasks, has_lapsed, clock::unix_ms())
            });
            Ok(rows.len())
        })
    }

    fn schedules(&self) -> Result<Vec<mds::Schedule>> {
        self.core.read(|tx| {
            let rows = schedules::by_name(tx)?;
            let tasks = if rows.is_empty() { vec![] } else { tx.all::<ServiceTaskRow>()? };
            rows.into_iter()
                .map(|(name, (id, row))| shown(tx, name, id, row, &tasks, &self.leases))
                .collect()
        })
    }
}
