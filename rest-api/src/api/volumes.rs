//! The routes for volumes that differ from their calls in the SDK: listings have cursors, a clone
//! into another pool does not wait for its move, and no request can use an encryption key that is
//! stored on this host.

use super::Shared;
use super::input::{Body, Filter, Parted, after, cursor, labels, page_limit};
use super::problem::Problem;
use super::views::{Answer, Json, PageView};
use axum::http::StatusCode;
use ogee_sdk::{CloneOptions, CreateOptions, Limits, ListOptions, VolumeInfo};
use serde::Deserialize;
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
