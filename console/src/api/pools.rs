//! Routes for pools. The MDS checks values and rights.

use super::input::{Body, Parted};
use super::problem::{MdsResult, Problem, ProblemKind};
use super::views::{Answer, Json, PageView};
use super::{Api, Shared};
use axum::http::StatusCode;
use ogee_common::limits::REPLICAS_DEFAULT;
use ogee_proto::mds as m;
use ogee_sdk::PoolInfo;
use serde::Deserialize;
use utoipa::ToSchema;

async fn look_up(api: &Api, id: u32) -> Result<PoolInfo, Problem> {
    let found = api.client.pools().await?.into_iter().find(|pool| pool.id == id);
    found.ok_or_else(|| Problem::new(ProblemKind::NotFound, "the pool was removed meanwhile"))
}

/// Lists the pools with their capacity.
#[utoipa::path(get, path = "/v1/pools", tag = "pools",
    responses((status = 200, description = "done", body = PageView<PoolInfo>)))]
pub(super) async fn list_pools(api: Shared) -> Answer<PageView<PoolInfo>> {
    Ok(Json::ok(PageView::whole(api.client.pools().await?)))
}

/// A pool to create.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewPool {
    /// The name for which its disks were set up.
    name: String,
    /// Copies of all data, each in another zone. 2 need an arbiter to survive a failure. Default: 3.
    replicas: Option<u32>,
    /// With 0, the default, their number grows with the disks.
    #[serde(default)]
    copysets: u32,
}

/// Creates a pool. Its first IO waits until its copysets have leaders. For admins.
#[utoipa::path(post, path = "/v1/pools", tag = "pools",
    request_body = NewPool,
    responses((status = 201, description = "created", body = PoolInfo)))]
pub(super) async fn create_pool(api: Shared, Body(new): Body<NewPool>) -> Answer<PoolInfo> {
    let NewPool { name, replicas, copysets } = new;
    let action = format!("create pool {name}");
    let replicas = replicas.unwrap_or(REPLICAS_DEFAULT);
    let made = api.mds.create_pool(m::CreatePoolRequest { name, replicas, copysets }).await;
    Ok(Json::created(look_up(&api, made.context(&action)?.id).await?))
}

/// Changes to a pool. What is absent stays as it is.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PoolChange {
    /// Copies of all data, each in another zone. 2 need an arbiter to survive a failure.
    replicas: Option<u32>,
    /// Their number can only rise. With 0 it grows with the disks.
    copysets: Option<u32>,
    /// Accepts that a pool of one replica survives no failure. The status then does not report
    /// that, and its IO may pause for the maintenance of a host. More replicas reset it.
    accept_risk: Option<bool>,
}

/// Changes a pool while guests run. It is done when `copysets_changing` is 0. For admins.
#[utoipa::path(patch, path = "/v1/pools/{pool}", tag = "pools",
    params(("pool" = String, Path, description = "its name")),
    request_body = PoolChange,
    responses((status = 200, description = "as it is now", body = PoolInfo)))]
pub(super) async fn set_pool(
    api: Shared,
    Parted(name): Parted<String>,
    Body(PoolChange { replicas, copysets, accept_risk }): Body<PoolChange>,
) -> Answer<PoolInfo> {
    let action = format!("change pool {name}");
    let changed =
        api.mds.set_pool(m::SetPoolRequest { name, replicas, copysets, accept_risk }).await;
    Ok(Json::ok(look_up(&api, changed.context(&action)?.id).await?))
}

/// Removes a pool that has no volumes, not even in the trash. For admins.
#[utoipa::path(delete, path = "/v1/pools/{pool}", tag = "pools",
    params(("pool" = String, Path, description = "its name")),
    responses((status = 204, description = "done")))]
pub(super) async fn remove_pool(
    api: Shared,
    Parted(name): Parted<String>,
) -> Result<StatusCode, Problem> {
    let action = format!("remove pool {name}");
    api.mds.remove_pool(m::RemovePoolRequest { name }).await.context(&action)?;
    Ok(StatusCode::NO_CONTENT)
}
