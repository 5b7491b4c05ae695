//! Curve's API, for existing clients: the 12 actions of `GET
//! /SnapshotCloneService?Action=...&Version=...`.
//!
//! | file | contents |
//! | --- | --- |
//! | `params.rs` | request parameters, error codes |
//! | `ids.rs` | self-describing UUIDs |
//! | `find.rs` | looking up volumes and snapshots by id |
//! | `snapshots.rs`, `clones.rs` | the actions |
//!
//! Invariants: parameter and field names, state numbers and error codes match Curve's. Only hints
//! are kept between requests. Unsupported features fail with one of Curve's codes.
//! `docs/guide/curve-api.md` lists the differences per action. This API offers no backups. Its
//! clients cannot send tokens, so it has its own listener.

mod clones;
mod find;
mod ids;
mod params;
mod snapshots;

use crate::limits::API_REQUEST_TIMEOUT;
use axum::Router;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::future::BoxFuture;
use ogee_client::MdsClient;
use ogee_common::rng;
use ogee_proto::access::{Principal, Role, Scope};
use ogee_snapclone::service::ServiceMetrics;
use params::{Code, Params, Result};
use serde_json::{Value, json};
use std::sync::Arc;

/// The response fields, or an error code.
type Reply = Result<Value>;

/// State shared by all actions.
#[derive(Debug)]
pub(super) struct Curve {
    mds: MdsClient,
    metrics: Arc<ServiceMetrics>,
}

type Action = for<'a> fn(&'a Curve, &'a Params) -> BoxFuture<'a, Reply>;

const ACTIONS: [(&str, Action); 12] = [
    ("CreateSnapshot", |curve, params| Box::pin(curve.create_snapshot(params))),
    ("DeleteSnapshot", |curve, params| Box::pin(curve.delete_snapshot(params))),
    ("CancelSnapshot", |curve, params| Box::pin(curve.cancel_snapshot(params))),
    ("GetFileSnapshotInfo", |curve, params| Box::pin(curve.snapshot_info(params))),
    ("GetFileSnapshotList", |curve, params| Box::pin(curve.snapshot_list(params))),
    ("Clone", |curve, params| Box::pin(curve.clone_file(params))),
    ("Recover", |curve, params| Box::pin(curve.recover(params))),
    ("Flatten", |curve, params| Box::pin(curve.flatten(params))),
    ("GetCloneTasks", |curve, params| Box::pin(curve.tasks(params))),
    ("GetCloneTaskList", |curve, params| Box::pin(curve.task_list(params))),
    ("CleanCloneTask", |curve, params| Box::pin(curve.clean(params))),
    ("GetCloneRefStatus", |curve, params| Box::pin(curve.ref_status(params))),
];

pub(super) fn router(mds: MdsClient, metrics: Arc<ServiceMetrics>) -> Router {
    let curve = Arc::new(Curve { mds, metrics });
    Router::new()
        .route("/SnapshotCloneService", get(serve))
        .fallback(|| async { (StatusCode::NOT_FOUND, "the only page is /SnapshotCloneService\n") })
        .with_state(curve)
}

async fn serve(State(curve): State<Arc<Curve>>, request: Request) -> Response {
    let params = Query::<Vec<(String, String)>>::try_from_uri(request.uri())
        .map_or_else(|_| Params(vec![]), |query| Params(query.0));
    let found = ACTIONS.into_iter().find(|(name, _)| params.get("Action") == Some(*name));
    let action = found.map_or("other", |(name, _)| name);
    let done = match found {
        Some((_, act)) if params.given("Version").is_some() => {
            let who =
                Principal { role: Role::Operator, name: "curve-api".to_owned(), scope: Scope::All };
            let acting = ogee_client::on_behalf_of(who, act(&curve, &params));
            tokio::time::timeout(API_REQUEST_TIMEOUT, acting).await.unwrap_or(Err(Code::Internal))
        }
        _ => Err(Code::BadRequest),
    };
    if let Err(code) = done {
        tracing::info!(target: "controlpath", action, code = code.number(), "a request of Curve's API was refused");
    }
    let status = done.as_ref().map_or_else(|code| code.status(), |_| 200);
    curve.metrics.answered(&format!("curve {action}"), status);
    answer(status, done)
}

/// Builds a response from the action's fields plus `Code`, `Message` and `RequestId`.
fn answer(status: u16, done: Reply) -> Response {
    let (number, message, mut body) = match done {
        Ok(fields) => (0, "Exec success.", fields),
        Err(code) => (code.number(), code.message(), json!({})),
    };
    body["Code"] = number.to_string().into();
    body["Message"] = message.into();
    body["RequestId"] = format!("{:016x}{:016x}", rng::nonzero_u64(), rng::nonzero_u64()).into();
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (status, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_have_curves_fields() {
        let response = answer(500, Err(Code::InUse));
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
        let response = answer(200, Ok(json!({"UUID": "x"})));
        assert_eq!(response.headers()[header::CONTENT_TYPE], "application/json");
        assert_eq!((Code::BadRequest.status(), Code::BadRequest.number()), (400, -5));
    }
}
