//! Restores from backups. They are tasks of snapclone, so the caller needs no keys of a repository,
//! and a restore outlives its caller.

use crate::error::Context;
use crate::{Client, Error, ErrorKind, Result, Selector, VolumeInfo};
use ogee_common::name::id_text;
use ogee_proto::{Work, mds as m};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a caller waits for a snapclone to appear.
const UNSERVED_MAX: Duration = Duration::from_secs(60);

/// A part of the task's result. The volume's name may be another's by now.
#[derive(serde::Deserialize)]
struct RestoreResult {
    volume_id: u64,
}

/// For [`Client::start_restore`].
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct RestoreOptions(m::RestoreTask);

impl RestoreOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the volume usable at once, and copies its data in the background. Until then, whoever
    /// opens it needs the repository: see [`crate::Config::repositories`].
    pub fn lazy(mut self, lazy: bool) -> Self {
        self.0.lazy = lazy;
        self
    }

    /// Restores an existing volume in place. It must not be in use. It keeps its id, and its former
    /// content goes to the trash.
    pub fn replace(mut self, replace: bool) -> Self {
        self.0.replace = replace;
        self
    }

    /// The pool of a new volume. If empty, the pool `default`.
    pub fn pool(mut self, pool: impl Into<String>) -> Self {
        self.0.pool = pool.into();
        self
    }

    /// The most bytes per second to read from the repository. The default, 0, is no limit.
    pub fn throttle(mut self, bytes_per_second: u64) -> Self {
        self.0.throttle = bytes_per_second;
        self
    }
}

impl Client {
    /// Queues a restore, and returns the id of its task. `repository` is a name in snapclone's
    /// configuration. `backup` is a backup's id, or a volume's name or disk id for its newest one.
    ///
    /// # Errors
    /// [`ErrorKind::Limit`] while too many tasks are open. [`Client::wait_for_restore`] reports
    /// what is wrong with the backup or the volume.
    pub async fn start_restore(
        &self,
        repository: &str,
        backup: &str,
        volume: impl Into<Selector>,
        options: &RestoreOptions,
    ) -> Result<u64> {
        let volume = volume.into().volume()?;
        let action = format!("restore {backup} as {volume}");
        let task = m::RestoreTask { backup: backup.to_owned(), volume, ..options.0.clone() };
        let request = Work::Restore(task).request(repository.to_owned(), vec![]);
        Ok(self.mds()?.create_service_task(request).await.context(action)?.id)
    }

    /// Waits until the volume of a restore is usable. The restore goes on if you cancel this call.
    ///
    /// # Errors
    /// [`ErrorKind::TaskFailed`]. [`ErrorKind::Unavailable`] also if no snapclone serves the
    /// repository for a minute; the task then stays queued.
    pub async fn wait_for_restore(&self, task: u64) -> Result<VolumeInfo> {
        let fail = |kind, why: &str| Err(Error::new(kind, format!("task {task}: {why}")));
        let mut unserved = Duration::ZERO;
        loop {
            let found = self.mds()?.stat_service_task(m::ServiceTaskRequest { id: task }).await;
            let found = found.context(format!("task {task}"))?;
            let Some(Work::Restore(_)) = Work::from_wire(found.work.clone()) else {
                return fail(ErrorKind::InvalidArgument, "it is not a restore");
            };
            match found.state() {
                m::TaskState::Done => {
                    let result: RestoreResult = serde_json::from_str(&found.result)
                        .map_err(|e| Error::caused(ErrorKind::Internal, &e))?;
                    return self.volume(id_text(result.volume_id)).await;
                }
                m::TaskState::Failed => return fail(ErrorKind::TaskFailed, &found.result),
                m::TaskState::Cancelled => return fail(ErrorKind::TaskFailed, "it was cancelled"),
                m::TaskState::Queued if !found.waits_for.is_empty() => unserved += POLL_INTERVAL,
                _ => unserved = Duration::ZERO,
            }
            if unserved >= UNSERVED_MAX {
                return fail(ErrorKind::Unavailable, &found.waits_for);
            }
            // The caller's executor may have no timers.
            let pause = self.io_thread()?.spawn(async { tokio::time::sleep(POLL_INTERVAL).await });
            pause.await.map_err(|e| Error::caused(ErrorKind::Internal, &e))?;
        }
    }

    /// Asks a task to stop and to undo its work. It may still complete, or have ended already.
    pub async fn cancel_task(&self, task: u64) -> Result<()> {
        let asked = self.mds()?.cancel_service_task(m::ServiceTaskRequest { id: task }).await;
        asked.context(format!("cancel task {task}")).map(drop)
    }
}
