//! The web console: the page in `web/`, served beside the REST API.
//!
//! The page uses that API and nothing else. It sends its token in the `Authorization` header; there
//! are no cookies that another site could use.

use axum::Router;
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::get;

/// Names and contents of the page's files.
const FILES: &[(&str, &str)] = &[
    ("htm.js", include_str!("../vendor/htm.js")),
    ("preact.js", include_str!("../vendor/preact.js")),
    ("action.js", include_str!("../web/action.js")),
    ("api.js", include_str!("../web/api.js")),
    ("app.js", include_str!("../web/app.js")),
    ("policies.js", include_str!("../web/policies.js")),
    ("backups.js", include_str!("../web/backups.js")),
    ("events.js", include_str!("../web/events.js")),
    ("hosts.js", include_str!("../web/hosts.js")),
    ("index.html", include_str!("../web/index.html")),
    ("lineage.js", include_str!("../web/lineage.js")),
    ("logo.svg", include_str!("../web/logo.svg")),
    ("overview.js", include_str!("../web/overview.js")),
    ("style.css", include_str!("../web/style.css")),
    ("tasks.js", include_str!("../web/tasks.js")),
    ("trash.js", include_str!("../web/trash.js")),
    ("tree.js", include_str!("../web/tree.js")),
    ("ui.js", include_str!("../web/ui.js")),
    ("volumes.js", include_str!("../web/volumes.js")),
];

/// Adds the page's files to the routes of the REST API. They need no token.
pub fn with_page(api: Router) -> Router {
    FILES.iter().fold(api, |router, &(name, content)| {
        let path = format!("/{}", name.trim_end_matches("index.html"));
        router.route(&path, get(move || async move { file(name, content) }))
    })
}

fn file(name: &'static str, content: &'static str) -> impl IntoResponse {
    let kind = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    let policy = "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, content)
}
