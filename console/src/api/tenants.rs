//! Routes for tenants, invitations, a volume's hosts and shared snapshots. Each is one SDK call.

use super::Shared;
use super::input::{Body, Parted};
use super::problem::Problem;
use super::views::{Answer, Json, PageView};
use axum::http::StatusCode;
use ogee_sdk::{Assigned, InvitationInfo, Quota, SnapshotInfo, TenantInfo};
use serde::Deserialize;
use utoipa::ToSchema;

/// Lists all tenants, or the token's own.
#[utoipa::path(get, path = "/v1/tenants", tag = "tenants",
    responses((status = 200, description = "done", body = PageView<TenantInfo>)))]
pub(super) async fn list_tenants(api: Shared) -> Answer<PageView<TenantInfo>> {
    Ok(Json::ok(PageView::whole(api.client.tenants().await?)))
}

/// Makes a top folder a tenant, or replaces its quota. For admins.
#[utoipa::path(put, path = "/v1/tenants/{tenant}", tag = "tenants",
    params(("tenant" = String, Path, description = "its name")),
    request_body = Quota,
    responses((status = 200, description = "done", body = TenantInfo)))]
pub(super) async fn set_tenant(
    api: Shared,
    Parted(tenant): Parted<String>,
    Body(quota): Body<Quota>,
) -> Answer<TenantInfo> {
    Ok(Json::ok(api.client.set_tenant(&tenant, quota).await?))
}

/// Removes a tenant without volumes. For admins.
#[utoipa::path(delete, path = "/v1/tenants/{tenant}", tag = "tenants",
    params(("tenant" = String, Path, description = "its name")),
    responses((status = 204, description = "done")))]
pub(super) async fn remove_tenant(
    api: Shared,
    Parted(tenant): Parted<String>,
) -> Result<StatusCode, Problem> {
    api.client.remove_tenant(&tenant).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the invitations that can still be used, without their secrets. For admins.
#[utoipa::path(get, path = "/v1/invitations", tag = "tenants",
    responses((status = 200, description = "done", body = PageView<InvitationInfo>)))]
pub(super) async fn list_invitations(api: Shared) -> Answer<PageView<InvitationInfo>> {
    Ok(Json::ok(PageView::whole(api.client.invitations().await?)))
}

/// Cancels an invitation. For admins.
#[utoipa::path(delete, path = "/v1/invitations/{invitation}", tag = "tenants",
    params(("invitation" = String, Path, description = "its id")),
    responses((status = 204, description = "done")))]
pub(super) async fn cancel_invitation(
    api: Shared,
    Parted(id): Parted<String>,
) -> Result<StatusCode, Problem> {
    api.client.cancel_invitation(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Names under which hosts have joined.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct HostChanges {
    #[serde(default)]
    add: Vec<String>,
    #[serde(default)]
    remove: Vec<String>,
}

/// Changes which hosts may attach a volume.
#[utoipa::path(patch, path = "/v1/volumes/{volume}/hosts", tag = "volumes",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N")),
    request_body = HostChanges,
    responses((status = 200, description = "done", body = Assigned)))]
pub(super) async fn assign_volume(
    api: Shared,
    Parted(volume): Parted<String>,
    Body(new): Body<HostChanges>,
) -> Answer<Assigned> {
    Ok(Json::ok(api.client.assign_volume(volume, &new.add, &new.remove).await?))
}

/// Whether every tenant may read and clone a snapshot.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Sharing {
    shared: bool,
}

/// Shares a snapshot with all tenants, or ends that.
#[utoipa::path(put, path = "/v1/volumes/{volume}/snapshots/{snapshot}/sharing", tag = "snapshots",
    params(("volume" = String, Path, description = "its path with %2F for slashes, or id:N"),
        ("snapshot" = String, Path, description = "its name, or id:N")),
    request_body = Sharing,
    responses((status = 200, description = "done", body = SnapshotInfo)))]
pub(super) async fn share_snapshot(
    api: Shared,
    Parted((volume, snapshot)): Parted<(String, String)>,
    Body(new): Body<Sharing>,
) -> Answer<SnapshotInfo> {
    Ok(Json::ok(api.client.share_snapshot(format!("{volume}@{snapshot}"), new.shared).await?))
}
