//! Restores from backups. They run as tasks of snapclone, so the caller needs no credentials for
//! the repository, and a restore continues if its caller exits.

use crate::error::Context;
use crate::{Client, Error, ErrorKind, Result, Selector, VolumeInfo};
use ogee_common::name::id_text;
use ogee_proto::{Work, mds as m};

/// The part of a restore task's result that we need. We use the volume's id, because its name may
/// belong to another volume by now.
#[derive(serde::Deserialize)]
struct RestoreResult {
    volume_id: u64,
}

/// For [`Client::start_restore`].
#[derive(Debug, Clone, Default, serde::Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
#[must_use]
pub struct RestoreOptions {
    lazy: bool,
    replace: bool,
    pool: String,
    throttle: u64,
}

impl RestoreOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes the volume usable at once, and copies its data in the background. Until that is done,
    /// any client that opens it needs access to the repository: see
    /// [`crate::Config::repositories`].
    pub fn lazy(mut self, lazy: bool) -> Self {
        self.lazy = lazy;
        self
    }

    /// Restores an existing volume in place. It must not be in use. It keeps its id, and its former
    /// content goes to the trash.
    pub fn replace(mut self, replace: bool) -> Self {
        self.replace = replace;
        self
    }

    /// The pool of a new volume. If empty, the pool `default`.
    pub fn pool(mut self, pool: impl Into<String>) -> Self {
        self.pool = pool.into();
        self
    }

    /// The most bytes per second to read from the repository. The default, 0, is no limit.
    pub fn throttle(mut self, bytes_per_second: u64) -> Self {
        self.throttle = bytes_per_second;
        self
    }
}

#[ogee_sdk_macros::calls("backups")]
impl Client {
    /// Queues a restore, and returns the id of its task. `repository` is a name in snapclone's
    /// configuration. `backup` is a backup's id, or a volume's name or disk id for its newest one.
    ///
    /// # Errors
    /// [`ErrorKind::Limit`] while too many tasks are open. [`Client::wait_for_restore`] reports
    /// what is wrong with the backup or the volume.
    #[call]
    pub async fn start_restore(
        &self,
        repository: &str,
        backup: &str,
        volume: impl Into<Selector>,
        #[call(flatten)] options: &RestoreOptions,
    ) -> Result<u64> {
        let volume = volume.into().volume()?;
        let action = format!("restore {backup} as {volume}");
        let RestoreOptions { lazy, replace, pool, throttle } = options.clone();
        let backup = backup.to_owned();
        let task =
            m::RestoreTask { backup, volume, lazy, replace, pool, throttle, ..Default::default() };
        let request = Work::Restore(task).request(repository.to_owned(), vec![]);
        Ok(self.mds()?.create_service_task(request).await.context(action)?.id)
    }

    /// Waits until the volume of a restore is usable. The restore continues if you cancel this
    /// call.
    ///
    /// # Errors
    /// [`ErrorKind::TaskFailed`]. [`ErrorKind::Unavailable`] also if no snapclone serves the
    /// repository for a minute; the task then stays queued.
    #[call]
    pub async fn wait_for_restore(&self, task: u64) -> Result<VolumeInfo> {
        let done = self.wait_for_task(task, m::TaskKind::Restore).await?;
        let result: RestoreResult = serde_json::from_str(&done.result)
            .map_err(|e| Error::caused(ErrorKind::Internal, &e))?;
        self.volume(id_text(result.volume_id)).await
    }
}
