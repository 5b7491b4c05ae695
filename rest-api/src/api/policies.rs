//! The listings of policies, and of how well each volume is protected.

use super::Shared;
use super::input::{Filter, after, after_id, cursor, page_limit};
use super::problem::{MdsResult, Problem};
use super::views::{Answer, Json, PageView};
use super::volumes::PageQuery;
use ogee_proto::mds as m;
use ogee_reports::policies::ProtectionView;
use ogee_sdk::PolicyInfo;
use serde::Deserialize;
use utoipa::IntoParams;

const POLICIES: &str = "policies";
const PROTECTION: &str = "protection";

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ProtectionQuery {
    /// Page size, 1 to 256. Default: 64.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
    /// Only this volume: its path, or `id:N`.
    volume: Option<String>,
    /// Only the volumes that this policy covers.
    policy: Option<String>,
    /// Only volumes in these states, such as `uncovered,paused`.
    state: Option<String>,
}

/// Lists policies, sorted by name.
#[utoipa::path(get, operation_id = "list_policies", path = "/v1/policies", tag = "policies",
    params(PageQuery),
    responses((status = 200, description = "a page", body = PageView<PolicyInfo>)))]
pub(super) async fn list(
    api: Shared,
    Filter(page): Filter<PageQuery>,
) -> Answer<PageView<PolicyInfo>> {
    let limit = page_limit(page.limit)?;
    let start_after = after(POLICIES, page.cursor.as_deref())?.unwrap_or_default();
    let found = api.mds.list_policies(m::ListPoliciesRequest { start_after }).await;
    let found = found.context("list policies")?;
    let more = found.more || found.policies.len() > limit;
    let items: Vec<PolicyInfo> = found.policies.into_iter().take(limit).map(Into::into).collect();
    let next_cursor = items.last().filter(|_| more).map(|last| cursor(POLICIES, &last.spec.name));
    Ok(Json::ok(PageView { items, next_cursor }))
}

/// Lists the volumes by id, each with its policies and its last good backup.
#[utoipa::path(get, operation_id = "list_protection", path = "/v1/protection", tag = "policies",
    params(ProtectionQuery),
    responses((status = 200, description = "a page", body = PageView<ProtectionView>)))]
pub(super) async fn protection(
    api: Shared,
    Filter(query): Filter<ProtectionQuery>,
) -> Answer<PageView<ProtectionView>> {
    let limit = page_limit(query.limit)?;
    let state = |word| {
        let unknown = || Problem::invalid(format!("state {word:?} is unknown; see /openapi.json"));
        m::ProtectionState::parse(word).map(i32::from).ok_or_else(unknown)
    };
    let words = query.state.iter().flat_map(|words| words.split(','));
    let mut request = m::ListProtectionRequest {
        after: after_id(PROTECTION, query.cursor.as_deref())?,
        limit: 0,
        states: words.map(state).collect::<Result<_, _>>()?,
        path: query.volume.unwrap_or_default(),
        policy: query.policy.unwrap_or_default(),
    };
    let mut found = vec![];
    while found.len() <= limit {
        let page = api.mds.list_protection(request.clone()).await.context("list volumes")?;
        found.extend(page.volumes);
        let Some(after) = page.next_after else { break };
        request.after = after;
    }
    let key = |last: &ProtectionView| last.volume_id.to_string();
    Ok(Json::ok(PageView::first(PROTECTION, found.into_iter(), limit, key)))
}
