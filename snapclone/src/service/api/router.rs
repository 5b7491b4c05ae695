//! Routes, and the middleware for authentication, timeouts and metrics.
//!
//! Invariants: a request without a valid token reaches only `/healthz` and `/openapi.json`; a
//! read-only token reaches no mutating handler; metric labels are the route patterns below.

use super::problem::{Problem, ProblemKind, ProblemView};
use super::tokens::TokenRole;
use super::views::{Answer, HealthView, Json};
use super::{Api, Principal, backups, cluster, openapi, schedules, snapshots, tasks, volumes};
use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, Method, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, patch, post, put};
use ogee_common::clock;
use ogee_common::limits::API_REQUEST_TIMEOUT;
use std::sync::Arc;
use std::time::Duration;

/// Paths that need no token.
const PUBLIC: [&str; 2] = ["/healthz", "/openapi.json"];
/// These change the cluster, cannot be undone, or decide which backups are made and kept. Handlers
/// check the options that need an admin.
const ADMIN_ROUTES: [&str; 8] = [
    "POST /v1/volumes/{volume}/detach",
    "DELETE /v1/trash/{kind}/{id}",
    "PATCH /v1/cluster/chunkservers/{chunkserver}",
    "PATCH /v1/cluster/rebalance",
    "DELETE /v1/repositories/{repository}/backups/{backup}",
    "POST /v1/repositories/{repository}/gc",
    "PUT /v1/schedules/{volume}",
    "DELETE /v1/schedules/{volume}",
];
/// How long the result of an MDS health check is cached.
const HEALTH_EVERY: Duration = Duration::from_secs(1);
/// The MDS counts as down if it takes longer to answer.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

pub(in crate::service) fn router(api: Arc<Api>) -> Router {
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
        .route(
            "/v1/volumes/{volume}/flatten",
            post(volumes::flatten_volume).delete(volumes::stop_flatten),
        )
        .route("/v1/trash", get(volumes::list_trash))
        .route("/v1/trash/{kind}/{id}/restore", post(volumes::restore_from_trash))
        .route("/v1/trash/{kind}/{id}", delete(volumes::purge_from_trash))
        .route("/v1/pools", get(volumes::list_pools))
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
        .route("/v1/cluster/moves", get(cluster::get_moves))
        .route("/v1/cluster/rebalance", get(cluster::get_rebalance).patch(cluster::set_rebalance))
        .route("/v1/cluster/versions", get(cluster::get_versions))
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
        .route("/v1/tasks", get(tasks::list))
        .route("/v1/tasks/{task}", get(tasks::get))
        .route("/v1/tasks/{task}/cancel", post(tasks::cancel))
        .route("/v1/schedules", get(schedules::list))
        .route("/v1/schedules/{volume}", put(schedules::put).delete(schedules::delete))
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

/// Middleware that authenticates, times out and counts every request.
async fn attend(State(api): State<Arc<Api>>, mut request: Request, next: Next) -> Response {
    let route = route(&request);
    let answer = match admit(&api, &request) {
        Ok(principal) => {
            request.extensions_mut().insert(principal);
            let done = tokio::time::timeout(API_REQUEST_TIMEOUT, next.run(request)).await;
            done.map_err(|_| Problem::new(ProblemKind::Timeout, "it may still have succeeded"))
        }
        Err(problem) => Err(problem),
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

fn admit(api: &Api, request: &Request) -> Result<Principal, Problem> {
    let nobody = Principal { name: String::new(), role: TokenRole::Admin };
    let Some(tokens) = &api.tokens else { return Ok(nobody) };
    if PUBLIC.contains(&request.uri().path()) {
        return Ok(nobody);
    }
    let wanted = "send the header Authorization: Bearer TOKEN, with a known token";
    let found = tokens.of_request(request.headers());
    let (name, role) = found.ok_or_else(|| Problem::new(ProblemKind::Unauthorized, wanted))?;
    let principal = Principal { name: name.to_owned(), role };
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    if ADMIN_ROUTES.contains(&&route(request)[..]) {
        principal.must_be(TokenRole::Admin)?;
    } else if !reads {
        principal.must_be(TokenRole::Operator)?;
    }
    if !reads {
        tracing::info!(target: "controlpath", token = name, method = %request.method(), path = request.uri().path(), "a request");
    }
    Ok(principal)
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
