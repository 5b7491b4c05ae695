//! Routes for NVMe/TCP exports and their gateways. Each is one call of the SDK.

use super::input::{Body, Filter, Parted, after_id, page_limit};
use super::problem::Problem;
use super::views::{Answer, Json, PageView};
use super::{Api, Shared};
use axum::Router;
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use ogee_sdk::{
    NvmeConnection, NvmeExportChanges, NvmeExportInfo, NvmeExportOptions, NvmeGatewayInfo,
};
use serde::Deserialize;
use std::sync::Arc;
use utoipa::{IntoParams, ToSchema};

const LIST: &str = "nvme-exports";

pub(super) fn routes() -> Router<Arc<Api>> {
    Router::new()
        .route("/v1/nvme-exports", get(list_nvme_exports))
        .route(
            "/v1/nvme-exports/{export}",
            get(get_nvme_export)
                .post(create_nvme_export)
                .patch(change_nvme_export)
                .delete(delete_nvme_export),
        )
        .route("/v1/nvme-exports/{export}/connection", post(get_nvme_connection))
        .route("/v1/nvme-gateways", get(list_nvme_gateways))
        .route("/v1/nvme-gateways/{gateway}", delete(forget_nvme_gateway))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ExportQuery {
    /// Page size, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// Lists the exports, in the order of their ids.
#[utoipa::path(get, path = "/v1/nvme-exports", tag = "nvme",
    params(ExportQuery),
    responses((status = 200, description = "a page", body = PageView<NvmeExportInfo>)))]
pub(super) async fn list_nvme_exports(
    api: Shared,
    Filter(query): Filter<ExportQuery>,
) -> Answer<PageView<NvmeExportInfo>> {
    let limit = page_limit(query.limit)?;
    let after = after_id(LIST, query.cursor.as_deref())?;
    let found = api.client.nvme_exports(after, limit + 1).await?;
    let key = |export: &NvmeExportInfo| export.id.to_string();
    Ok(Json::ok(PageView::first(LIST, found.into_iter(), limit, key)))
}

/// Exports a volume, or a snapshot for reading. Hosts can connect once it is `serving`.
#[utoipa::path(post, path = "/v1/nvme-exports/{export}", tag = "nvme",
    params(("export" = String, Path, description = "VOLUME or VOLUME@SNAPSHOT")),
    request_body = NvmeExportOptions,
    responses((status = 201, description = "created", body = NvmeExportInfo)))]
pub(super) async fn create_nvme_export(
    api: Shared,
    Parted(what): Parted<String>,
    Body(options): Body<NvmeExportOptions>,
) -> Answer<NvmeExportInfo> {
    Ok(Json::created(api.client.nvme_export(what, &options).await?))
}

/// Shows an export with its paths and hosts, without secrets.
#[utoipa::path(get, path = "/v1/nvme-exports/{export}", tag = "nvme",
    params(("export" = String, Path, description = "VOLUME, VOLUME@SNAPSHOT or export:ID")),
    responses((status = 200, description = "done", body = NvmeExportInfo)))]
pub(super) async fn get_nvme_export(
    api: Shared,
    Parted(export): Parted<String>,
) -> Answer<NvmeExportInfo> {
    Ok(Json::ok(api.client.nvme_export_info(export).await?))
}

/// Changes hosts or gateways. Only a success proves that a disallowed host cannot write.
#[utoipa::path(patch, path = "/v1/nvme-exports/{export}", tag = "nvme",
    params(("export" = String, Path, description = "VOLUME, VOLUME@SNAPSHOT or export:ID")),
    request_body = NvmeExportChanges,
    responses((status = 200, description = "as it is now", body = NvmeExportInfo)))]
pub(super) async fn change_nvme_export(
    api: Shared,
    Parted(export): Parted<String>,
    Body(changes): Body<NvmeExportChanges>,
) -> Answer<NvmeExportInfo> {
    Ok(Json::ok(api.client.nvme_change(export, &changes).await?))
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct UnexportQuery {
    /// Although hosts are connected. They lose the disk.
    force: Option<bool>,
}

/// Ends an export for good. The data stays.
#[utoipa::path(delete, path = "/v1/nvme-exports/{export}", tag = "nvme",
    params(("export" = String, Path, description = "VOLUME, VOLUME@SNAPSHOT or export:ID"),
        UnexportQuery),
    responses((status = 204, description = "done")))]
pub(super) async fn delete_nvme_export(
    api: Shared,
    Parted(export): Parted<String>,
    Filter(query): Filter<UnexportQuery>,
) -> Result<StatusCode, Problem> {
    api.client.nvme_unexport(export, query.force.unwrap_or(false)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A host that is allowed.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NvmeHostName {
    /// Its NQN.
    host: String,
}

/// Gives a host's command and secrets. It changes nothing; as a POST it is audited and not cached.
#[utoipa::path(post, path = "/v1/nvme-exports/{export}/connection", tag = "nvme",
    params(("export" = String, Path, description = "VOLUME, VOLUME@SNAPSHOT or export:ID")),
    request_body = NvmeHostName,
    responses((status = 200, description = "done", body = NvmeConnection)))]
pub(super) async fn get_nvme_connection(
    api: Shared,
    Parted(export): Parted<String>,
    Body(NvmeHostName { host }): Body<NvmeHostName>,
) -> Answer<NvmeConnection> {
    Ok(Json::ok(api.client.nvme_connection(export, &host).await?))
}

/// Lists the gateways that the caller may use.
#[utoipa::path(get, path = "/v1/nvme-gateways", tag = "nvme",
    responses((status = 200, description = "done", body = PageView<NvmeGatewayInfo>)))]
pub(super) async fn list_nvme_gateways(api: Shared) -> Answer<PageView<NvmeGatewayInfo>> {
    Ok(Json::ok(PageView::whole(api.client.nvme_gateways().await?)))
}

/// Takes a gateway that is gone for good out of all exports. For admins.
#[utoipa::path(delete, path = "/v1/nvme-gateways/{gateway}", tag = "nvme",
    params(("gateway" = String, Path, description = "its name")),
    responses((status = 204, description = "done")))]
pub(super) async fn forget_nvme_gateway(
    api: Shared,
    Parted(name): Parted<String>,
) -> Result<StatusCode, Problem> {
    api.client.forget_nvme_gateway(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}
