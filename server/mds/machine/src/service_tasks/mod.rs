//! Service tasks: durable work items (backups, restores, ...) that outlive the daemon running them.
//!
//! [`crate::service_tasks::rows::ServiceTaskState`] has the state diagram. A daemon takes a task,
//! which raises the task's fence. Each later command carries owner and fence, and fails once
//! another daemon has taken the task. Invariants:
//! - If two instances assume that they own a task, the fence lets at most one change it.
//! - An owner cannot change a task after it has released or ended it.
//! - A task ends as cancelled only if cancellation was requested.
//! - A task knows the volumes to back up by id, so a rename or a reused name does not redirect it.
//! - An idempotency key creates one task, as long as that task is kept.
//! - Each [`Lane`] and each tenant keeps at most [`crate::limits::SERVICE_TASKS_KEPT_MAX`] ended
//!   tasks.
//! - The number of rows that a command reads does not grow with the number of open tasks.
//!
//! This module has no timeouts and does not carry out tasks. The leader decides whether an owner is
//! alive. A wrong decision wastes work but is safe.

pub mod commands;
pub mod rows;

use crate::layers::rows::LayerRow;
use crate::refusal::CommandRefusal;
use crate::service_tasks::rows::{Lane, OpenServiceTaskRow, ServiceTaskRow};
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::VolumeRow;
use crate::{Step, unless_refused};
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId};
use ogee_common::name::is_staging;
use ogee_proto::Work;
use serde::{Deserialize, Serialize};

/// A daemon's claim to own a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTaskHolder {
    pub task: ServiceTaskId,
    /// The id of the daemon instance, which is never 0.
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

/// Fails with `Fenced` if `path` is for the staging volume of a restore task that has ended. A
/// worker that wakes up late would create it, and nobody would delete it.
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

/// The ids of the volumes that currently have the paths in [`Work::sources`]. A missing volume gets
/// id 0, which later fails the task.
pub fn sources_of(tx: &Tx<'_>, work: &Work) -> Step<Vec<VolumeId>> {
    let mut sources = vec![];
    for path in work.sources() {
        let found = unless_refused(namespace::volume_even_if_deleted(tx, path))?;
        sources.push(found.map_or(VolumeId(0), |(id, _)| id));
    }
    Ok(sources)
}

/// Returns `work` with the current paths of its volumes. The path of a deleted volume is left
/// unchanged.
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

pub(crate) fn queue_key(task: ServiceTaskId, row: &ServiceTaskRow) -> String {
    format!("{}{:016x}", Lane::of(&row.work).queue(&row.repository), task.0)
}
