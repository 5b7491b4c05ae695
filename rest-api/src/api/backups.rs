//! Routes for repositories, backups and restores. Reads go to the repository; changes run as tasks.
//!
//! A page of a listing reads only the indexes of its own backups.

use super::input::wrong_cursor;
use super::input::{Body, Filter, Parted, after, cursor, name, page_limit, volume_path};
use super::problem::Problem;
use super::tasks::{Caller, make};
use super::views::{Answer, Json, PageView, RepositoriesView};
use super::{Api, Principal, Shared};
use axum::Extension;
use ogee_proto::Work;
use ogee_proto::mds::{BackupTask, GcTask, RemoveTask, RestoreTask, VerifyTask};
use ogee_snapclone::service::ABANDON_AFTER_SECONDS;
use ogee_snapclone::service::{BackupView, TaskView};
use ogee_snapclone::service::{chain, not_opened};
use ogee_snapclone::{Asker, BackupKey, RepoError, RepoErrorKind, Repository, Start};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

const LIST: &str = "backups";
/// Maximum length of a backup's name: an id prefix, or `volume@snapshot`.
const BACKUP_NAME_BYTES_MAX: usize = 2048;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct BackupQuery {
    /// Page size, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
    /// List only backups of the volume with this disk id, or of all that have or had this path.
    volume: Option<String>,
}

/// A backup to make.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewBackup {
    /// The volume.
    volume: String,
    /// The snapshot to back up. If omitted, the task uses a temporary snapshot.
    #[serde(default)]
    snapshot: Option<String>,
    /// Upload limit in bytes per second; 0 means no limit.
    #[serde(default)]
    throttle: u64,
    /// Read all data, even if it is unchanged since the last backup.
    #[serde(default)]
    full: bool,
}

/// A restore request.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewRestore {
    /// An id prefix, or `volume` or `volume@snapshot` for the newest matching backup.
    backup: String,
    /// The volume's path. Missing folders are created.
    volume: String,
    /// The volume's chunkserver pool. Default: `default`.
    #[serde(default)]
    pool: Option<String>,
    /// Logical sector size in bytes, 512 or 4096. Default: that of the backup.
    #[serde(default)]
    sector_bytes: Option<u32>,
    /// Download limit in bytes per second; 0 means no limit.
    #[serde(default)]
    throttle: u64,
    /// Make the volume usable before its data is copied. A hydrate task copies it afterwards. Until
    /// then, every host that opens the volume needs the repository in its configuration.
    #[serde(default)]
    lazy: bool,
    /// Restore an existing volume in place. It must not be in use. It keeps its id, pool and sector
    /// size, and its former content goes to the trash.
    #[serde(default)]
    replace: bool,
    /// Read a versioned repository as it was at this time, in milliseconds since 1970.
    #[serde(default)]
    as_of_unix_ms: Option<u64>,
}

/// How to check a backup.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewCheck {
    /// Read only every nth block. Default: all blocks.
    #[serde(default)]
    sample: Option<u64>,
}

/// How to collect garbage.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewCollection {
    /// Abandon runs without a heartbeat for this long. Default: 3600.
    #[serde(default)]
    abandon_after_seconds: Option<u64>,
}

async fn open(api: &Api, repository: &str) -> Result<Repository, Problem> {
    let opened = api.location(repository).await?.open().await;
    opened.map_err(|e| Problem { detail: not_opened(repository, &e), ..Problem::repo(&e) })
}

fn backup_name(text: &str) -> Result<String, Problem> {
    if !(1..=BACKUP_NAME_BYTES_MAX).contains(&text.len()) {
        return Err(Problem::invalid("backup: expected a backup id or a volume name"));
    }
    Ok(text.to_owned())
}

/// Lists the repositories that this instance knows.
#[utoipa::path(get, operation_id = "list_repositories", path = "/v1/repositories", tag = "backups",
    responses((status = 200, description = "their names", body = RepositoriesView)))]
pub(super) async fn repositories(api: Shared) -> Answer<RepositoriesView> {
    Ok(Json::ok(RepositoriesView { items: api.repository_names().await?.into_iter().collect() }))
}

/// Lists backups, the newest snapshot first.
#[utoipa::path(get, operation_id = "list_backups", path = "/v1/repositories/{repository}/backups", tag = "backups",
    params(("repository" = String, Path, description = "its name"), BackupQuery),
    responses((status = 200, description = "a page", body = PageView<BackupView>)))]
pub(super) async fn list(
    api: Shared,
    Parted(repository): Parted<String>,
    Filter(query): Filter<BackupQuery>,
    Extension(who): Extension<Principal>,
) -> Answer<PageView<BackupView>> {
    let limit = page_limit(query.limit)?;
    let start = match after(LIST, query.cursor.as_deref())? {
        Some(last) => Start::After(BackupKey::try_from(last).map_err(|_| wrong_cursor())?),
        None => Start::Newest,
    };
    let volume = query.volume.as_deref().map(|v| volume_path("volume", v)).transpose()?;
    let repo = open(&api, &repository).await?;
    let asker = Asker { mds: Some(&api.mds), tenant: who.tenant() };
    let page = repo.list(volume.as_deref(), start, limit, &asker).await;
    let page = page.map_err(|e| not_resolved(&e))?;
    Ok(Json::ok(PageView {
        items: page.backups.into_iter().map(BackupView::from).collect(),
        next_cursor: page.next.map(|last| cursor(LIST, &last.to_string())),
    }))
}

fn not_resolved(error: &RepoError) -> Problem {
    match error.kind {
        // The volume's name is ambiguous, which is the caller's error and not the repository's.
        RepoErrorKind::Unusable => Problem::invalid(chain(error)),
        _ => Problem::repo(error),
    }
}

/// Shows a backup.
#[utoipa::path(get, operation_id = "get_backup", path = "/v1/repositories/{repository}/backups/{backup}", tag = "backups",
    params(("repository" = String, Path, description = "its name"), ("backup" = String, Path, description = "first digits of its identity, or a volume's name or disk id for its newest")),
    responses((status = 200, description = "the backup", body = BackupView)))]
pub(super) async fn get(
    api: Shared,
    Parted((repository, backup)): Parted<(String, String)>,
    Extension(who): Extension<Principal>,
) -> Answer<BackupView> {
    let backup = backup_name(&backup)?;
    let repo = open(&api, &repository).await?;
    let asker = Asker { mds: Some(&api.mds), tenant: who.tenant() };
    let index = repo.resolve(&backup, &asker).await.map_err(|e| not_resolved(&e))?;
    Ok(Json::ok(repo.listed(index).await.map_err(|e| Problem::repo(&e))?.into()))
}

/// Starts a backup task.
#[utoipa::path(post, operation_id = "create_backup", path = "/v1/repositories/{repository}/backups", tag = "backups", request_body = NewBackup,
    params(("repository" = String, Path, description = "its name"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn create(
    api: Shared,
    Parted(repository): Parted<String>,
    caller: Caller,
    Body(new): Body<NewBackup>,
) -> Answer<TaskView> {
    api.require_repository(&repository).await?;
    let NewBackup { volume, snapshot, throttle, full } = new;
    let (volume, snapshot) = match snapshot {
        Some(name) => api
            .client
            .snapshot(format!("{volume}@{name}"))
            .await
            .map(|s| (s.volume, Some(s.name)))?,
        None => (api.client.volume(volume).await?.path, None),
    };
    let work = Work::Backup(BackupTask { volume, snapshot, throttle, full, policy: None });
    make(&api, &work, repository, &caller).await
}

/// Starts a task that removes a backup. Garbage collection frees the space.
#[utoipa::path(delete, operation_id = "remove_backup", path = "/v1/repositories/{repository}/backups/{backup}", tag = "backups",
    params(("repository" = String, Path, description = "its name"), ("backup" = String, Path, description = "first digits of its identity, or a volume's name or disk id for its newest"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn remove(
    api: Shared,
    Parted((repository, backup)): Parted<(String, String)>,
    caller: Caller,
) -> Answer<TaskView> {
    api.require_repository(&repository).await?;
    let work = Work::Remove(RemoveTask { backup: backup_name(&backup)? });
    make(&api, &work, repository, &caller).await
}

/// Starts a task that verifies a backup. The task fails if it finds damage.
#[utoipa::path(post, operation_id = "verify_backup", path = "/v1/repositories/{repository}/backups/{backup}/verify", tag = "backups", request_body = NewCheck,
    params(("repository" = String, Path, description = "its name"), ("backup" = String, Path, description = "first digits of its identity, or a volume's name or disk id for its newest"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn verify(
    api: Shared,
    Parted((repository, backup)): Parted<(String, String)>,
    caller: Caller,
    Body(new): Body<NewCheck>,
) -> Answer<TaskView> {
    api.require_repository(&repository).await?;
    let sample = new.sample.unwrap_or(1);
    if sample == 0 {
        return Err(Problem::invalid("sample: 1 reads every block, 2 every second one"));
    }
    let work = Work::Verify(VerifyTask { backup: backup_name(&backup)?, sample, tenant: None });
    make(&api, &work, repository, &caller).await
}

/// Starts a garbage collection task.
#[utoipa::path(post, operation_id = "collect_garbage", path = "/v1/repositories/{repository}/gc", tag = "backups", request_body = NewCollection,
    params(("repository" = String, Path, description = "its name"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn gc(
    api: Shared,
    Parted(repository): Parted<String>,
    caller: Caller,
    Body(new): Body<NewCollection>,
) -> Answer<TaskView> {
    api.require_repository(&repository).await?;
    let abandon_after_seconds = new.abandon_after_seconds.unwrap_or(ABANDON_AFTER_SECONDS);
    let work = Work::Gc(GcTask { abandon_after_seconds, ..GcTask::default() });
    make(&api, &work, repository, &caller).await
}

/// Starts a restore task. It ends when the volume is usable.
#[utoipa::path(post, operation_id = "create_restore", path = "/v1/repositories/{repository}/restores", tag = "restores", request_body = NewRestore,
    params(("repository" = String, Path, description = "its name"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn restore(
    api: Shared,
    Parted(repository): Parted<String>,
    caller: Caller,
    Body(new): Body<NewRestore>,
) -> Answer<TaskView> {
    api.require_repository(&repository).await?;
    if new.replace && (new.pool.is_some() || new.sector_bytes.is_some()) {
        return Err(Problem::invalid("replace keeps the pool and sector_bytes; omit them"));
    }
    if let Some(bytes) = new.sector_bytes.filter(|bytes| !matches!(bytes, 512 | 4096)) {
        return Err(Problem::invalid(format!(
            "invalid sector_bytes {bytes}: expected 512 or 4096"
        )));
    }
    if let Some(pool) = &new.pool {
        name("pool", pool)?;
    }
    let work = Work::Restore(RestoreTask {
        backup: backup_name(&new.backup)?,
        volume: volume_path("volume", &new.volume)?,
        tenant: None,
        pool: new.pool.unwrap_or_default(),
        sector_bytes: new.sector_bytes.unwrap_or(0),
        throttle: new.throttle,
        lazy: new.lazy,
        replace: new.replace,
        as_of_unix_ms: new.as_of_unix_ms,
    });
    make(&api, &work, repository, &caller).await
}
