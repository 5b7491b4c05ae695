//! Routes, and the middleware for authentication, timeouts and metrics.
//!
//! Invariants: a request without a valid token reaches only `/healthz` and `/openapi.json`; a viewer
//! reaches no handler that changes anything; metric labels are the route patterns below. Handlers
//! call on behalf of the token, so the MDS applies the same rules as to a certificate.

use super::problem::{Problem, ProblemKind, ProblemView};
use super::views::{Answer, HealthView, Json};
use super::{
    Api, Principal, backups, cluster, hosts, mirrors, nvme, openapi, peers, policies, pool_moves,
    pools, snapshots, tasks, tenants, volumes,
};
use crate::limits::API_REQUEST_TIMEOUT;
use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, Method, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, patch, post, put};
use ogee_common::clock;
use ogee_proto::access::{Role, Scope};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Paths that need no token.
const PUBLIC: [&str; 2] = ["/healthz", "/openapi.json"];
/// Requests in progress of one tenant, or of another token: a quarter of all connections.
const REQUESTS_MAX: usize = 64;
/// How long the result of an MDS health check is cached.
const HEALTH_EVERY: Duration = Duration::from_secs(1);
/// The MDS counts as down if it takes longer to answer.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn router(api: Arc<Api>) -> Router {
    tokio::spawn(cluster::record_load(Arc::downgrade(&api)));
    Router::new()
        .route("/healthz", get(health))
        .route("/openapi.json", get(document))
        .route("/v1/volumes", get(volumes::list_volumes).post(volumes::create_volume))
        .route("/v1/clones", post(volumes::create_clone))
        .route("/v1/volumes/{volume}", get(volumes::get_volume).delete(volumes::delete_volume))
        .route("/v1/volumes/{volume}/resize", post(volumes::resize_volume))
        .route("/v1/volumes/{volume}/rename", post(volumes::rename_volume))
        .route("/v1/volumes/{volume}/limits", patch(volumes::set_limits))
        .route("/v1/volumes/{volume}/labels", patch(volumes::label_volume))
        .route("/v1/volumes/{volume}/detach", post(volumes::detach_volume))
        .route("/v1/volumes/{volume}/hand-over", post(volumes::hand_over_volume))
        .route(
            "/v1/volumes/{volume}/flatten",
            post(volumes::flatten_volume).delete(volumes::stop_flatten),
        )
        .route("/v1/volumes/{volume}/move-plan", get(pool_moves::plan_move))
        .route("/v1/volumes/{volume}/move", post(pool_moves::move_volume))
        .route("/v1/trash", get(volumes::list_trash))
        .route("/v1/trash/{kind}/{id}/restore", post(volumes::restore_from_trash))
        .route("/v1/trash/{kind}/{id}", delete(volumes::purge_from_trash))
        .route("/v1/pools", get(pools::list_pools).post(pools::create_pool))
        .route("/v1/pools/{pool}", patch(pools::set_pool).delete(pools::remove_pool))
        .route(
            "/v1/volumes/{volume}/snapshots",
            post(snapshots::create_snapshot).get(snapshots::list_snapshots),
        )
        .route("/v1/snapshot-groups", post(snapshots::create_snapshot_group))
        .route("/v1/snapshots", get(snapshots::list_all_snapshots))
        .route(
            "/v1/volumes/{volume}/snapshots/{snapshot}",
            get(snapshots::get_snapshot).delete(snapshots::delete_snapshot),
        )
        .route("/v1/volumes/{volume}/snapshots/{snapshot}/labels", patch(snapshots::label_snapshot))
        .route("/v1/volumes/{volume}/rollback", post(snapshots::rollback_volume))
        .route("/v1/cluster/load", get(cluster::get_load))
        .route("/v1/me", get(cluster::get_me))
        .route("/v1/cluster/status", get(cluster::get_status))
        .route("/v1/cluster/outage", get(cluster::get_outage))
        .route("/v1/cluster/events", get(cluster::list_events))
        .route("/v1/cluster/chunkservers", get(cluster::list_chunkservers))
        .route("/v1/cluster/chunkservers/{chunkserver}", patch(cluster::set_out))
        .route("/v1/cluster/hosts", get(hosts::list_hosts))
        .route("/v1/cluster/hosts/{host}", patch(hosts::set_host_out))
        .route(
            "/v1/cluster/hosts/{host}/maintenance",
            put(hosts::begin_maintenance).delete(hosts::end_maintenance),
        )
        .route("/v1/cluster/moves", get(cluster::get_moves))
        .route("/v1/cluster/rebalance", get(cluster::get_rebalance).patch(cluster::set_rebalance))
        .route("/v1/cluster/versions", get(cluster::get_versions))
        .route("/v1/usage", get(cluster::list_usage))
        .route("/v1/volumes/{volume}/space", get(cluster::get_space))
        .route("/v1/volumes/{volume}/io", get(cluster::watch_io))
        .route("/v1/repositories", get(backups::repositories))
        .route("/v1/repositories/{repository}/backups", get(backups::list).post(backups::create))
        .route(
            "/v1/repositories/{repository}/backups/{backup}",
            get(backups::get).delete(backups::remove),
        )
        .route("/v1/repositories/{repository}/backups/{backup}/verify", post(backups::verify))
        .route("/v1/repositories/{repository}/gc", post(backups::gc))
        .route("/v1/repositories/{repository}/restores", post(backups::restore))
        .route("/v1/tenants", get(tenants::list_tenants))
        .route("/v1/tenants/{tenant}", put(tenants::set_tenant).delete(tenants::remove_tenant))
        .route("/v1/invitations", get(tenants::list_invitations))
        .route("/v1/invitations/{invitation}", delete(tenants::cancel_invitation))
        .route("/v1/volumes/{volume}/hosts", patch(tenants::assign_volume))
        .route("/v1/volumes/{volume}/snapshots/{snapshot}/sharing", put(tenants::share_snapshot))
        .route("/v1/tasks", get(tasks::list))
        .route("/v1/tasks/{task}", get(tasks::get))
        .route("/v1/tasks/{task}/cancel", post(tasks::cancel))
        .route("/v1/policies", get(policies::list).post(policies::create))
        .route(
            "/v1/policies/{policy}",
            get(policies::get).put(policies::set).delete(policies::delete),
        )
        .route("/v1/policies/{policy}/run", post(policies::run))
        .route("/v1/protection", get(policies::protection))
        .route("/v1/peer-tokens", post(peers::invite_peer))
        .route("/v1/peers", get(peers::list_peers).post(peers::add_peer))
        .route("/v1/peers/{peer}", patch(peers::set_peer).delete(peers::remove_peer))
        .route("/v1/peers/{peer}/revoke", post(peers::revoke_peer))
        .route("/v1/standby", get(peers::list_standby_settings))
        .route("/v1/standby/{peer}", patch(peers::set_standby))
        .route(
            "/v1/mirror-policies",
            get(mirrors::list_mirror_policies).post(mirrors::create_mirror_policy),
        )
        .route(
            "/v1/mirror-policies/{policy}",
            put(mirrors::replace_mirror_policy).delete(mirrors::remove_mirror_policy),
        )
        .route("/v1/mirrors", get(mirrors::list_mirrors))
        .route("/v1/mirrors/{action}", post(mirrors::change_mirrors))
        .route("/v1/rehearsals/{rehearsal}", delete(mirrors::end_rehearsal))
        .merge(nvme::routes())
        .method_not_allowed_fallback(Problem::new(ProblemKind::NoMethod, "see /openapi.json"))
        .fallback(Problem::new(ProblemKind::NoRoute, "see /openapi.json"))
        .layer(from_fn_with_state(api.clone(), attend))
        .with_state(api)
}

async fn document() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], openapi::openapi_json()).into_response()
}

/// Reports whether this instance can reach the MDS. Needs no token.
#[utoipa::path(get, operation_id = "health", path = "/healthz", tag = "service", security(()),
    responses((status = 200, description = "the MDS answers", body = HealthView), (status = 503, description = "it does not", body = ProblemView, content_type = "application/problem+json")))]
pub(super) async fn health(State(api): State<Arc<Api>>) -> Answer<HealthView> {
    let last = *api.health.lock();
    let answers = match last {
        Some((when, answers)) if when.elapsed() < HEALTH_EVERY => answers,
        _ => {
            let status = tokio::time::timeout(HEALTH_TIMEOUT, api.mds.cluster_status()).await;
            let answers = status.is_ok_and(|status| status.is_ok());
            *api.health.lock() = Some((clock::now(), answers));
            answers
        }
    };
    if answers {
        Ok(Json::ok(HealthView { status: "ok" }))
    } else {
        Err(Problem::new(ProblemKind::Unavailable, "the MDS does not answer"))
    }
}

/// Middleware that authenticates, times out, logs and counts every request.
async fn attend(State(api): State<Arc<Api>>, mut request: Request, next: Next) -> Response {
    let route = route(&request);
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let who = principal_of(&api, &request);
    if !reads || who.is_none() {
        // The MDS logs the result, but it sees only this service's address.
        let from = request.extensions().get::<SocketAddr>().map(tracing::field::display);
        let is_denied = who.as_ref().is_none_or(|who| who.role == Role::Viewer);
        let who = who.as_ref().map_or("unknown".to_owned(), ToString::to_string);
        tracing::info!(
            target: "audit",
            %who,
            from,
            method = %request.method(),
            path = request.uri().path(),
            result = %if is_denied { "denied" } else { "passed-on" }
        );
    }
    let permit = who.as_ref().and_then(|who| api.requests.hold_within(&who.party(), REQUESTS_MAX));
    let answer = match who {
        None => {
            let wanted = "send the header Authorization: Bearer TOKEN, with a known token";
            Err(Problem::new(ProblemKind::Unauthorized, wanted))
        }
        // Public paths have only GET, so the router refuses other methods there.
        Some(who) if who.role == Role::Viewer && !reads && !is_public(&request) => {
            Err(Problem::new(ProblemKind::Forbidden, "a viewer changes nothing"))
        }
        Some(who) if permit.is_none() => {
            let why =
                format!("{} has {REQUESTS_MAX} requests in progress; wait for them", who.party());
            Err(Problem::new(ProblemKind::Limit, why))
        }
        Some(who) => {
            request.extensions_mut().insert(who.clone());
            let handler = ogee_client::on_behalf_of(who, next.run(request));
            let done = tokio::time::timeout(API_REQUEST_TIMEOUT, handler).await;
            done.map_err(|_| Problem::new(ProblemKind::Timeout, "it may still have succeeded"))
        }
    };
    let response = answer.into_response();
    api.metrics.answered(&route, response.status().as_u16());
    response
}

/// The request's metric label: method and route pattern, which keeps cardinality bounded.
fn route(request: &Request) -> String {
    let known =
        [Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE];
    let method = if known.contains(request.method()) { request.method().as_str() } else { "other" };
    let path = request.extensions().get::<MatchedPath>().map_or("other", |path| path.as_str());
    format!("{method} {path}")
}

fn is_public(request: &Request) -> bool {
    PUBLIC.contains(&request.uri().path())
}

fn principal_of(api: &Api, request: &Request) -> Option<Principal> {
    let anonymous =
        |role| Some(Principal { role, name: "anonymous".to_owned(), scope: Scope::All });
    match &api.tokens {
        None => anonymous(Role::Admin),
        Some(_) if is_public(request) => anonymous(Role::Viewer),
        Some(tokens) => tokens.of_request(request.headers()).cloned(),
    }
}

/// Extracts the bearer token. The request must have exactly one `Authorization` header.
pub(super) fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let mut all = headers.get_all(header::AUTHORIZATION).iter();
    let value = all.next().filter(|_| all.next().is_none())?.as_bytes();
    let (scheme, token) = value.split_at_checked(7)?;
    (scheme.eq_ignore_ascii_case(b"bearer ") && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_bearer_token_is_taken() {
        let headers = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::AUTHORIZATION, value.parse().expect("a value"));
            }
            headers
        };
        assert_eq!(bearer(&headers(&["Bearer abc"])), Some(b"abc".as_slice()));
        assert_eq!(bearer(&headers(&["bearer abc"])), Some(b"abc".as_slice()));
        for bad in [&["Basic abc"][..], &["Bearer "], &["Bearer"], &[], &["Bearer a", "Bearer b"]] {
            assert_eq!(bearer(&headers(bad)), None, "{bad:?}");
        }
    }
}
