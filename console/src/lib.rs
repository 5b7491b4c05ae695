//! The web console: the page in `web/`, and the API behind it.
//!
//! The API runs `ogee --json` with one of the `commands` and passes its output on. So the console
//! has the same checks and refusals as the command line, and keeps no state. Every API request
//! needs a token in its `Authorization` header; there are no cookies that another site could use.

mod commands;

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use ogee_snapclone::service::{TokenRole, Tokens};
use serde_json::json;
use std::collections::HashMap;
use std::ffi::OsString;
use std::process::{Output, Stdio};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Names and contents of the page's files.
const FILES: &[(&str, &str)] = &[
    ("htm.js", include_str!("../vendor/htm.js")),
    ("preact.js", include_str!("../vendor/preact.js")),
    ("action.js", include_str!("../web/action.js")),
    ("api.js", include_str!("../web/api.js")),
    ("app.js", include_str!("../web/app.js")),
    ("hosts.js", include_str!("../web/hosts.js")),
    ("index.html", include_str!("../web/index.html")),
    ("lineage.js", include_str!("../web/lineage.js")),
    ("logo.svg", include_str!("../web/logo.svg")),
    ("overview.js", include_str!("../web/overview.js")),
    ("style.css", include_str!("../web/style.css")),
    ("tasks.js", include_str!("../web/tasks.js")),
    ("tree.js", include_str!("../web/tree.js")),
    ("ui.js", include_str!("../web/ui.js")),
    ("volumes.js", include_str!("../web/volumes.js")),
];
/// Commands that run at once. Reads and changes have a limit each, so viewers cannot block admins.
const COMMANDS_MAX: usize = 16;
/// This program, even after a package upgrade has replaced its file.
const PROGRAM: &str = "/proc/self/exe";
const JSON: &str = "application/json";

struct Console {
    tokens: Tokens,
    options: Vec<OsString>,
    reads: Semaphore,
    changes: Semaphore,
}

/// All routes. `options` are the global options of `ogee` that name the cluster.
pub fn router(tokens: Tokens, options: Vec<OsString>) -> Router {
    let [reads, changes] = [COMMANDS_MAX; 2].map(Semaphore::new);
    let console = Arc::new(Console { tokens, options, reads, changes });
    Router::new().route("/api/{route}", get(api).post(api)).fallback(get(file)).with_state(console)
}

fn respond(status: StatusCode, kind: &'static str, body: impl IntoResponse) -> Response {
    let policy = "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (status, headers, body).into_response()
}

/// An error in the shape that `ogee --json` uses.
fn refuse(status: StatusCode, message: &str) -> Response {
    respond(status, JSON, json!({"error": {"message": message}}).to_string())
}

async fn file(uri: Uri) -> Response {
    let name = uri.path().strip_prefix('/').filter(|name| !name.is_empty()).unwrap_or("index.html");
    let kind = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    match FILES.iter().find(|(known, _)| *known == name) {
        Some((_, content)) => respond(StatusCode::OK, kind, *content),
        None => refuse(StatusCode::NOT_FOUND, "there is no such page"),
    }
}

async fn api(
    State(console): State<Arc<Console>>,
    Path(route): Path<String>,
    Query(given): Query<HashMap<String, String>>,
    method: Method,
    headers: HeaderMap,
) -> Response {
    let Some((name, role)) = console.tokens.of_request(&headers) else {
        let refusal = refuse(StatusCode::UNAUTHORIZED, "this token is not known");
        return ([(header::WWW_AUTHENTICATE, "Bearer")], refusal).into_response();
    };
    if route == "me" {
        let me = json!({"name": name, "role": role.to_string()});
        return respond(StatusCode::OK, JSON, me.to_string());
    }
    let Some((needed, line)) = commands::find(&route) else {
        return refuse(StatusCode::NOT_FOUND, "there is no such route");
    };
    let changes = needed > TokenRole::Viewer;
    if role < needed {
        return refuse(StatusCode::FORBIDDEN, &format!("this needs the token of an {needed}"));
    }
    if changes != (method == Method::POST) {
        return refuse(StatusCode::METHOD_NOT_ALLOWED, "use GET to look and POST to change");
    }
    let arguments = match commands::arguments(line, given) {
        Ok(arguments) => arguments,
        Err(message) => return refuse(StatusCode::BAD_REQUEST, &message),
    };
    let _turn = if changes { &console.changes } else { &console.reads }.acquire().await;
    if changes {
        tracing::info!(target: "controlpath", token = name, ?arguments, "a change");
    }
    let mut command = tokio::process::Command::new(PROGRAM);
    command.arg0("ogee").arg("--json").args(&console.options).args(arguments).stdin(Stdio::null());
    // A change runs to its end even if the browser goes away.
    match command.kill_on_drop(!changes).output().await {
        Ok(output) => answer(output),
        Err(error) => refuse(StatusCode::INTERNAL_SERVER_ERROR, &format!("run ogee: {error}")),
    }
}

/// Maps the exit codes of `ogee --help` to HTTP.
fn answer(output: Output) -> Response {
    let status = match output.status.code() {
        Some(0) => return respond(StatusCode::OK, JSON, output.stdout),
        Some(2) => StatusCode::BAD_REQUEST,
        Some(3) => StatusCode::NOT_FOUND,
        Some(4) => StatusCode::CONFLICT,
        Some(5) => StatusCode::SERVICE_UNAVAILABLE,
        Some(6) => StatusCode::INSUFFICIENT_STORAGE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    match String::from_utf8_lossy(&output.stderr).lines().rfind(|line| line.starts_with('{')) {
        Some(error) => respond(status, JSON, error.to_owned()),
        None => refuse(status, &format!("ogee ended with {}; it may have acted", output.status)),
    }
}
