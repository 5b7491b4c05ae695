//! The listing of NVMe/TCP exports. Their other routes are derived from the SDK.

use super::Shared;
use super::input::{Filter, after_id, page_limit};
use super::views::{Answer, Json, PageView};
use super::volumes::PageQuery;
use ogee_sdk::NvmeExportInfo;

const LIST: &str = "nvme-exports";

/// Lists the exports, in the order of their ids.
#[utoipa::path(get, path = "/v1/nvme-exports", tag = "nvme",
    params(PageQuery),
    responses((status = 200, description = "a page", body = PageView<NvmeExportInfo>)))]
pub(super) async fn list_nvme_exports(
    api: Shared,
    Filter(query): Filter<PageQuery>,
) -> Answer<PageView<NvmeExportInfo>> {
    let limit = page_limit(query.limit)?;
    let after = after_id(LIST, query.cursor.as_deref())?;
    let found = api.client.nvme_exports(after, limit + 1).await?;
    let key = |export: &NvmeExportInfo| export.id.to_string();
    Ok(Json::ok(PageView::first(LIST, found.into_iter(), limit, key)))
}
