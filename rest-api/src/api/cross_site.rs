//! Protects an API without tokens from cross-site requests by web pages.
//!
//! Any web page can make a browser send requests to any address that the browser can reach. The
//! browser marks most of them with `Origin` or `Sec-Fetch-Site`. A GET over plain HTTP to another
//! host has neither, and Curve's API makes changes with GET. Such a request is recognised by its
//! `User-Agent`, which a page cannot change without a CORS preflight, and that has `Origin`.
//!
//! A page can also point its own DNS name at the listener (DNS rebinding), and then that name is in
//! `Host`. These listeners serve no pages, so every origin is refused.

use super::problem::{Problem, ProblemKind};
use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use ogee_snapclone::service::ListenAddr;
use std::net::IpAddr;

/// Adds these checks to `router`. `listen` is its address, if nothing but that address protects it.
/// A UNIX socket is not checked, because browsers cannot reach it and its clients send any `Host`.
/// `names` are further DNS names that the operator controls.
pub(crate) fn guard(router: Router, listen: Option<&ListenAddr>, names: &[String]) -> Router {
    let Some(ListenAddr::Tcp(addr)) = listen else { return router };
    let mut names = names.to_vec();
    names.push("localhost".to_owned());
    names.extend(addr.to_string().rsplit_once(':').map(|(own, _)| own.to_owned()));
    router.layer(from_fn_with_state(names, refuse_web_pages))
}

async fn refuse_web_pages(
    State(names): State<Vec<String>>,
    request: Request,
    next: Next,
) -> Response {
    let advice = if may_be_from_a_page(request.headers()) {
        "send no Origin, and a User-Agent that does not begin with Mozilla"
    } else if request.headers().get(header::HOST).is_some_and(|host| !is_ours(host, &names)) {
        "call it by its IP address, or for Curve's API add this name to curve.names"
    } else {
        return next.run(request).await;
    };
    let why = format!("an API without tokens refuses web pages; {advice}");
    Problem::new(ProblemKind::CrossSite, why).into_response()
}

fn may_be_from_a_page(headers: &HeaderMap) -> bool {
    let is_browser = headers.get(header::USER_AGENT).is_some_and(|agent| {
        let agent = String::from_utf8_lossy(agent.as_bytes());
        agent.starts_with("Mozilla/") && !agent.contains("PowerShell/")
    });
    // "none" means that the user typed the address.
    headers.contains_key(header::ORIGIN)
        || headers.get("sec-fetch-site").map_or(is_browser, |site| site != "none")
}

/// Whether `host` is an IP address or one of our own names, so that DNS rebinding is impossible.
fn is_ours(host: &HeaderValue, names: &[String]) -> bool {
    let Ok(authority) = Authority::try_from(host.as_bytes()) else { return false };
    let name = authority.host().trim_matches(['[', ']']);
    name.parse::<IpAddr>().is_ok() || names.iter().any(|own| name.eq_ignore_ascii_case(own))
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
        let router = guard(router, Some(&listen), &["snapshots.internal".to_owned()]);
        router.oneshot(request.unwrap()).await.unwrap().status().as_u16()
    }

    #[tokio::test]
    async fn a_browser_or_a_foreign_host_is_refused() {
        for (name, value, expected) in [
            ("host", "127.0.0.1:5555", 200),
            ("host", "[::1]:5555", 200),
            ("host", "localhost", 200),
            ("sec-fetch-site", "none", 200),
            ("host", "example.com:5555", 403),
            ("host", "127.0.0.1.example.com", 403),
            ("host", "snapshots.internal:80", 200),
            ("host", "snapshots.internal.example.com", 403),
            ("user-agent", "Mozilla/5.0 (Linux; en-US) PowerShell/7.4.1", 200),
            ("origin", "https://example.com", 403),
            ("origin", "null", 403),
            ("user-agent", "curl/8.14.1", 200),
            ("user-agent", "Mozilla/5.0 (X11; Linux x86_64)", 403),
            ("sec-fetch-site", "cross-site", 403),
        ] {
            assert_eq!(status("127.0.0.1:5555", name, value).await, expected, "{name}: {value}");
        }
        for (host, expected) in [("10.0.0.1:5555", 200), ("Node1:5555", 200), ("node1.org", 403)] {
            assert_eq!(status("node1:5555", "host", host).await, expected, "{host}");
        }
        assert_eq!(status("unix:/run/api.sock", "host", "example.com").await, 200);
    }
}
