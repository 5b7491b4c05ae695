//! Routes for backup schedules, one per volume. The MDS decides when a task is due.

use super::Shared;
use super::input::{Body, Filter, Parted, after, cursor, page_limit, volume_path};
use super::problem::{MdsResult, Problem};
use super::views::{Answer, Json, PageView};
use super::volumes::PageQuery;
use axum::http::StatusCode;
use ogee_proto::Work;
use ogee_proto::mds::{self as m, BackupTask, Keep};
use ogee_snapclone::service::ScheduleView;
use serde::Deserialize;
use utoipa::ToSchema;

const LIST: &str = "schedules";

/// A schedule to create or replace.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewSchedule {
    /// The repository's name.
    repository: String,
    /// Seconds between backups, from 10 seconds to 366 days.
    every_seconds: u64,
    /// Number of newest backups to keep.
    #[serde(default)]
    keep_last: u32,
    /// Number of hours for which to keep the newest backup.
    #[serde(default)]
    keep_hourly: u32,
    /// Number of days for which to keep the newest backup.
    #[serde(default)]
    keep_daily: u32,
    /// Number of weeks for which to keep the newest backup.
    #[serde(default)]
    keep_weekly: u32,
    /// Upload limit in bytes per second; 0 means no limit.
    #[serde(default)]
    throttle: u64,
}

/// Creates or replaces a volume's backup schedule.
#[utoipa::path(put, operation_id = "put_schedule", path = "/v1/schedules/{volume}", tag = "schedules", request_body = NewSchedule,
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    responses((status = 200, description = "as it is now", body = ScheduleView)))]
pub(super) async fn put(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewSchedule>,
) -> Answer<ScheduleView> {
    let volume = volume_path("volume", &volume)?;
    api.location(&new.repository)?;
    let keep = Keep {
        last: new.keep_last,
        hourly: new.keep_hourly,
        daily: new.keep_daily,
        weekly: new.keep_weekly,
    };
    if !keep.keeps_any() {
        return Err(Problem::invalid("at least one backup must be kept: keep_last 1"));
    }
    let Some(every_ms) = new.every_seconds.checked_mul(1000) else {
        return Err(Problem::invalid("every_seconds must be between 10 seconds and 366 days"));
    };
    let volume = api.client.volume(volume).await?;
    let work = Work::Backup(BackupTask {
        volume: ogee_common::name::id_text(volume.id),
        snapshot: None,
        reserved_snapshot: false,
        throttle: new.throttle,
        full: false,
        keep: Some(keep),
    });
    let request = m::SetScheduleRequest {
        name: volume.path,
        work: Some(work.into()),
        repository: new.repository,
        every_ms,
    };
    Ok(Json::ok(api.mds.set_schedule(request).await.context("set the schedule")?.into()))
}

/// Lists schedules, sorted by volume path.
#[utoipa::path(get, operation_id = "list_schedules", path = "/v1/schedules", tag = "schedules", params(PageQuery),
    responses((status = 200, description = "a page", body = PageView<ScheduleView>)))]
pub(super) async fn list(
    api: Shared,
    Filter(page): Filter<PageQuery>,
) -> Answer<PageView<ScheduleView>> {
    let limit = page_limit(page.limit)?;
    let last = after(LIST, page.cursor.as_deref())?;
    let request = m::ListSchedulesRequest { start_after: last.unwrap_or_default() };
    let found = api.mds.list_schedules(request).await.context("list schedules")?;
    // One MDS page is enough: it is at least as long as our largest page.
    let more = found.more || found.schedules.len() > limit;
    let items: Vec<ScheduleView> =
        found.schedules.into_iter().take(limit).map(Into::into).collect();
    let next_cursor = items.last().filter(|_| more).map(|s| cursor(LIST, &s.volume));
    Ok(Json::ok(PageView { items, next_cursor }))
}

/// Deletes a schedule. Its backups and tasks remain.
#[utoipa::path(delete, operation_id = "delete_schedule", path = "/v1/schedules/{volume}", tag = "schedules",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    responses((status = 204, description = "ended")))]
pub(super) async fn delete(
    api: Shared,
    Parted(volume): Parted<String>,
) -> Result<StatusCode, Problem> {
    let name = volume_path("volume", &volume)?;
    api.mds
        .delete_schedule(m::DeleteScheduleRequest { name })
        .await
        .context("remove the schedule")?;
    Ok(StatusCode::NO_CONTENT)
}
