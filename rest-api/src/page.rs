//! The web console: the page in `web/`, served beside the REST API.
//!
//! The page uses that API and nothing else. `api/users.rs` says how it signs in.

use crate::guide;
use axum::Router;
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::get;

/// Names and contents of the page's files.
const FILES: &[(&str, &str)] = &[
    ("htm.js", include_str!("../../console/vendor/htm.js")),
    ("preact.js", include_str!("../../console/vendor/preact.js")),
    ("uplot.css", include_str!("../../console/vendor/uplot.css")),
    ("uplot.js", include_str!("../../console/vendor/uplot.js")),
    ("access.js", include_str!("../../console/web/access.js")),
    ("action.js", include_str!("../../console/web/action.js")),
    ("api.js", include_str!("../../console/web/api.js")),
    ("app.js", include_str!("../../console/web/app.js")),
    ("backups.js", include_str!("../../console/web/backups.js")),
    ("charts.js", include_str!("../../console/web/charts.js")),
    ("dialog.js", include_str!("../../console/web/dialog.js")),
    ("events.js", include_str!("../../console/web/events.js")),
    ("family.js", include_str!("../../console/web/family.js")),
    ("hosts.js", include_str!("../../console/web/hosts.js")),
    ("images.js", include_str!("../../console/web/images.js")),
    ("index.html", include_str!("../../console/web/index.html")),
    ("lineage.js", include_str!("../../console/web/lineage.js")),
    ("logo.svg", include_str!("../../console/web/logo.svg")),
    ("mirrors.js", include_str!("../../console/web/mirrors.js")),
    ("move.js", include_str!("../../console/web/move.js")),
    ("notifications.js", include_str!("../../console/web/notifications.js")),
    ("nvme.js", include_str!("../../console/web/nvme.js")),
    ("overview.js", include_str!("../../console/web/overview.js")),
    ("peers.js", include_str!("../../console/web/peers.js")),
    ("policies.js", include_str!("../../console/web/policies.js")),
    ("pools.js", include_str!("../../console/web/pools.js")),
    ("problems.js", include_str!("../../console/web/problems.js")),
    ("route.js", include_str!("../../console/web/route.js")),
    ("search.js", include_str!("../../console/web/search.js")),
    ("sign-in.js", include_str!("../../console/web/sign-in.js")),
    ("style.css", include_str!("../../console/web/style.css")),
    ("table.js", include_str!("../../console/web/table.js")),
    ("tasks.js", include_str!("../../console/web/tasks.js")),
    ("tenants.js", include_str!("../../console/web/tenants.js")),
    ("trash.js", include_str!("../../console/web/trash.js")),
    ("tree.js", include_str!("../../console/web/tree.js")),
    ("ui.js", include_str!("../../console/web/ui.js")),
    ("vms.js", include_str!("../../console/web/vms.js")),
    ("volume-actions.js", include_str!("../../console/web/volume-actions.js")),
    ("volume-tree.js", include_str!("../../console/web/volume-tree.js")),
    ("volume.js", include_str!("../../console/web/volume.js")),
    ("volumes.js", include_str!("../../console/web/volumes.js")),
];

/// Adds the page's files and the guide to the routes of the REST API. They need no token.
pub fn with_page(mut router: Router) -> Router {
    for &(name, content) in FILES {
        let path = format!("/{}", name.trim_end_matches("index.html"));
        router = router.route(&path, get(move || async move { file(name, content) }));
    }
    for &(name, markdown) in guide::PAGES {
        let page = move || async move { file(name, guide::render(markdown)) };
        router = router.route(&format!("/guide/{name}"), get(page));
    }
    router
}

fn file(name: &'static str, content: impl IntoResponse) -> impl IntoResponse {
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
