//! A sequential HTTP download that resumes after a broken connection.
//!
//! Invariant: all bytes come from one version of the file. A range response is accepted only if its
//! strong ETag matches. Otherwise the download restarts, and the part already received must have
//! the same checksum again.

use super::checksum::{Algorithm, Checksum, Hasher};
use super::public_only::PublicOnly;
use crate::error::{CliError, ErrorKind};
use rustls::pki_types::CertificateDer;
use std::io::{self, Read};
use std::time::Duration;
use thiserror::Error;
use ureq::config::ConfigBuilder;
use ureq::http::{HeaderMap, Response, StatusCode, header};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::unversioned::transport::DefaultConnector;
use ureq::{Agent, Body, BodyReader, ResponseExt};

/// The download fails after this many attempts without progress.
const ATTEMPTS: u32 = 10;
/// Backoff step: attempt n (from 0) waits n times this, 3 minutes in total.
const PAUSE: Duration = Duration::from_secs(4);
/// Timeout for connecting and for each read.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Size limit for a checksum list.
const TEXT_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Error)]
pub(super) enum WebError {
    #[error("the server returned {0}")]
    Status(StatusCode),
    #[error("the file was changed on the server during the download; start again")]
    Changed,
    /// The end of the file would be indistinguishable from a broken connection.
    #[error(
        "the server sent no content length, so a partial download would look complete; add --checksum sha256:HEX"
    )]
    NoLength,
    #[error("the connection broke after {done_bytes} bytes and could not be resumed ({last})")]
    Broken {
        done_bytes: u64,
        /// Why the last attempt failed.
        last: String,
    },
    #[error("this host has no CA certificates to verify the server with; install ca-certificates")]
    NoRoots,
    /// A redirect from HTTPS to HTTP, which would allow tampering.
    #[error(
        "the server redirects from https to {0}, where the file can be modified in transit; add --checksum sha256:HEX"
    )]
    Downgrade(String),
    /// A connection or protocol error.
    #[error(transparent)]
    Request(ureq::Error),
}

impl From<ureq::Error> for WebError {
    fn from(error: ureq::Error) -> Self {
        match error {
            ureq::Error::RequireHttpsOnly(to) => Self::Downgrade(to),
            other => Self::Request(other),
        }
    }
}

impl From<WebError> for CliError {
    fn from(error: WebError) -> Self {
        let kind = match &error {
            WebError::Status(StatusCode::NOT_FOUND | StatusCode::GONE) => ErrorKind::NotFound,
            WebError::Changed => ErrorKind::Conflict,
            WebError::NoLength | WebError::Downgrade(_) => ErrorKind::Usage,
            WebError::NoRoots => ErrorKind::Failure,
            WebError::Status(_) | WebError::Broken { .. } | WebError::Request(_) => {
                ErrorKind::Unavailable
            }
        };
        Self::new(kind, error.to_string())
    }
}

/// Whether a command line argument is a URL.
pub(super) fn is_address(text: &str) -> bool {
    ["http://", "https://"].iter().any(|scheme| text.starts_with(scheme))
}

/// The last path component of a URL.
pub(super) fn file_name(address: &str) -> &str {
    let path = address.split(['?', '#']).next().unwrap_or(address);
    path.rsplit('/').next().unwrap_or(path)
}

fn settings(tls: TlsConfig, stays_secure: bool) -> ConfigBuilder<AgentScope> {
    Agent::config_builder()
        .http_status_as_error(false)
        .https_only(stays_secure)
        .tls_config(tls)
        .timeout_connect(Some(SILENCE_MAX))
        // No pooling: a server may close an idle connection just as we reuse it.
        .max_idle_connections(0)
        .timeout_per_read(Some(SILENCE_MAX))
        .user_agent(concat!("ogee/", env!("CARGO_PKG_VERSION")))
}

/// Makes requests; proxies come from the environment.
#[derive(Debug, Clone)]
pub(super) struct Client {
    agent: Agent,
    pause: Duration,
    has_roots: bool,
}

impl Client {
    /// A client that trusts the host's CAs. With `stays_secure` it refuses redirects to HTTP.
    pub(super) fn of_host(stays_secure: bool) -> Self {
        // Unreadable certificates are skipped; servers that need them fail verification.
        let roots = rustls_native_certs::load_native_certs().certs;
        Self::new(&roots, stays_secure, PAUSE)
    }

    pub(super) fn new(roots: &[CertificateDer], stays_secure: bool, pause: Duration) -> Self {
        let certificates = roots.iter().map(|der| Certificate::from_der(der).to_owned());
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::from(certificates))
            .unversioned_rustls_crypto_provider(ogee_network::net::crypto_provider())
            .build();
        let config = settings(tls, stays_secure).build();
        Self { agent: config.new_agent(), pause, has_roots: !roots.is_empty() }
    }

    /// Restricts the client to the public internet. It then uses no proxy, which could reach more.
    pub(super) fn public_only(self) -> Self {
        let old = self.agent.config();
        let config = settings(old.tls_config().clone(), old.https_only()).proxy(None).build();
        Self { agent: Agent::with_parts(config, DefaultConnector::default(), PublicOnly), ..self }
    }

    /// Requests the whole file, or with `rest`, the part from an offset if the ETag matches.
    fn get(&self, address: &str, rest: Option<(u64, &str)>) -> Result<Response<Body>, WebError> {
        if !self.has_roots && address.starts_with("https:") {
            return Err(WebError::NoRoots);
        }
        // The checksum covers the file itself, so disable transport compression.
        let mut request = self.agent.get(address).header(header::ACCEPT_ENCODING, "identity");
        if let Some((from, version)) = rest {
            request = request
                .header(header::RANGE, format!("bytes={from}-"))
                .header(header::IF_RANGE, version);
        }
        Ok(request.call()?)
    }

    fn get_whole(&self, address: &str) -> Result<Response<Body>, WebError> {
        let answer = self.get(address, None)?;
        match answer.status() {
            StatusCode::OK => Ok(answer),
            status => Err(WebError::Status(status)),
        }
    }

    /// Downloads a small text file. Blocks.
    pub(super) fn text(&self, address: &str) -> Result<String, WebError> {
        let answer = self.get_whole(address)?;
        let body = answer.into_body().into_with_config().limit(TEXT_BYTES_MAX);
        let mut bytes = vec![];
        body.reader().read_to_end(&mut bytes).map_err(ureq::Error::from)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// A file that is being read. Its errors are [`WebError`]s in an [`io::Error`].
pub(super) struct Download {
    client: Client,
    address: String,
    /// The URL after redirects. Retries use it first, because other mirrors have other ETags.
    found_at: String,
    /// The strong ETag.
    version: Option<String>,
    /// The file's length, if the server sent it.
    pub total_bytes: Option<u64>,
    done_bytes: u64,
    hasher: Hasher,
    body: Option<BodyReader<'static>>,
    /// Attempts since the last byte.
    attempts: u32,
}

impl Download {
    /// Requests the file. Blocks. Set `needs_length` if no checksum will detect truncation.
    pub(super) fn open(
        client: Client,
        address: &str,
        algorithm: Algorithm,
        needs_length: bool,
    ) -> Result<Self, WebError> {
        let answer = client.get_whole(address)?;
        let total_bytes = answer.body().content_length();
        // Chunked encoding has its own end marker.
        let has_end =
            total_bytes.is_some() || answer.headers().contains_key(header::TRANSFER_ENCODING);
        if needs_length && !has_end {
            return Err(WebError::NoLength);
        }
        Ok(Self {
            client,
            address: address.to_owned(),
            found_at: answer.get_uri().to_string(),
            version: version(answer.headers()),
            total_bytes,
            done_bytes: 0,
            hasher: Hasher::new(algorithm),
            body: Some(answer.into_body().into_reader()),
            attempts: 0,
        })
    }

    /// The checksum of what was read.
    pub(super) fn checksum(&self) -> Checksum {
        self.hasher.checksum()
    }

    /// Resumes the download, retrying with backoff.
    fn go_on(&mut self, mut last: String) -> Result<BodyReader<'static>, WebError> {
        loop {
            if self.attempts == ATTEMPTS {
                return Err(WebError::Broken { done_bytes: self.done_bytes, last });
            }
            std::thread::sleep(self.client.pause * self.attempts);
            self.attempts += 1;
            match self.rest() {
                Ok(body) => return Ok(body),
                Err(WebError::Changed) => return Err(WebError::Changed),
                Err(e) => {
                    // A redirect URL may expire within minutes.
                    let is_over = matches!(&e, WebError::Status(s) if s.is_client_error());
                    if self.found_at != self.address && (is_over || self.attempts == ATTEMPTS / 2) {
                        self.found_at.clone_from(&self.address);
                        // Forget the ETag, because another mirror may use the same tag for a
                        // different file.
                        self.version = None;
                    }
                    last = e.to_string();
                }
            }
        }
    }

    /// Makes one attempt to resume. A failure may switch the next attempt to a full download.
    fn rest(&mut self) -> Result<BodyReader<'static>, WebError> {
        let rest = self.version.as_deref().map(|version| (self.done_bytes, version));
        // Request a range only if the file's length is known. A server may send less than the
        // range, and only the length reveals that.
        let rest = rest.filter(|_| self.total_bytes.is_some());
        let answer = self.client.get(&self.found_at, rest.filter(|_| self.done_bytes > 0))?;
        match answer.status() {
            StatusCode::OK => self.skip_known(answer),
            StatusCode::PARTIAL_CONTENT if self.continues(answer.headers()) => {
                Ok(answer.into_body().into_reader())
            }
            status => {
                let parts = [StatusCode::PARTIAL_CONTENT, StatusCode::RANGE_NOT_SATISFIABLE];
                if parts.contains(&status) {
                    // The range does not match our version; request the whole file next time.
                    self.version = None;
                }
                Err(WebError::Status(status))
            }
        }
    }

    /// Whether the response continues the same version at the current offset.
    fn continues(&self, headers: &HeaderMap) -> bool {
        let range = headers.get(header::CONTENT_RANGE).and_then(|v| v.to_str().ok());
        let Some((range, total)) = range.and_then(|r| r.strip_prefix("bytes ")?.split_once('/'))
        else {
            return false;
        };
        let starts_here = range.split_once('-').and_then(|(start, _)| start.parse().ok());
        let total = total.parse().ok();
        starts_here == Some(self.done_bytes)
            && (total.is_none() || self.total_bytes.is_none() || total == self.total_bytes)
            && self.version.is_some()
            && version(headers) == self.version
    }

    /// Skips the part already received in a restarted download, and verifies that it is unchanged.
    fn skip_known(&mut self, answer: Response<Body>) -> Result<BodyReader<'static>, WebError> {
        let total_bytes = answer.body().content_length();
        let version = version(answer.headers());
        if total_bytes != self.total_bytes {
            return Err(WebError::Changed);
        }
        let found_at = answer.get_uri().to_string();
        let mut body = answer.into_body().into_reader();
        let mut again = Hasher::new(self.checksum().algorithm());
        let mut piece = vec![0; 1 << 20];
        let mut left = self.done_bytes;
        while left > 0 {
            let most = usize::try_from(left).unwrap_or(usize::MAX).min(piece.len());
            let len = body.read(&mut piece[..most]).map_err(ureq::Error::from)?;
            if len == 0 {
                return Err(ureq::Error::from(io::Error::from(io::ErrorKind::UnexpectedEof)).into());
            }
            again.update(&piece[..len]);
            left -= len as u64;
        }
        if again.checksum() != self.checksum() {
            return Err(WebError::Changed);
        }
        self.version = version;
        self.found_at = found_at;
        Ok(body)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let left = self.total_bytes.map_or(u64::MAX, |total| total - self.done_bytes);
            let most = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len());
            if most == 0 {
                return Ok(0);
            }
            let read = self.body.as_mut().map(|body| body.read(&mut buffer[..most]));
            let why = match read {
                Some(Ok(0)) if self.total_bytes.is_none() => return Ok(0),
                Some(Ok(0)) | None => "unexpected end of data".to_owned(),
                Some(Ok(len)) => {
                    self.hasher.update(&buffer[..len]);
                    self.done_bytes += len as u64;
                    self.attempts = 0;
                    return Ok(len);
                }
                Some(Err(e)) if e.kind() == io::ErrorKind::Interrupted => continue,
                Some(Err(e)) => e.to_string(),
            };
            self.body = None;
            self.body = Some(self.go_on(why).map_err(io::Error::other)?);
        }
    }
}

/// The strong ETag, which identifies the file's exact content.
fn version(headers: &HeaderMap) -> Option<String> {
    let tag = headers.get(header::ETAG)?.to_str().ok()?;
    tag.starts_with('"').then(|| tag.to_owned())
}

#[cfg(test)]
pub(super) mod tests;
