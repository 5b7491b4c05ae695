//! The calls to Kubernetes that enrollment needs. All are about CertificateSigningRequests.

use crate::call::blocking;
use serde_json::Value;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use ureq::http::{Method, Request, header};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};

const REQUESTS: &str = "apis/certificates.k8s.io/v1/certificatesigningrequests";
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of objects in one page of a listing.
pub(crate) const PAGE_LENGTH: u64 = 50;
/// The allowance for one object in a response. It is more than etcd stores for an object, so that a
/// huge request cannot make its whole page unreadable.
const OBJECT_BYTES_MAX: u64 = 3 << 20;

/// The API server, as a pod sees it.
#[derive(Debug, Clone)]
pub struct KubernetesApi {
    /// A name or an IP address.
    pub host: String,
    /// Its port for HTTPS.
    pub port: u16,
    /// The folder with `ca.crt` and `token`. The kubelet replaces them, so each call reads them.
    pub account: PathBuf,
}

impl KubernetesApi {
    /// Calls the API server. `path` is appended to the path of the collection of signing requests.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: String,
        body: Option<Value>,
    ) -> io::Result<Value> {
        let this = self.clone();
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        blocking(move || this.call_now(method, &path, body)).await
    }

    fn read(&self, name: &str) -> io::Result<String> {
        let path = self.account.join(name);
        std::fs::read_to_string(&path)
            .map_err(|error| io::Error::other(format!("read {}: {error}", path.display())))
    }

    fn agent(&self) -> io::Result<ureq::Agent> {
        let authorities = self.read("ca.crt")?;
        let roots = parse_pem(authorities.as_bytes()).filter_map(|item| match item {
            Ok(PemItem::Certificate(root)) => Some(root),
            _ => None,
        });
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::from(roots))
            .unversioned_rustls_crypto_provider(ogee_network::net::crypto_provider())
            .build();
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        Ok(config.tls_config(tls).timeout_global(Some(TIMEOUT)).build().new_agent())
    }

    fn call_now(&self, method: Method, path: &str, body: String) -> io::Result<Value> {
        let Self { host, port, .. } = self;
        let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
        let request = Request::builder()
            .method(method)
            .uri(format!("https://{host}:{port}/{REQUESTS}{path}"))
            .header(header::AUTHORIZATION, format!("Bearer {}", self.read("token")?.trim()))
            .header(header::CONTENT_TYPE, "application/json")
            .body(body)
            .map_err(io::Error::other)?;
        let mut reply = self.agent()?.run(request).map_err(ureq::Error::into_io)?;
        let body = reply.body_mut().with_config().limit(PAGE_LENGTH * OBJECT_BYTES_MAX);
        let answer =
            serde_json::from_slice::<Value>(&body.read_to_vec().map_err(io::Error::other)?);
        if reply.status().is_success() {
            return Ok(answer?);
        }
        let answer = answer.unwrap_or_default();
        Err(io::Error::other(format!("{}: {}", reply.status(), text(&answer["message"]))))
    }
}

/// The value of a string field, or "" if it is absent. Kubernetes omits empty strings.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The value of a list field, or an empty list if it is absent.
pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
