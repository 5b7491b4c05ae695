//! Calls about service tasks. Users create, list and cancel them; daemons take, renew and end them.
//!
//! Invariants: a renewal changes no row, so hundreds of owners add no log traffic. It is a lease
//! read, so it fails as soon as another daemon has taken the task. A daemon gets a task only if the
//! task has no owner, or its owner has been silent for `SERVICE_TASK_LEASE`.
//! The state machine resolves concurrent takes.

use super::queues::{Queues, Worker};
use crate::call::caller::Caller;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::Core;
use crate::limits::SERVICE_TASKS_LISTED_MAX;
use crate::memory::leases::{Leases, TaskProgress};
use crate::repositories::Repositories;
use ogee_common::id::ServiceTaskId;
use ogee_common::limits::{SERVICE_TASK_CHOICES_MAX, SERVICE_TASK_TEXT_BYTES_MAX};
use ogee_mds_machine::Step;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_machine::policies::runs;
use ogee_mds_machine::refusal::CommandRefusal;
use ogee_mds_machine::service_tasks;
use ogee_mds_machine::service_tasks::commands::ServiceTaskCommand;
use ogee_mds_machine::service_tasks::rows::{OpenServiceTaskRow, ServiceTaskRow};
use ogee_mds_machine::service_tasks::{ServiceTaskHolder, TaskEnd};
use ogee_mds_machine::tx::Tx;
use ogee_mds_machine::volumes::info::page;
use ogee_proto::{Work, mds};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;

/// A worker that has lost so many races for tasks in one call asks again later.
const RACES_MAX: usize = 256;
/// The maximum length of the text that says what a task waits for. It is short because listings
/// include it for each task.
const WAIT_TEXT_BYTES_MAX: usize = 512;

fn task_id(id: u64) -> Result<ServiceTaskId> {
    Ok(ServiceTaskId(names::id("task", id)?))
}

pub(crate) fn holder(holder: Option<mds::TaskHolder>) -> Result<ServiceTaskHolder> {
    let wanted = "task, owner and fence";
    let holder = holder.ok_or(CallError::Argument { what: "holder", wanted })?;
    let owner = names::id("owner", holder.owner)?;
    let task = task_id(holder.id)?;
    let fence = names::id("fence", holder.fence)?;
    Ok(ServiceTaskHolder { task, owner, fence })
}

fn work(field: Option<mds::TaskWork>) -> Result<Work> {
    let wanted = "one that this MDS knows, with all its arguments; upgrade the MDS";
    let work = Work::from_wire(field).ok_or(CallError::Argument { what: "kind", wanted })?;
    names::require(
        work.encoded_len() <= SERVICE_TASK_TEXT_BYTES_MAX,
        "arguments",
        "at most 4 KiB",
    )?;
    Ok(work)
}

fn text(what: &'static str, text: String) -> Result<String> {
    names::require(text.len() <= SERVICE_TASK_TEXT_BYTES_MAX, what, "at most 4 KiB")?;
    Ok(text)
}

fn lost_race(refusal: &CommandRefusal) -> bool {
    matches!(refusal, CommandRefusal::ServiceTaskTaken(_) | CommandRefusal::NoSuchServiceTask(_))
}

fn choices<T: Eq + Hash>(what: &'static str, list: Vec<T>) -> Result<HashSet<T>> {
    names::at_most(SERVICE_TASK_CHOICES_MAX, what, list.len())?;
    Ok(list.into_iter().collect())
}

/// The queue of service tasks.
pub(crate) struct ServiceTasks {
    pub(crate) core: Arc<Core>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) repositories: Arc<Repositories>,
    pub(crate) queues: Mutex<Queues>,
}

impl ServiceTasks {
    /// Converts a task to its message, with the owner's latest progress.
    pub(crate) fn shown(
        &self,
        (id, row): (ServiceTaskId, ServiceTaskRow),
    ) -> Result<mds::ServiceTask> {
        let noted = TaskProgress { done: row.done, total: row.total };
        let far = if row.state.is_open() { self.leases.far(id, row.fence) } else { None };
        let far = far.unwrap_or(noted);
        let waits_for = row.state.is_open().then(|| self.leases.task_waits_for(id, &row)).flatten();
        let work = self.present_work(&row)?;
        Ok(mds::ServiceTask {
            source_snapshot: row.source_snapshot.map_or(0, |id| id.0),
            waits_for: waits_for.unwrap_or_default(),
            bandwidth: self.core.read(|tx| runs::bandwidth_share(tx, &row.work))?,
            id: id.0,
            work: Some(work.into()),
            repository: row.repository,
            sources: row.sources.iter().map(|volume| volume.0).collect(),
            state: row.state.to_wire().into(),
            owner: row.owner,
            fence: row.fence,
            note: row.note,
            result: row.result,
            done: far.done,
            total: far.total,
            created_unix_ms: row.created_unix_ms,
            started_unix_ms: row.started_unix_ms,
            ended_unix_ms: row.ended_unix_ms,
        })
    }

    fn present_work(&self, row: &ServiceTaskRow) -> Result<Work> {
        self.core.read(|tx| service_tasks::present_work(tx, &row.work, &row.sources))
    }

    async fn change(&self, command: ServiceTaskCommand) -> Result<(ServiceTaskId, ServiceTaskRow)> {
        match self.core.propose(Command::ServiceTask(command)).await? {
            CommandOutcome::ServiceTask(task) => Ok(*task),
            _ => Err(CallError::OTHER_OUTCOME),
        }
    }

    pub(crate) async fn create_service_task(
        &self,
        r: mds::CreateServiceTaskRequest,
    ) -> Result<mds::ServiceTask> {
        let key = if r.key.is_empty() { None } else { Some(names::uuid("key", &r.key)?) };
        let work = work(r.work)?;
        names::require(work.policy().is_none(), "task", "for that of a policy: ogee policy run")?;
        names::require(!matches!(work, Work::Move(_)), "task", "for a move: ogee volume move")?;
        let repository = names::name("repository", &r.repository)?;
        // Skip the check for a hydrate task. It takes the name from its volume, whose restore has
        // already opened the repository.
        if !matches!(work, Work::Hydrate(_)) {
            self.repositories.require_known(&repository).await?;
        }
        let command = ServiceTaskCommand::Create { work, repository, key };
        self.shown(self.change(command).await?)
    }

    pub(crate) async fn stat_service_task(
        &self,
        r: mds::ServiceTaskRequest,
    ) -> Result<mds::ServiceTask> {
        let id = task_id(r.id)?;
        self.core.lead().await?;
        let row = self.core.read(|tx| service_tasks::find(tx, id))?;
        self.shown((id, row))
    }

    pub(crate) async fn list_service_tasks(
        &self,
        r: mds::ListServiceTasksRequest,
    ) -> Result<mds::ServiceTaskList> {
        let limit = match r.limit as usize {
            0 => SERVICE_TASKS_LISTED_MAX,
            n => n.min(SERVICE_TASKS_LISTED_MAX),
        };
        self.core.lead().await?;
        let caller = Caller::current();
        let mut after = ServiceTaskId(r.start_after);
        let mut tasks = vec![];
        while tasks.len() <= limit {
            let rows = self.core.read(|tx| {
                if !r.open {
                    return Ok(tx.scan::<ServiceTaskRow>(&(), Some(&after), limit + 1)?);
                }
                let ids = tx.scan::<OpenServiceTaskRow>(&(), Some(&after), limit + 1)?;
                ids.into_iter().map(|(id, _)| Ok((id, tx.expect(&id)?))).collect()
            })?;
            let Some((last, _)) = rows.last() else { break };
            after = *last;
            for (id, row) in rows {
                if self.core.read(|tx| caller.sees_task(tx, &row))? {
                    tasks.push(self.shown((id, row))?);
                }
            }
            tokio::task::yield_now().await;
        }
        let (tasks, more) = page(tasks, limit);
        Ok(mds::ServiceTaskList { tasks, more })
    }

    pub(crate) async fn cancel_service_task(
        &self,
        r: mds::ServiceTaskRequest,
    ) -> Result<mds::ServiceTask> {
        let task = task_id(r.id)?;
        let (task, row) = self.change(ServiceTaskCommand::Cancel { task }).await?;
        if !row.state.is_open() {
            self.leases.forget(task);
        }
        self.shown((task, row))
    }

    /// Takes the lock first, so that the queues never see older rows than they have seen before.
    fn read_queues<T>(&self, read: impl FnOnce(&mut Queues, &Tx<'_>) -> Step<T>) -> Result<T> {
        let mut queues = self.queues.lock();
        self.core.read(|tx| read(&mut queues, tx))
    }

    pub(crate) async fn take_service_task(
        &self,
        r: mds::TakeServiceTaskRequest,
    ) -> Result<mds::TakeServiceTaskReply> {
        let owner = names::id("owner", r.owner)?;
        let kinds = choices("kinds", r.kinds)?;
        let mut repositories = choices("repositories", r.repositories)?;
        for name in self.repositories.better_elsewhere(owner) {
            repositories.remove(&name);
        }
        repositories.insert(String::new());
        let running = r.running.into_iter().collect();
        let is_nearly_full = r.is_nearly_full;
        let worker = Worker { owner, kinds, repositories, running, is_nearly_full };
        self.core.lead().await?;
        // Do not record a slot that is reserved for restores as an offer, because other tasks
        // cannot use it.
        if worker.kinds != HashSet::from([mds::TaskKind::Restore.into()]) {
            self.leases.offered(&worker.repositories);
        }
        // Retry whenever another daemon wins the race for a task.
        for _ in 0..RACES_MAX {
            while self.read_queues(|queues, tx| queues.read_new(tx, &worker))? {
                tokio::task::yield_now().await;
            }
            let free = self.read_queues(|queues, tx| queues.choose(tx, &self.leases, &worker))?;
            let Some((task, fence)) = free else { break };
            // Start the lease before proposing, so that no other worker considers it lapsed between
            // the commit and the answer.
            self.leases.heard(task, fence + 1, TaskProgress::default());
            match self.change(ServiceTaskCommand::Take { task, owner, fence }).await {
                Ok((task, row)) => {
                    let noted = TaskProgress { done: row.done, total: row.total };
                    self.leases.heard(task, row.fence, noted);
                    tracing::info!(target: "controlpath", task = task.0, kind = row.work.kind().as_str(), owner, fence = row.fence, "task taken");
                    return Ok(mds::TakeServiceTaskReply { task: Some(self.shown((task, row))?) });
                }
                Err(e) if e.is_refusal(lost_race) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(mds::TakeServiceTaskReply { task: None })
    }

    pub(crate) async fn renew_service_task(
        &self,
        r: mds::RenewServiceTaskRequest,
    ) -> Result<mds::ServiceTask> {
        let holder = holder(r.holder)?;
        self.core.lead().await?;
        let row = self.core.read(|tx| service_tasks::held(tx, holder))?;
        self.leases.heard(holder.task, holder.fence, TaskProgress { done: r.done, total: r.total });
        let waits_for = &r.waits_for[..r.waits_for.floor_char_boundary(WAIT_TEXT_BYTES_MAX)];
        self.leases.note_wait(holder.task, waits_for.to_owned());
        self.shown((holder.task, row))
    }

    pub(crate) async fn note_service_task(
        &self,
        r: mds::NoteServiceTaskRequest,
    ) -> Result<mds::ServiceTask> {
        let holder = holder(r.holder)?;
        let note = text("note", r.note)?;
        let command = ServiceTaskCommand::Note { holder, note, done: r.done, total: r.total };
        let task = self.change(command).await?;
        self.leases.heard(holder.task, holder.fence, TaskProgress { done: r.done, total: r.total });
        self.shown(task)
    }

    pub(crate) async fn end_service_task(
        &self,
        r: mds::EndServiceTaskRequest,
    ) -> Result<mds::ServiceTask> {
        let asked = r.end();
        let holder = holder(r.holder)?;
        let result = text("result", r.result)?;
        let end = match asked {
            mds::TaskEnd::Done => TaskEnd::Done,
            mds::TaskEnd::Failed => TaskEnd::Failed,
            mds::TaskEnd::Cancelled => TaskEnd::Cancelled,
            mds::TaskEnd::Released => TaskEnd::Released,
            mds::TaskEnd::Unspecified => {
                let wanted = "done, failed, cancelled or released";
                return Err(CallError::Argument { what: "end", wanted });
            }
        };
        let task = self.change(ServiceTaskCommand::End { holder, end, result }).await?;
        if !task.1.state.is_open() {
            self.leases.forget(holder.task);
        }
        tracing::info!(target: "controlpath", task = holder.task.0, owner = holder.owner, end = asked.as_str(), "task ended");
        self.shown(task)
    }
}
