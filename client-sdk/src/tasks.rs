//! Monitors and cancels snapclone's tasks. A task continues if the program that started it exits.

use crate::error::Context;
use crate::{Client, Error, ErrorKind, Result, TaskState};
use ogee_proto::{Work, mds as m};
use serde::Serialize;
use std::time::Duration;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a caller waits for a queued task that no snapclone daemon can run, before it gets
/// `Unavailable`.
pub(crate) const UNSERVED_MAX: Duration = Duration::from_secs(60);

/// The progress of a move or a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[non_exhaustive]
pub struct TaskProgress {
    /// The task's state.
    pub state: TaskState,
    /// The bytes copied so far.
    pub done_bytes: u64,
    /// An estimate, which grows while a guest writes; 0 if there is none yet.
    pub total_bytes: u64,
    /// Why it makes no progress, or empty.
    pub waits_for: String,
}

#[ogee_sdk_macros::calls("tasks")]
impl Client {
    /// Returns a task's progress.
    #[call]
    pub async fn task_progress(&self, task: u64) -> Result<TaskProgress> {
        let found = self.stat_task(task).await?;
        Ok(TaskProgress {
            state: TaskState::of(found.state()),
            done_bytes: found.done,
            total_bytes: found.total,
            waits_for: found.waits_for,
        })
    }

    /// Asks a task to stop and to undo its work. It may still complete, or have ended already.
    #[call]
    pub async fn cancel_task(&self, task: u64) -> Result<()> {
        let asked = self.mds()?.cancel_service_task(m::ServiceTaskRequest { id: task }).await;
        asked.context(format!("cancel task {task}")).map(drop)
    }

    async fn stat_task(&self, id: u64) -> Result<m::ServiceTask> {
        let found = self.mds()?.stat_service_task(m::ServiceTaskRequest { id }).await;
        found.context(format!("task {id}"))
    }

    /// Returns the task once it has succeeded.
    pub(crate) async fn wait_for_task(&self, id: u64, kind: m::TaskKind) -> Result<m::ServiceTask> {
        let fail = |kind, why: &str| Err(Error::new(kind, format!("task {id}: {why}")));
        let mut unserved = Duration::ZERO;
        loop {
            let found = self.stat_task(id).await?;
            if Work::from_wire(found.work.clone()).is_none_or(|work| work.kind() != kind) {
                return fail(ErrorKind::InvalidArgument, &format!("it is not a {kind}"));
            }
            match found.state() {
                m::TaskState::Done => return Ok(found),
                m::TaskState::Failed => return fail(ErrorKind::TaskFailed, &found.result),
                m::TaskState::Cancelled => return fail(ErrorKind::TaskFailed, "it was cancelled"),
                m::TaskState::Queued if !found.waits_for.is_empty() => unserved += POLL_INTERVAL,
                _ => unserved = Duration::ZERO,
            }
            if unserved >= UNSERVED_MAX {
                return fail(ErrorKind::Unavailable, &found.waits_for);
            }
            self.pause(POLL_INTERVAL).await?;
        }
    }

    /// Sleeps on the IO thread, because the caller's executor may have no timers.
    pub(crate) async fn pause(&self, time: Duration) -> Result<()> {
        let pause = self.io_thread()?.spawn(async move { tokio::time::sleep(time).await });
        pause.await.map_err(|e| Error::caused(ErrorKind::Internal, &e))
    }
}
