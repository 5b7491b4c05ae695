//! Routes for policies, and for how well each volume is protected. The MDS checks values and rights.

use super::Shared;
use super::input::{Body, Filter, Parted, after, after_id, cursor, page_limit, volume_path};
use super::problem::{MdsResult, Problem};
use super::views::{Answer, Json, PageView};
use super::volumes::PageQuery;
use axum::http::StatusCode;
use ogee_proto::mds as m;
use ogee_reports::policies::{PolicyView, ProtectionView, SpecView};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

const POLICIES: &str = "policies";
const PROTECTION: &str = "protection";

/// What a policy is to be.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct PolicyChange {
    /// The revision that you have read. The change is refused if the policy has another.
    revision: u64,
    spec: SpecView,
}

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

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ConfirmQuery {
    /// Make the change even if it deletes copies or ends a protection. Without this, such a change
    /// fails with `needs-confirmation`, and `detail` says what would be lost.
    #[serde(default)]
    pub(super) confirm: bool,
}

fn named(policy: &str) -> Result<m::PolicyRequest, Problem> {
    Ok(m::PolicyRequest { name: volume_path("policy", policy)? })
}

/// Creates a policy. Its name must be free.
#[utoipa::path(post, operation_id = "create_policy", path = "/v1/policies", tag = "policies",
    request_body = SpecView,
    responses((status = 201, description = "the new policy", body = PolicyView)))]
pub(super) async fn create(api: Shared, Body(spec): Body<SpecView>) -> Answer<PolicyView> {
    if spec.filter.is_none() && spec.volumes.is_empty() {
        return Err(Problem::invalid("give volumes or a filter; an empty filter selects all"));
    }
    if !spec.repository.is_empty() {
        api.require_repository(&spec.repository).await?;
    }
    Ok(Json::created(api.mds.create_policy(spec.into()).await.context("create the policy")?.into()))
}

/// Lists policies, sorted by name.
#[utoipa::path(get, operation_id = "list_policies", path = "/v1/policies", tag = "policies",
    params(PageQuery),
    responses((status = 200, description = "a page", body = PageView<PolicyView>)))]
pub(super) async fn list(
    api: Shared,
    Filter(page): Filter<PageQuery>,
) -> Answer<PageView<PolicyView>> {
    let limit = page_limit(page.limit)?;
    let start_after = after(POLICIES, page.cursor.as_deref())?.unwrap_or_default();
    let found = api.mds.list_policies(m::ListPoliciesRequest { start_after }).await;
    let found = found.context("list policies")?;
    let more = found.more || found.policies.len() > limit;
    let items: Vec<PolicyView> = found.policies.into_iter().take(limit).map(Into::into).collect();
    let next_cursor = items.last().filter(|_| more).map(|last| cursor(POLICIES, &last.spec.name));
    Ok(Json::ok(PageView { items, next_cursor }))
}

/// Shows a policy and its rounds.
#[utoipa::path(get, operation_id = "get_policy", path = "/v1/policies/{policy}", tag = "policies",
    params(("policy" = String, Path, description = "its name with %2F for a slash, or id:N")),
    responses((status = 200, description = "the policy", body = PolicyView)))]
pub(super) async fn get(api: Shared, Parted(policy): Parted<String>) -> Answer<PolicyView> {
    Ok(Json::ok(api.mds.stat_policy(named(&policy)?).await.context("look up the policy")?.into()))
}

/// Changes, pauses or resumes a policy.
#[utoipa::path(put, operation_id = "set_policy", path = "/v1/policies/{policy}", tag = "policies",
    request_body = PolicyChange,
    params(("policy" = String, Path, description = "its name with %2F for a slash, or id:N"),
        ConfirmQuery),
    responses((status = 200, description = "as it is now", body = PolicyView)))]
pub(super) async fn set(
    api: Shared,
    Parted(policy): Parted<String>,
    Filter(ConfirmQuery { confirm }): Filter<ConfirmQuery>,
    Body(PolicyChange { revision, spec }): Body<PolicyChange>,
) -> Answer<PolicyView> {
    let old = api.mds.stat_policy(named(&policy)?).await.context("look up the policy")?;
    if !spec.repository.is_empty() && spec.repository != old.spec.unwrap_or_default().repository {
        api.require_repository(&spec.repository).await?;
    }
    let request = m::UpdatePolicyRequest { id: old.id, revision, spec: Some(spec.into()), confirm };
    Ok(Json::ok(api.mds.update_policy(request).await.context("change the policy")?.into()))
}

/// Deletes a policy and cancels its tasks. Its snapshots and backups stay.
#[utoipa::path(delete, operation_id = "delete_policy", path = "/v1/policies/{policy}",
    tag = "policies",
    params(("policy" = String, Path, description = "its name with %2F for a slash, or id:N"),
        ConfirmQuery),
    responses((status = 204, description = "deleted")))]
pub(super) async fn delete(
    api: Shared,
    Parted(policy): Parted<String>,
    Filter(ConfirmQuery { confirm }): Filter<ConfirmQuery>,
) -> Result<StatusCode, Problem> {
    let request = m::DeletePolicyRequest { name: named(&policy)?.name, confirm };
    api.mds.delete_policy(request).await.context("remove the policy")?;
    Ok(StatusCode::NO_CONTENT)
}

/// Begins a round now, even if the policy is paused.
#[utoipa::path(post, operation_id = "run_policy", path = "/v1/policies/{policy}/run",
    tag = "policies",
    params(("policy" = String, Path, description = "its name with %2F for a slash, or id:N")),
    responses((status = 202, description = "the round has begun", body = PolicyView)))]
pub(super) async fn run(api: Shared, Parted(policy): Parted<String>) -> Answer<PolicyView> {
    Ok(Json::accepted(api.mds.run_policy(named(&policy)?).await.context("run the policy")?.into()))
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
