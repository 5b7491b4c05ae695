//! Routes for repositories, backups and restores. Reads go to the repository; changes run as tasks.
//!
//! A listing reads the index of every backup, whatever the page size. It logs and skips damaged
//! ones.

use super::input::{Body, Filter, Parted, after, name, page_limit, volume_path};
use super::problem::{Problem, ProblemKind, ProblemView};
use super::tasks::{Caller, make};
use super::views::{Answer, Json, PageView, RepositoriesView};
use super::{Api, Principal, Shared};
use axum::Extension;
use ogee_proto::Work;
use ogee_proto::mds::{BackupTask, GcTask, RemoveTask, RestoreTask, VerifyTask};
use ogee_snapclone::RepoErrorKind;
use ogee_snapclone::Repository;
use ogee_snapclone::service::{ABANDON_AFTER_SECONDS, is_reserved_snapshot};
use ogee_snapclone::service::{BackupView, TaskView};
use ogee_snapclone::service::{chain, not_opened};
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
    /// List only backups of the volume that had this path.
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
    /// The new volume's path. Missing folders are created.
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
    /// Make the volume usable before its data is copied. This API does not support it yet.
    #[serde(default)]
    lazy: bool,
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
    // Only the MDS knows whether the token's name is revoked.
    api.client.tenants().await?;
    let opened = api.location(repository)?.open().await;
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
    Ok(Json::ok(RepositoriesView { items: api.locations.keys().cloned().collect() }))
}

/// Lists backups, sorted by id.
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
    let last = after(LIST, query.cursor.as_deref())?.unwrap_or_default();
    let volume = query.volume.as_deref().map(|v| volume_path("volume", v)).transpose()?;
    let mut all = vec![];
    for index in open(&api, &repository).await?.backups().await.map_err(|e| Problem::repo(&e))? {
        match index {
            Ok(index) => all.push(index),
            Err(error) => {
                tracing::warn!(target: "controlpath", repository, error = chain(&error), "a backup cannot be read")
            }
        }
    }
    all.retain(|i| i.id > last && volume.as_ref().is_none_or(|v| *v == i.volume));
    all.retain(|index| who.covers(&index.volume));
    all.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(Json::ok(PageView::first(LIST, all.into_iter(), limit, |b: &BackupView| b.backup.clone())))
}

/// Shows a backup.
#[utoipa::path(get, operation_id = "get_backup", path = "/v1/repositories/{repository}/backups/{backup}", tag = "backups",
    params(("repository" = String, Path, description = "its name"), ("backup" = String, Path, description = "first digits of its identity, or a name for the newest")),
    responses((status = 200, description = "the backup", body = BackupView)))]
pub(super) async fn get(
    api: Shared,
    Parted((repository, backup)): Parted<(String, String)>,
    Extension(who): Extension<Principal>,
) -> Answer<BackupView> {
    let backup = backup_name(&backup)?;
    let found = open(&api, &repository).await?.find(&backup).await;
    let found = found.map_err(|e| match e.kind {
        // The id prefix is ambiguous.
        RepoErrorKind::Unusable => Problem::invalid(chain(&e)),
        _ => Problem::repo(&e),
    });
    match found {
        Ok(index) if who.covers(&index.volume) => Ok(Json::ok(index.into())),
        Err(problem) if who.tenant().is_none() || problem.kind == ProblemKind::Unavailable => {
            Err(problem)
        }
        _ => Err(Problem::new(
            ProblemKind::NotFound,
            format!("your tenant has no backup {backup:?}"),
        )),
    }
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
    api.location(&repository)?;
    let NewBackup { volume, snapshot, throttle, full } = new;
    let (volume, snapshot) = match snapshot {
        Some(name) => api
            .client
            .snapshot(format!("{volume}@{name}"))
            .await
            .map(|s| (s.volume, Some(s.name)))?,
        None => (api.client.volume(volume).await?.path, None),
    };
    let reserved_snapshot = snapshot.as_deref().is_some_and(is_reserved_snapshot);
    let work = Work::Backup(BackupTask {
        volume,
        snapshot,
        throttle,
        full,
        keep: None,
        reserved_snapshot,
    });
    make(&api, &work, repository, &caller).await
}

/// Starts a task that removes a backup. Garbage collection frees the space.
#[utoipa::path(delete, operation_id = "remove_backup", path = "/v1/repositories/{repository}/backups/{backup}", tag = "backups",
    params(("repository" = String, Path, description = "its name"), ("backup" = String, Path, description = "first digits of its identity, or a name for the newest"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn remove(
    api: Shared,
    Parted((repository, backup)): Parted<(String, String)>,
    caller: Caller,
) -> Answer<TaskView> {
    api.location(&repository)?;
    let work = Work::Remove(RemoveTask { backup: backup_name(&backup)? });
    make(&api, &work, repository, &caller).await
}

/// Starts a task that verifies a backup. The task fails if it finds damage.
#[utoipa::path(post, operation_id = "verify_backup", path = "/v1/repositories/{repository}/backups/{backup}/verify", tag = "backups", request_body = NewCheck,
    params(("repository" = String, Path, description = "its name"), ("backup" = String, Path, description = "first digits of its identity, or a name for the newest"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView)))]
pub(super) async fn verify(
    api: Shared,
    Parted((repository, backup)): Parted<(String, String)>,
    caller: Caller,
    Body(new): Body<NewCheck>,
) -> Answer<TaskView> {
    api.location(&repository)?;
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
    api.location(&repository)?;
    let abandon_after_seconds = new.abandon_after_seconds.unwrap_or(ABANDON_AFTER_SECONDS);
    let work = Work::Gc(GcTask { abandon_after_seconds });
    make(&api, &work, repository, &caller).await
}

/// Starts a restore task. The new volume appears once all its data is copied.
#[utoipa::path(post, operation_id = "create_restore", path = "/v1/repositories/{repository}/restores", tag = "restores", request_body = NewRestore,
    params(("repository" = String, Path, description = "its name"), ("Idempotency-Key" = Option<String>, Header, description = "the same key makes one task")),
    responses((status = 202, description = "the task", body = TaskView), (status = 501, description = "lazy restores are not supported by this API", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn restore(
    api: Shared,
    Parted(repository): Parted<String>,
    caller: Caller,
    Body(new): Body<NewRestore>,
) -> Answer<TaskView> {
    api.location(&repository)?;
    if new.lazy {
        let why = "omit lazy; the volume appears when the restore is complete";
        return Err(Problem::new(ProblemKind::LazyRestore, why));
    }
    if let Some(bytes) = new.sector_bytes.filter(|bytes| !matches!(bytes, 512 | 4096)) {
        return Err(Problem::invalid(format!(
            "invalid sector_bytes {bytes}: expected 512 or 4096"
        )));
    }
    let pool = new.pool.unwrap_or_else(|| "default".to_owned());
    name("pool", &pool)?;
    let backup = backup_name(&new.backup)?;
    let volume = volume_path("volume", &new.volume)?;
    let sector_bytes = new.sector_bytes.unwrap_or(0);
    let throttle = new.throttle;
    let work =
        Work::Restore(RestoreTask { backup, volume, tenant: None, pool, sector_bytes, throttle });
    make(&api, &work, repository, &caller).await
}
