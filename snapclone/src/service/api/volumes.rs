//! Routes for snapshots, clones, rollback and flatten. Each is a direct MDS call, not a task. A
//! retry fails with `already-exists` or changes nothing.

use super::input::{Body, Filter, Parted, after_id, name, page_limit, volume_path};
use super::problem::{MdsResult, Problem, ProblemView};
use super::views::{Answer, Json, PageView, SnapshotView};
use super::{Api, Principal, Shared, TokenRole};
use crate::service::VolumeView;
use axum::Extension;
use axum::http::StatusCode;
use ogee_proto::mds as m;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PageQuery {
    /// Page size, 1 to 256. Default: 64.
    pub(super) limit: Option<u32>,
    /// `next_cursor` of the previous page.
    pub(super) cursor: Option<String>,
}

/// A snapshot to take.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewSnapshot {
    /// Its name: letters, digits, `.`, `_` and `-`.
    name: String,
}

/// A clone to make.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewClone {
    /// The volume to clone.
    volume: String,
    /// The snapshot to clone. If omitted, the volume's current state.
    #[serde(default)]
    snapshot: Option<String>,
    /// The clone's path. Missing folders are created.
    clone: String,
    /// The owner, who may delete the clone. If empty, anyone may.
    #[serde(default)]
    owner: String,
}

/// A rollback request.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewRollback {
    /// The snapshot to go back to.
    snapshot: String,
    /// Take the volume from the client that has it attached.
    #[serde(default)]
    detach: bool,
}

const LIST: &str = "snapshots";

/// Takes an exact snapshot of a volume.
#[utoipa::path(post, path = "/v1/volumes/{volume}/snapshots", tag = "snapshots",
    params(("volume" = String, Path, description = "the volume's path, its slashes as %2F")),
    request_body = NewSnapshot,
    responses((status = 201, description = "taken", body = SnapshotView), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn create_snapshot(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewSnapshot>,
) -> Answer<SnapshotView> {
    let path = volume_path("volume", &volume)?;
    name("snapshot", &new.name)?;
    let made = api.mds.create_snapshot(m::CreateSnapshotRequest { path, name: new.name }).await;
    Ok(Json::created(made.context("take the snapshot")?.into()))
}

/// Lists the snapshots of a volume, oldest first.
#[utoipa::path(get, path = "/v1/volumes/{volume}/snapshots", tag = "snapshots",
    params(("volume" = String, Path, description = "the volume's path, its slashes as %2F"), PageQuery),
    responses((status = 200, description = "a page", body = PageView<SnapshotView>), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn list_snapshots(
    api: Shared,
    Parted(volume): Parted<String>,
    Filter(page): Filter<PageQuery>,
) -> Answer<PageView<SnapshotView>> {
    let path = volume_path("volume", &volume)?;
    let limit = page_limit(page.limit)?;
    let last = after_id(LIST, page.cursor.as_deref())?;
    let all = api.mds.list_snapshots(m::ListSnapshotsRequest { path }).await;
    let rest = all.context("list snapshots")?.snapshots.into_iter().filter(|s| s.id > last);
    Ok(Json::ok(PageView::first(LIST, rest, limit, |s: &SnapshotView| s.id.to_string())))
}

/// Deletes a snapshot.
///
/// It stays in the trash for a time: `ogee trash restore` brings it back.
#[utoipa::path(delete, path = "/v1/volumes/{volume}/snapshots/{snapshot}", tag = "snapshots",
    params(("volume" = String, Path, description = "the volume's path, its slashes as %2F"), ("snapshot" = String, Path, description = "its name")),
    responses((status = 204, description = "deleted"), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn delete_snapshot(
    api: Shared,
    Parted((volume, snapshot)): Parted<(String, String)>,
) -> Result<StatusCode, Problem> {
    let path = volume_path("volume", &volume)?;
    name("snapshot", &snapshot)?;
    let gone = api.mds.trash_snapshot(m::DeleteSnapshotRequest { path, name: snapshot }).await;
    gone.context("delete the snapshot")?;
    Ok(StatusCode::NO_CONTENT)
}

/// Shows a volume, with the progress of its flatten.
#[utoipa::path(get, operation_id = "get_volume", path = "/v1/volumes/{volume}", tag = "clones",
    params(("volume" = String, Path, description = "the volume's path, its slashes as %2F")),
    responses((status = 200, description = "the volume", body = VolumeView), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn volume(api: Shared, Parted(volume): Parted<String>) -> Answer<VolumeView> {
    let path = volume_path("volume", &volume)?;
    let found = api.mds.stat_volume(m::StatVolumeRequest { path }).await;
    Ok(Json::ok(found.context("look up the volume")?.into()))
}

/// Clones a volume or snapshot of any size in one transaction. The clone is usable immediately.
#[utoipa::path(post, path = "/v1/clones", tag = "clones", request_body = NewClone,
    responses((status = 201, description = "made", body = VolumeView), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn create_clone(api: Shared, Body(new): Body<NewClone>) -> Answer<VolumeView> {
    let path = volume_path("volume", &new.volume)?;
    let new_path = volume_path("clone", &new.clone)?;
    if let Some(snapshot) = &new.snapshot {
        name("snapshot", snapshot)?;
    }
    if !new.owner.is_empty() {
        name("owner", &new.owner)?;
    }
    let source_snapshot = new.snapshot.unwrap_or_default();
    let owner = new.owner;
    let request =
        m::CloneVolumeRequest { path, source_snapshot, new_path, owner, create_parents: true };
    Ok(Json::created(api.mds.clone_volume(request).await.context("clone")?.into()))
}

/// Rolls a volume back to one of its snapshots.
#[utoipa::path(post, operation_id = "rollback_volume", path = "/v1/volumes/{volume}/rollback", tag = "clones",
    params(("volume" = String, Path, description = "the volume's path, its slashes as %2F")), request_body = NewRollback,
    responses((status = 200, description = "rolled back", body = VolumeView), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn rollback(
    api: Shared,
    Parted(volume): Parted<String>,
    Extension(who): Extension<Principal>,
    Body(new): Body<NewRollback>,
) -> Answer<VolumeView> {
    if new.detach {
        who.must_be(TokenRole::Admin)?;
    }
    let path = volume_path("volume", &volume)?;
    name("snapshot", &new.snapshot)?;
    let request = m::RollbackVolumeRequest { path, snapshot: new.snapshot, detach: new.detach };
    Ok(Json::ok(api.mds.rollback_volume(request).await.context("roll back")?.into()))
}

/// Starts copying the parents' data into a volume. GET the volume to see the progress.
#[utoipa::path(post, operation_id = "flatten_volume", path = "/v1/volumes/{volume}/flatten", tag = "clones",
    params(("volume" = String, Path, description = "the volume's path, its slashes as %2F")),
    responses((status = 202, description = "in progress or done", body = VolumeView), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn flatten(api: Shared, Parted(volume): Parted<String>) -> Answer<VolumeView> {
    flatten_or_stop(&api, &volume, false).await
}

/// Stops a flatten and keeps the data copied so far.
#[utoipa::path(delete, operation_id = "stop_flatten", path = "/v1/volumes/{volume}/flatten", tag = "clones",
    params(("volume" = String, Path, description = "the volume's path, its slashes as %2F")),
    responses((status = 202, description = "stopped, or none was in progress", body = VolumeView), (status = "default", description = "a problem", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn stop_flatten(
    api: Shared,
    Parted(volume): Parted<String>,
) -> Answer<VolumeView> {
    flatten_or_stop(&api, &volume, true).await
}

async fn flatten_or_stop(api: &Api, volume: &str, cancel: bool) -> Answer<VolumeView> {
    let path = volume_path("volume", volume)?;
    let done = api.mds.flatten_volume(m::FlattenVolumeRequest { path, cancel }).await;
    let action = if cancel { "stop the flatten" } else { "flatten" };
    Ok(Json::accepted(done.context(action)?.into()))
}
