//! Routes for volumes, clones and the trash. Each is one call of the SDK.

use super::Shared;
use super::input::{Body, Filter, Parted, after, cursor, labels, page_limit};
use super::problem::Problem;
use super::views::{Answer, Json, PageView};
use axum::http::StatusCode;
use ogee_sdk::{
    CloneOptions, CreateOptions, DeleteOptions, Deleted, Limits, ListOptions, TrashItem, TrashKind,
    VolumeInfo,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};

const LIST: &str = "volumes";

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct PageQuery {
    /// Page size, 1 to 256. Default: 64.
    pub(super) limit: Option<u32>,
    /// `next_cursor` of the previous page.
    pub(super) cursor: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct VolumeQuery {
    /// Page size, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
    /// Only what has all these labels: `key=value,key=value`.
    labels: Option<String>,
    /// Only what is anywhere below this folder.
    #[serde(default)]
    folder: String,
}

/// Lists volumes in the order of their paths.
#[utoipa::path(get, path = "/v1/volumes", tag = "volumes",
    params(VolumeQuery),
    responses((status = 200, description = "done", body = PageView<VolumeInfo>)))]
pub(super) async fn list_volumes(
    api: Shared,
    Filter(query): Filter<VolumeQuery>,
) -> Answer<PageView<VolumeInfo>> {
    let options = ListOptions::new()
        .folder(query.folder)
        .labels(labels(query.labels.as_deref())?)
        .after(after(LIST, query.cursor.as_deref())?.unwrap_or_default())
        .limit(page_limit(query.limit)?);
    let page = api.client.list_volumes(&options).await?;
    Ok(Json::ok(PageView {
        items: page.volumes,
        next_cursor: page.next.map(|last| cursor(LIST, &last)),
    }))
}

/// A volume to create.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewVolume {
    /// Its path. Missing folders are created.
    path: String,
    /// Whole sectors, up to 64 TiB.
    size_bytes: u64,
    /// Default: `default`.
    #[serde(default)]
    pool: String,
    /// 512, the default, or 4096.
    sector_bytes: Option<u32>,
    /// Its rate limits.
    #[serde(default)]
    limits: Limits,
    /// Its labels.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Return the existing volume if it is exactly the one asked for, so that a repeat succeeds.
    #[serde(default)]
    exist_ok: bool,
}

/// Creates a volume that reads as zeros.
#[utoipa::path(post, path = "/v1/volumes", tag = "volumes",
    request_body = NewVolume,
    responses((status = 201, description = "created", body = VolumeInfo)))]
pub(super) async fn create_volume(api: Shared, Body(new): Body<NewVolume>) -> Answer<VolumeInfo> {
    let options = CreateOptions::new()
        .pool(new.pool)
        .sector_bytes(new.sector_bytes)
        .limits(new.limits)
        .labels(new.labels)
        .exist_ok(new.exist_ok);
    Ok(Json::created(api.client.create_volume(&new.path, new.size_bytes, &options).await?))
}

/// A clone to make.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewClone {
    /// The volume to clone.
    volume: String,
    /// The snapshot to clone. If omitted, the volume's current state.
    snapshot: Option<String>,
    /// The clone's path. Missing folders are created.
    clone: String,
    /// Its size, at least that of the source.
    size_bytes: Option<u64>,
    /// Default: that of the source. The clone is usable at once, and `move_task` moves it there.
    #[serde(default)]
    pool: String,
    /// Its labels.
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Return the existing volume if it is exactly the one asked for, so that a repeat succeeds.
    #[serde(default)]
    exist_ok: bool,
}

/// Clones a volume or snapshot of any size in one transaction.
#[utoipa::path(post, path = "/v1/clones", tag = "volumes",
    request_body = NewClone,
    responses((status = 201, description = "created", body = VolumeInfo)))]
pub(super) async fn create_clone(api: Shared, Body(new): Body<NewClone>) -> Answer<VolumeInfo> {
    let source = new.snapshot.map(|name| format!("{}@{name}", new.volume)).unwrap_or(new.volume);
    let options = CloneOptions::new()
        .pool(new.pool)
        .wait(false)
        .size_bytes(new.size_bytes)
        .labels(new.labels)
        .exist_ok(new.exist_ok);
    Ok(Json::created(api.client.clone_volume(source, &new.clone, &options).await?))
}

/// Shows a volume, with the progress of its flatten.
#[utoipa::path(get, path = "/v1/volumes/{volume}", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    responses((status = 200, description = "done", body = VolumeInfo)))]
pub(super) async fn get_volume(api: Shared, Parted(volume): Parted<String>) -> Answer<VolumeInfo> {
    Ok(Json::ok(api.client.volume(volume).await?))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct DeleteQuery {
    /// Bypass the trash. For admins.
    #[serde(default)]
    permanently: bool,
    /// Take it from its client.
    #[serde(default)]
    force: bool,
    /// Delete its snapshots too.
    #[serde(default)]
    with_snapshots: bool,
}

/// Moves a volume to the trash. Its clones and, by default, its snapshots stay.
#[utoipa::path(delete, path = "/v1/volumes/{volume}", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N"),
        DeleteQuery),
    responses((status = 200, description = "done", body = Deleted)))]
pub(super) async fn delete_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Filter(query): Filter<DeleteQuery>,
) -> Answer<Deleted> {
    let options = DeleteOptions::new()
        .permanently(query.permanently)
        .force(query.force)
        .with_snapshots(query.with_snapshots);
    Ok(Json::ok(api.client.delete_volume(volume, &options).await?))
}

/// A new size.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewSize {
    /// Whole sectors, and no less than now.
    size_bytes: u64,
}

/// Grows a volume.
#[utoipa::path(post, path = "/v1/volumes/{volume}/resize", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = NewSize,
    responses((status = 200, description = "done", body = VolumeInfo)))]
pub(super) async fn resize_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewSize>,
) -> Answer<VolumeInfo> {
    Ok(Json::ok(api.client.resize_volume(volume, new.size_bytes).await?))
}

/// A new name.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewPath {
    /// Missing folders are created.
    path: String,
}

/// Renames a volume.
#[utoipa::path(post, path = "/v1/volumes/{volume}/rename", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = NewPath,
    responses((status = 200, description = "done", body = VolumeInfo)))]
pub(super) async fn rename_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewPath>,
) -> Answer<VolumeInfo> {
    Ok(Json::ok(api.client.rename_volume(volume, &new.path).await?))
}

/// Changes the limits that are named. A rate of 0 lifts one.
#[utoipa::path(patch, path = "/v1/volumes/{volume}/limits", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = Limits,
    responses((status = 200, description = "done", body = VolumeInfo)))]
pub(super) async fn set_limits(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<Limits>,
) -> Answer<VolumeInfo> {
    Ok(Json::ok(api.client.set_limits(volume, new).await?))
}

/// Changes to labels.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct LabelChanges {
    /// The labels to set.
    #[serde(default)]
    pub(super) set: BTreeMap<String, String>,
    /// The keys to remove.
    #[serde(default)]
    pub(super) remove: Vec<String>,
}

/// Changes a volume's labels.
#[utoipa::path(patch, path = "/v1/volumes/{volume}/labels", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = LabelChanges,
    responses((status = 204, description = "done")))]
pub(super) async fn label_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<LabelChanges>,
) -> Result<StatusCode, Problem> {
    api.client.set_labels(volume, &new.set, &new.remove).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// How to detach.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewDetach {
    /// Also take it from a client that is connected.
    #[serde(default)]
    force: bool,
}

/// Takes a volume from a client that is gone.
#[utoipa::path(post, path = "/v1/volumes/{volume}/detach", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = NewDetach,
    responses((status = 204, description = "done")))]
pub(super) async fn detach_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewDetach>,
) -> Result<StatusCode, Problem> {
    api.client.detach_volume(volume, new.force).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Whom to hand a volume over to.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewOwner {
    /// A VM or a claim. With null, the next one that attaches the volume gets it.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required)]
    to: Option<ogee_sdk::Owner>,
}

/// Gives a detached volume another owner, or none.
#[utoipa::path(post, path = "/v1/volumes/{volume}/hand-over", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = NewOwner,
    responses((status = 200, description = "as it is now", body = VolumeInfo)))]
pub(super) async fn hand_over_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<NewOwner>,
) -> Answer<VolumeInfo> {
    Ok(Json::ok(api.client.hand_over(volume, new.to.as_ref()).await?))
}

/// Starts to make a clone independent. GET the volume to see the progress.
#[utoipa::path(post, path = "/v1/volumes/{volume}/flatten", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    responses((status = 202, description = "accepted", body = VolumeInfo)))]
pub(super) async fn flatten_volume(
    api: Shared,
    Parted(volume): Parted<String>,
) -> Answer<VolumeInfo> {
    Ok(Json::accepted(api.client.flatten(volume).await?))
}

/// Stops a flatten and keeps the data copied so far.
#[utoipa::path(delete, path = "/v1/volumes/{volume}/flatten", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    responses((status = 202, description = "accepted", body = VolumeInfo)))]
pub(super) async fn stop_flatten(
    api: Shared,
    Parted(volume): Parted<String>,
) -> Answer<VolumeInfo> {
    Ok(Json::accepted(api.client.cancel_flatten(volume).await?))
}

/// Lists the trash, oldest first.
#[utoipa::path(get, path = "/v1/trash", tag = "volumes",
    responses((status = 200, description = "done", body = PageView<TrashItem>)))]
pub(super) async fn list_trash(api: Shared) -> Answer<PageView<TrashItem>> {
    Ok(Json::ok(PageView::whole(api.client.trash().await?)))
}

/// How to restore from the trash.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewName {
    /// Another path for a volume, or another name for a snapshot.
    name: Option<String>,
}

/// What came back.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(super) struct Restored {
    /// `volume` or `volume@snapshot`.
    restored: String,
}

/// Brings an item back from the trash.
#[utoipa::path(post, path = "/v1/trash/{kind}/{id}/restore", tag = "volumes",
    params(("kind" = TrashKind, Path, description = "what it is"),
        ("id" = u64, Path, description = "its id")),
    request_body = NewName,
    responses((status = 200, description = "done", body = Restored)))]
pub(super) async fn restore_from_trash(
    api: Shared,
    Parted((kind, id)): Parted<(TrashKind, u64)>,
    Body(new): Body<NewName>,
) -> Answer<Restored> {
    Ok(Json::ok(Restored {
        restored: api.client.restore_from_trash(kind, id, new.name.as_deref()).await?,
    }))
}

/// Deletes an item in the trash for good. For admins.
#[utoipa::path(delete, path = "/v1/trash/{kind}/{id}", tag = "volumes",
    params(("kind" = TrashKind, Path, description = "what it is"),
        ("id" = u64, Path, description = "its id")),
    responses((status = 204, description = "done")))]
pub(super) async fn purge_from_trash(
    api: Shared,
    Parted((kind, id)): Parted<(TrashKind, u64)>,
) -> Result<StatusCode, Problem> {
    api.client.purge_from_trash(kind, id).await?;
    Ok(StatusCode::NO_CONTENT)
}
