//! The HTTP client of tests. Each request has its own connection, and ignores proxy settings.

use anyhow::{Context, Result};
use ogee_test_support::wait::WATCHDOG;
use serde_json::Value;
use ureq::http::{HeaderMap, Request};

/// A complete response, whatever its status.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: String,
}

impl Response {
    /// Parses the body. Panics if it is not JSON.
    #[must_use]
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Sends one request and reads the whole response.
pub fn request(method: &str, url: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<Response> {
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .http_status_as_error(false)
        .timeout_global(Some(WATCHDOG))
        .build();
    let mut request = Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = config.new_agent().run(request.body(body)?);
    let (head, mut body) = response.with_context(|| format!("{method} {url}"))?.into_parts();
    Ok(Response {
        status: head.status.as_u16(),
        headers: head.headers,
        body: body.read_to_string()?,
    })
}
