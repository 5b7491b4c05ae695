//! The HTTP client below the S3 library. Unlike the library's own client, it exposes the progress
//! of a request.
//!
//! A socket's buffer accepts a whole block at once, and a slow link may then need minutes to send
//! it. So only the kernel's TCP counters show whether an upload is progressing. Invariant: a
//! connection carries one request at a time (HTTP/1.1), so its counters are those of that request.

use super::S3Options;
use crate::error::{RepoError, RepoErrorKind, Result};
use aws_sdk_s3::config::SharedHttpClient;
use aws_sdk_s3::config::http::{HttpRequest, HttpResponse};
use aws_sdk_s3::error::{BoxError, ConnectorError};
use aws_sdk_s3::primitives::{DateTime, DateTimeFormat, SdkBody};
use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn,
};
use hyper::Uri;
use hyper::http::Extensions;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{
    self, CaptureConnection, Connected, Connection, capture_connection,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use ogee_network::net::tcp_info;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use std::error::Error;
use std::io::{self, IoSlice};
use std::net::Shutdown;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

/// Timeout for TCP's handshake.
const S3_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The connection pool continues a handshake or a write even after its request has been dropped.
/// This timeout ends such an operation if it hangs.
const S3_ORPHAN_TIMEOUT: Duration = Duration::from_secs(120);
/// The minimum timeout for fetching keys. The library allows the metadata service only 2 s, so a
/// busy host would seem to have no role.
const KEYS_TIMEOUT_MIN: Duration = Duration::from_secs(5);

tokio::task_local! {
    static WATCH: RequestWatch;
}

/// Follows the connection of the latest request that a future has made.
#[derive(Debug, Clone, Default)]
pub(super) struct RequestWatch(Arc<Mutex<Option<CaptureConnection>>>);

impl RequestWatch {
    /// Runs `requests` under this watch.
    pub(super) fn over<F: Future>(&self, requests: F) -> impl Future<Output = F::Output> + use<F> {
        WATCH.scope(self.clone(), requests)
    }

    /// Bytes that the server has acknowledged or sent on the connection, if there is one.
    pub(super) fn moved_bytes(&self) -> Option<u64> {
        let info = tcp_info(self.socket()?.lock().inner())?;
        Some(info.tcpi_bytes_acked + info.tcpi_bytes_received)
    }

    /// Resets the connection. After a normal close, the kernel would keep sending the buffered
    /// data, in competition with the retry.
    pub(super) fn reset(&self) {
        let Some(socket) = self.socket() else { return };
        let socket = socket.lock();
        let socket = socket2::SockRef::from(socket.inner());
        // These fail only if the connection is broken already.
        let _ = socket.set_linger(Some(Duration::ZERO));
        let _ = socket.shutdown(Shutdown::Both);
    }

    fn socket(&self) -> Option<Arc<Socket>> {
        let mut extras = Extensions::new();
        self.0.lock().as_ref()?.connection_metadata().as_ref()?.get_extras(&mut extras);
        extras.get::<Weak<Socket>>()?.upgrade()
    }
}

/// The `Date` of a server's latest answer. It counts whole seconds.
#[derive(Debug, Clone, Default)]
pub(super) struct ServerClock(Arc<Mutex<Option<DateTime>>>);

impl ServerClock {
    pub(super) fn unix_ms(&self) -> Option<u64> {
        self.0.lock().as_ref().map(super::unix_ms)
    }

    fn note(&self, response: &HttpResponse) {
        let date = response.headers().get("date").unwrap_or_default();
        if let Ok(date) = DateTime::from_str(date, DateTimeFormat::HttpDate) {
            *self.0.lock() = Some(date);
        }
    }
}

/// Builds a client that trusts the certificates in `options`, or else the system's.
pub(super) fn client(options: &S3Options, clock: ServerClock) -> Result<SharedHttpClient> {
    Ok(client_with(own_roots(options)?.unwrap_or_else(system_roots), clock))
}

/// Builds a client for the services that hand out keys. They may be Amazon's or the site's own.
pub(super) fn role_client(options: &S3Options) -> Result<SharedHttpClient> {
    let mut both = system_roots();
    if let Some(own) = own_roots(options)? {
        Arc::make_mut(&mut both).extend(own.roots.iter().cloned());
    }
    Ok(client_with(both, ServerClock::default()))
}

fn client_with(roots: Arc<RootCertStore>, clock: ServerClock) -> SharedHttpClient {
    let provider = ogee_network::net::crypto_provider();
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let mut tcp = connect::HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(S3_CONNECT_TIMEOUT));
    tcp.set_tcp_user_timeout(Some(S3_ORPHAN_TIMEOUT));
    let tcp = tcp.map_response(|socket| WatchedSocket(Arc::new(Mutex::new(socket))));
    let https = HttpsConnector::from((tcp, tls)).map_future(|handshake| async move {
        let done = tokio::time::timeout(S3_ORPHAN_TIMEOUT, handshake).await;
        done.unwrap_or_else(|elapsed| Err(BoxError::from(elapsed)))
    });
    let pool = Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(Dialer::new(https));
    http_client_fn(move |settings, _| {
        let connecting = settings.connect_timeout().unwrap_or_default();
        let timeout = settings.read_timeout().map(|read| (connecting + read).max(KEYS_TIMEOUT_MIN));
        SharedHttpConnector::new(ConnectionPool {
            pool: pool.clone(),
            clock: clock.clone(),
            timeout,
        })
    })
}

/// Whether a request failed because the client refused the server's certificate.
pub(super) fn is_untrusted(error: &(dyn Error + 'static)) -> bool {
    // The source of an IO error skips the error that it wraps.
    if let Some(wrapped) = error.downcast_ref().and_then(io::Error::get_ref) {
        return is_untrusted(wrapped);
    }
    matches!(error.downcast_ref(), Some(rustls::Error::InvalidCertificate(_)))
        || error.source().is_some_and(is_untrusted)
}

fn system_roots() -> Arc<RootCertStore> {
    static SYSTEM: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        // Unreadable certificates are skipped; servers that need them fail verification.
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    SYSTEM.clone()
}

fn own_roots(options: &S3Options) -> Result<Option<Arc<RootCertStore>>> {
    let (name, pem) = match (&options.ca_pem, &options.ca) {
        (Some(pem), _) => ("of the S3 server".to_owned(), pem.clone().into_bytes()),
        (None, Some(path)) => {
            let name = path.display().to_string();
            let pem = std::fs::read(path);
            (name.clone(), pem.map_err(|e| RepoError::file("read certificates", name, e))?)
        }
        (None, None) => return Ok(None),
    };
    let unusable = |why| RepoError::new(RepoErrorKind::Unusable, "read certificates", &name, why);
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        let certificate = certificate.map_err(|e| unusable("invalid PEM").because(e))?;
        roots.add(certificate).map_err(|e| unusable("invalid certificates").because(e))?;
    }
    if roots.is_empty() {
        return Err(unusable("no PEM certificate found"));
    }
    Ok(Some(Arc::new(roots)))
}

type Socket = Mutex<TokioIo<TcpStream>>;
type Dialer = BoxCloneSyncService<Uri, MaybeHttpsStream<WatchedSocket>, BoxError>;

#[derive(Debug)]
struct ConnectionPool {
    pool: Client<Dialer, SdkBody>,
    clock: ServerClock,
    /// The timeout until the response's headers arrive. Only requests for keys have one.
    timeout: Option<Duration>,
}

impl HttpConnector for ConnectionPool {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let mut request = match request.try_into_http1x() {
            Ok(request) => request,
            Err(e) => return HttpConnectorFuture::ready(Err(ConnectorError::user(e.into()))),
        };
        let connection = capture_connection(&mut request);
        // The library may ask for keys outside any watch.
        let _ = WATCH.try_with(|watch| *watch.0.lock() = Some(connection.clone()));
        let response = self.pool.request(request);
        let (clock, timeout) = (self.clock.clone(), self.timeout.unwrap_or(Duration::MAX));
        HttpConnectorFuture::new(async move {
            let response = tokio::time::timeout(timeout, response).await;
            let response = response.map_err(|e| ConnectorError::timeout(e.into()))?;
            let response = response.map_err(|e| ConnectorError::io(e.into()))?;
            // Behind a load balancer, a new connection may reach a server that works.
            if response.status().is_server_error()
                && let Some(connection) = &*connection.connection_metadata()
            {
                connection.poison();
            }
            HttpResponse::try_from(response.map(SdkBody::from_body_1_x))
                .inspect(|response| clock.note(response))
                .map_err(|e| ConnectorError::other(e.into(), None))
        })
    }
}

/// A socket that a [`RequestWatch`] can reach for as long as it is open.
struct WatchedSocket(Arc<Socket>);

impl Connection for WatchedSocket {
    fn connected(&self) -> Connected {
        Connected::new().extra(Arc::downgrade(&self.0))
    }
}

impl Read for WatchedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, to)
    }
}

impl Write for WatchedSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(cx)
    }
}
