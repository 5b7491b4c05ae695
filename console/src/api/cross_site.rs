//! Keeps web pages away from an API that has no tokens and listens on loopback.
//!
//! Any page can make a browser on this host send requests there. The browser marks them with
//! `Origin` or `Sec-Fetch-Site`. A page can also point its own name at loopback (DNS rebinding),
//! and then that name is in `Host`. These listeners serve no pages, so every origin is foreign.

use super::problem::{Problem, ProblemKind};
use axum::Router;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use ogee_snapclone::service::ListenAddr;
use std::net::IpAddr;

/// Guards `router` if it relies on the local address `listen` for its protection. Browsers cannot
/// reach a UNIX socket, whose clients send any `Host`.
pub(crate) fn guard(router: Router, listen: Option<&ListenAddr>) -> Router {
    match listen {
        Some(ListenAddr::Tcp(_)) => router.layer(from_fn(refuse_web_pages)),
        Some(ListenAddr::Unix(_)) | None => router,
    }
}

async fn refuse_web_pages(request: Request, next: Next) -> Response {
    let headers = request.headers();
    // "none" means that the user typed the address.
    let is_local = !headers.contains_key(header::ORIGIN)
        && headers.get("sec-fetch-site").is_none_or(|site| site == "none")
        && headers.get(header::HOST).is_none_or(is_loopback);
    if is_local {
        return next.run(request).await;
    }
    let why = "an API without tokens refuses web pages; call it as localhost and without Origin";
    Problem::new(ProblemKind::CrossSite, why).into_response()
}

fn is_loopback(host: &HeaderValue) -> bool {
    let Ok(authority) = Authority::try_from(host.as_bytes()) else { return false };
    let name = authority.host().trim_matches(['[', ']']);
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;
    use tower::ServiceExt;

    async fn status(listen: &str, name: &str, value: &str) -> u16 {
        let listen = ListenAddr::try_from(listen.to_owned()).unwrap();
        let router = Router::new().route("/", axum::routing::get(|| async {}));
        let request = axum::http::Request::get("/").header(name, value).body(Body::empty());
        guard(router, Some(&listen)).oneshot(request.unwrap()).await.unwrap().status().as_u16()
    }

    #[tokio::test]
    async fn a_foreign_host_or_origin_is_refused_on_loopback() {
        for (name, value, expected) in [
            ("host", "127.0.0.1:5555", 200),
            ("host", "[::1]:5555", 200),
            ("host", "localhost", 200),
            ("sec-fetch-site", "none", 200),
            ("host", "example.com:5555", 403),
            ("host", "127.0.0.1.example.com", 403),
            ("origin", "https://example.com", 403),
            ("origin", "null", 403),
            ("sec-fetch-site", "cross-site", 403),
        ] {
            assert_eq!(status("127.0.0.1:5555", name, value).await, expected, "{name}: {value}");
        }
        assert_eq!(status("unix:/run/api.sock", "host", "example.com").await, 200);
    }
}
