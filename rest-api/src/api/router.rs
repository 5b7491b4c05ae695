//! Routes, and the middleware for authentication, timeouts and metrics.
//!
//! Invariants: a request without a valid token or session, or under a name that the console knows
//! to be revoked, reaches only [`PUBLIC`]; a viewer reaches no handler that changes anything;
//! metric labels are the patterns of the routes.
//! Handlers call on behalf of the token, so the MDS applies the same rules as to a certificate.

use super::problem::{Problem, ProblemKind, ProblemView};
use super::views::{Answer, HealthView, Json};
use super::{
    Api, Principal, backups, calls, cluster, history, hosts, imports, mirrors, nvme, openapi,
    policies, pool_moves, settings, snapshots, tasks, users, vms, volumes,
};
use crate::limits::API_REQUEST_TIMEOUT;
use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use ogee_common::clock;
use ogee_proto::access::{Role, Scope};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

/// Paths that need no token.
const PUBLIC: [&str; 3] = ["/healthz", "/openapi.json", users::SESSION_PATH];
/// The limit on concurrent requests of one tenant, or of one token without a tenant: a quarter of
/// all connections.
const REQUESTS_MAX: usize = 64;
/// How long the result of an MDS health check is cached.
const HEALTH_EVERY: Duration = Duration::from_secs(1);
/// The MDS counts as down if it takes longer to answer.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

/// The routes that are written by hand, with their descriptions. The handlers of one path share a
/// line.
pub(super) fn handlers() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(health))
        .routes(routes!(volumes::list_volumes, volumes::create_volume))
        .routes(routes!(volumes::create_clone))
        .routes(routes!(volumes::label_volume))
        .routes(routes!(pool_moves::move_volume))
        .routes(routes!(snapshots::create_snapshot, snapshots::list_snapshots))
        .routes(routes!(snapshots::list_all_snapshots))
        .routes(routes!(snapshots::label_snapshot))
        .routes(routes!(snapshots::rollback_volume))
        .routes(routes!(cluster::get_me))
        .routes(routes!(cluster::get_status))
        .routes(routes!(cluster::get_outage))
        .routes(routes!(cluster::list_events))
        .routes(routes!(cluster::list_chunkservers))
        .routes(routes!(cluster::set_out))
        .routes(routes!(cluster::get_moves))
        .routes(routes!(cluster::get_rebalance, cluster::set_rebalance))
        .routes(routes!(cluster::get_versions))
        .routes(routes!(cluster::list_usage))
        .routes(routes!(cluster::get_space))
        .routes(routes!(cluster::watch_io))
        .routes(routes!(hosts::list_hosts))
        .routes(routes!(hosts::set_host_out))
        .routes(routes!(hosts::begin_maintenance, hosts::end_maintenance))
        .routes(routes!(backups::repositories, settings::add_repository))
        .routes(routes!(settings::list_notify_targets, settings::add_notify_target))
        .routes(routes!(settings::remove_notify_target))
        .routes(routes!(settings::test_notify_target))
        .routes(routes!(settings::invite))
        .routes(routes!(history::get_history))
        .routes(routes!(imports::list_imports, imports::import_image))
        .routes(routes!(imports::upload_image))
        .routes(routes!(imports::cancel_import))
        .routes(routes!(users::sign_in, users::sign_out))
        .routes(routes!(users::list_users, users::invite_user))
        .routes(routes!(users::remove_user))
        .routes(routes!(vms::list_vm_restarts))
        .routes(routes!(vms::create_group_backup))
        .routes(routes!(backups::list, backups::create))
        .routes(routes!(backups::get, backups::remove))
        .routes(routes!(backups::verify))
        .routes(routes!(backups::gc))
        .routes(routes!(backups::restore))
        .routes(routes!(tasks::list))
        .routes(routes!(tasks::get))
        .routes(routes!(tasks::cancel))
        .routes(routes!(policies::list))
        .routes(routes!(policies::protection))
        .routes(routes!(mirrors::list_mirrors))
        .routes(routes!(mirrors::change_mirrors))
        .routes(routes!(nvme::list_nvme_exports))
}

pub(crate) fn router(api: Arc<Api>) -> Router {
    Router::from(handlers())
        .merge(calls::routes())
        .route("/openapi.json", get(document))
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
async fn attend(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    let who = principal_of(&api, &parts).await;
    let mut request = Request::from_parts(parts, body);
    let is_public = PUBLIC.contains(&request.uri().path());
    let route = route(&request);
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let is_revoked = !is_public && who.as_ref().is_some_and(|who| api.revoked.contains(&who.name));
    if !is_public && (!reads || who.is_none() || is_revoked) {
        // Write an audit record with the client's address. The MDS logs the outcome of a call, but
        // sees only the address of this service.
        let from = request.extensions().get::<SocketAddr>().map(tracing::field::display);
        let is_denied = is_revoked || who.as_ref().is_none_or(|who| who.role == Role::Viewer);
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
    // Count anonymous requests by address. Otherwise one address could use up their shared limit,
    // and keep everybody from signing in.
    let party = match &who {
        Some(who) if !is_public => who.party(),
        _ => users::origin_of(request.extensions()).to_string(),
    };
    let permit = who.as_ref().and_then(|_| api.requests.hold_within(&party, REQUESTS_MAX));
    let answer = match who {
        None => {
            let wanted = "send the header Authorization: Bearer TOKEN, with a known token";
            Err(Problem::new(ProblemKind::Unauthorized, wanted))
        }
        Some(who) if is_revoked => {
            Err(Problem::new(ProblemKind::Forbidden, format!("{} is revoked", who.name)))
        }
        Some(who) if who.role == Role::Viewer && !reads && !is_public => {
            Err(Problem::new(ProblemKind::Forbidden, "a viewer changes nothing"))
        }
        Some(_) if permit.is_none() => {
            let why = format!("{party} has {REQUESTS_MAX} requests in progress; wait for them");
            Err(Problem::new(ProblemKind::Limit, why))
        }
        Some(who) => {
            request.extensions_mut().insert(who.clone());
            let is_upload = request.uri().path() == imports::UPLOAD_PATH;
            let limit = if is_upload { Duration::MAX } else { API_REQUEST_TIMEOUT };
            let handler = ogee_client::on_behalf_of(who, next.run(request));
            let done = tokio::time::timeout(limit, handler).await;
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

async fn principal_of(api: &Api, request: &Parts) -> Option<Principal> {
    let anonymous =
        |role| Some(Principal { role, name: "anonymous".to_owned(), scope: Scope::All });
    match (&api.tokens, &api.console) {
        (None, _) => anonymous(Role::Admin),
        _ if PUBLIC.contains(&request.uri.path()) => anonymous(Role::Viewer),
        (_, Some(console)) if !request.headers.contains_key(header::AUTHORIZATION) => {
            users::principal_of(console, &request.headers, &request.extensions).await
        }
        (Some(tokens), _) => tokens.of_request(&request.headers).cloned(),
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
