//! The routes for snapshots and rollbacks that differ from their calls in the SDK.

use super::Shared;
use super::input::{Body, Filter, Parted, after_id, labels, page_limit};
use super::problem::Problem;
use super::views::{Answer, Json, PageView};
use super::volumes::{LabelChanges, PageQuery};
use axum::http::StatusCode;
use ogee_sdk::{RollbackOptions, RolledBack, SnapshotInfo};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

const LIST: &str = "snapshots";

fn page(rest: impl IntoIterator<Item = SnapshotInfo>, limit: usize) -> PageView<SnapshotInfo> {
    PageView::first(LIST, rest.into_iter(), limit, |s: &SnapshotInfo| s.id.to_string())
}

/// A snapshot to take.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewSnapshot {
    /// Its name: letters, digits, `.`, `_` and `-`.
    name: String,
    /// Return the existing snapshot of this name, so that a repeat succeeds.
    #[serde(default)]
    exist_ok: bool,
}

/// Takes an exact snapshot of a volume.
#[utoipa::path(post, path = "/v1/volumes/{volume}/snapshots", tag = "snapshots",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = NewSnapshot,
    responses((status = 201, description = "created", body = SnapshotInfo)))]
pub(super) async fn create_snapshot(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewSnapshot>,
) -> Answer<SnapshotInfo> {
    let made = if new.exist_ok {
        api.client.ensure_snapshot(volume, &new.name).await
    } else {
        api.client.create_snapshot(volume, &new.name).await
    };
    Ok(Json::created(made?))
}

/// Lists the snapshots of a volume, oldest first.
#[utoipa::path(get, path = "/v1/volumes/{volume}/snapshots", tag = "snapshots",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N"),
        PageQuery),
    responses((status = 200, description = "done", body = PageView<SnapshotInfo>)))]
pub(super) async fn list_snapshots(
    api: Shared,
    Parted(volume): Parted<String>,
    Filter(query): Filter<PageQuery>,
) -> Answer<PageView<SnapshotInfo>> {
    let limit = page_limit(query.limit)?;
    let last = after_id(LIST, query.cursor.as_deref())?;
    let all = api.client.snapshots(volume).await?;
    Ok(Json::ok(page(all.into_iter().filter(|s| s.id > last), limit)))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct SnapshotQuery {
    /// Page size, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
    /// Only what has all these labels: `key=value,key=value`.
    labels: Option<String>,
}

/// Lists the snapshots of all volumes, also of deleted ones, oldest first.
#[utoipa::path(get, path = "/v1/snapshots", tag = "snapshots",
    params(SnapshotQuery),
    responses((status = 200, description = "done", body = PageView<SnapshotInfo>)))]
pub(super) async fn list_all_snapshots(
    api: Shared,
    Filter(query): Filter<SnapshotQuery>,
) -> Answer<PageView<SnapshotInfo>> {
    let limit = page_limit(query.limit)?;
    let last = after_id(LIST, query.cursor.as_deref())?;
    let labels = labels(query.labels.as_deref())?;
    Ok(Json::ok(page(api.client.list_snapshots(&labels, last, limit + 1).await?, limit)))
}

/// Changes a snapshot's labels.
#[utoipa::path(patch, path = "/v1/volumes/{volume}/snapshots/{snapshot}/labels", tag = "snapshots",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N"),
        ("snapshot" = String, Path, description = "its name, or id:N")),
    request_body = LabelChanges,
    responses((status = 204, description = "done")))]
pub(super) async fn label_snapshot(
    api: Shared,
    Parted((volume, snapshot)): Parted<(String, String)>,
    Body(new): Body<LabelChanges>,
) -> Result<StatusCode, Problem> {
    api.client.set_labels(format!("{volume}@{snapshot}"), &new.set, &new.remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A rollback.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewRollback {
    /// The snapshot to go back to.
    snapshot: String,
    /// Take the volumes from their clients.
    #[serde(default)]
    detach: bool,
    /// Also roll back all volumes whose snapshots were taken together with this one.
    #[serde(default)]
    whole_group: bool,
}

/// Rolls a volume back, or a whole group: all or none. What they held goes to the trash.
#[utoipa::path(post, path = "/v1/volumes/{volume}/rollback", tag = "snapshots",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = NewRollback,
    responses((status = 200, description = "done", body = PageView<RolledBack>)))]
pub(super) async fn rollback_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewRollback>,
) -> Answer<PageView<RolledBack>> {
    let options = RollbackOptions::new().force(new.detach).whole_group(new.whole_group);
    let snapshot = format!("{volume}@{}", new.snapshot).into();
    Ok(Json::ok(PageView::whole(api.client.rollback(&[snapshot], &options).await?)))
}
