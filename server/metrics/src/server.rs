//! [`MetricsServer`]: answers `GET /metrics` and `GET /targets` on a thread of its own.
//!
//! Invariants: the port is bound when [`MetricsServer::start`] returns; the thread ends when the
//! server is dropped.

use crate::page::{MetricSource, render};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use ogee_network::accept::next_connection;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

/// Maximum lifetime of a connection.
pub const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The most open connections. At the limit, a new connection replaces the oldest, so that idle
/// connections cannot block a scrape.
const CONNECTIONS_MAX: usize = 16;
const ADJUST_INTERVAL: Duration = Duration::from_secs(1);
const PORT_OFFSET: u16 = 200;
/// Maximum size of a request head, far more than a scraper needs.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The content type that OpenMetrics 1.0 specifies in "Protocol negotiation".
const TEXT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Why the endpoint cannot be served.
#[derive(Debug, thiserror::Error)]
#[error("serve metrics on {addr}")]
pub struct MetricsError {
    /// The address to listen on.
    pub addr: SocketAddr,
    /// The cause, such as a port in use or a failure to spawn the thread.
    #[source]
    pub source: io::Error,
}

/// The running endpoint. It stops when dropped.
#[derive(Debug)]
pub struct MetricsServer {
    addr: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl MetricsServer {
    /// Binds the address and serves it from a dedicated thread. Port 0 picks a free port.
    pub fn start(addr: SocketAddr, metrics: Arc<dyn MetricSource>) -> Result<Self, MetricsError> {
        let fail = |source| MetricsError { addr, source };
        let listener = std::net::TcpListener::bind(addr).map_err(fail)?;
        listener.set_nonblocking(true).map_err(fail)?;
        let bound = listener.local_addr().map_err(fail)?;
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(fail)?;
        let (stop, stopped) = oneshot::channel();
        let serve = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = accept_all(listener, metrics) => {}
                    // An error means that the server was dropped, so stop in that case too.
                    _ = stopped => {}
                }
            });
        };
        let thread =
            std::thread::Builder::new().name("metrics".to_owned()).spawn(serve).map_err(fail)?;
        Ok(Self { addr: bound, stop: Some(stop), thread: Some(thread) })
    }

    /// The bound address.
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for MetricsServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread of the metrics endpoint panicked");
        }
    }
}

/// The default metrics address of a daemon that listens at `listen`: the same IP address, with the
/// port number plus 200. `None` if that exceeds the highest port.
pub fn usual_address(mut listen: SocketAddr) -> Option<SocketAddr> {
    listen.set_port(listen.port().checked_add(PORT_OFFSET)?);
    Some(listen)
}

/// Serves metrics at the address that `wanted` returns, or not at all while it returns `None`,
/// until the future is dropped. `wanted` is called at once and then every second. If the port is in
/// use, this logs the error once and keeps trying.
pub fn keep_serving(
    metrics: Arc<dyn MetricSource>,
    wanted: impl Fn() -> Option<SocketAddr>,
) -> impl Future<Output = ()> {
    let mut attempt: Option<Result<MetricsServer, MetricsError>> = None;
    let mut adjust = move || match (wanted(), &attempt) {
        (None, _) => attempt = None,
        (Some(_), Some(Ok(_))) => {}
        (Some(addr), earlier) => {
            let started = MetricsServer::start(addr, metrics.clone());
            if let (Err(error), None) = (&started, earlier) {
                tracing::error!(error = error as &dyn std::error::Error, "there are no metrics");
            }
            attempt = Some(started);
        }
    };
    adjust();
    async move {
        loop {
            tokio::time::sleep(ADJUST_INTERVAL).await;
            adjust();
        }
    }
}

async fn accept_all(listener: std::net::TcpListener, metrics: Arc<dyn MetricSource>) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(error = &error as &dyn std::error::Error, "serve metrics");
            return;
        }
    };
    let mut connections: Vec<AbortHandle> = vec![];
    loop {
        let (stream, peer) = next_connection("metrics", || listener.accept()).await;
        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= CONNECTIONS_MAX {
            connections.remove(0).abort();
        }
        let metrics = metrics.clone();
        let task = tokio::spawn(async move {
            let served = tokio::time::timeout(CONNECTION_TIMEOUT, serve(stream, &metrics));
            if served.await.is_err() {
                tracing::debug!(%peer, "a scrape took too long");
            }
        });
        connections.push(task.abort_handle());
        // Let the new connection's task read its request now. Otherwise a burst of later
        // connections could evict it before it has run.
        tokio::task::yield_now().await;
    }
}

/// Answers one request.
async fn serve(stream: TcpStream, metrics: &Arc<dyn MetricSource>) {
    let service =
        service_fn(|request| std::future::ready(Ok::<_, Infallible>(answer(&request, metrics))));
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).keep_alive(false).max_buf_size(HEAD_BYTES_MAX);
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "a scrape ended early");
    }
}

fn answer(request: &Request<Incoming>, metrics: &Arc<dyn MetricSource>) -> Response<Full<Bytes>> {
    let plain = |status: StatusCode, text: &'static str| {
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        response
    };
    if request.uri().path() == "/targets"
        && let Some(json) = metrics.targets()
    {
        let mut response = Response::new(Full::from(json));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        return response;
    }
    if request.uri().path() != "/metrics" {
        return plain(StatusCode::NOT_FOUND, "no such page; try /metrics\n");
    }
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return plain(StatusCode::METHOD_NOT_ALLOWED, "GET /metrics\n");
    }
    match render(metrics) {
        Ok(text) => {
            let mut response = Response::new(Full::from(text));
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(TEXT));
            response
        }
        Err(_) => plain(StatusCode::INTERNAL_SERVER_ERROR, "cannot render the metrics\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::Page;
    use std::io::{Read as _, Write as _};
    use std::sync::atomic::{AtomicU64, Ordering};

    #[derive(Debug, Default)]
    struct Counting(AtomicU64);

    impl MetricSource for Counting {
        fn fill(&self, page: &mut Page<'_>) -> std::fmt::Result {
            page.counter("scrapes", "Scrapes so far", self.0.fetch_add(1, Ordering::Relaxed) + 1)
        }
    }

    fn client() -> ureq::Agent {
        ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build().into()
    }

    fn server() -> MetricsServer {
        MetricsServer::start(([127, 0, 0, 1], 0).into(), Arc::new(Counting::default()))
            .expect("started")
    }

    #[test]
    fn every_scrape_reads_current_values() {
        let server = server();
        for count in 1..=2 {
            let url = format!("http://{}/metrics", server.addr());
            let mut reply = client().get(url).call().expect("a reply");
            assert_eq!(reply.status(), 200);
            assert_eq!(reply.body().mime_type(), Some("application/openmetrics-text"));
            let page = reply.body_mut().read_to_string().expect("text");
            assert!(page.contains(&format!("\nogee_scrapes_total {count}\n")), "{page}");
        }
    }

    #[test]
    fn anything_else_is_refused() {
        let server = server();
        let root = format!("http://{}/", server.addr());
        assert_eq!(client().get(&root).call().expect("a reply").status(), 404);
        assert_eq!(client().put(root + "metrics").send_empty().expect("a reply").status(), 405);
        assert!(send_raw(server.addr(), "nonsense\r\n\r\n").starts_with("HTTP/1.1 400"));
        let long =
            format!("GET /metrics HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(2 * HEAD_BYTES_MAX));
        assert!(!send_raw(server.addr(), &long).contains("200 OK"));
    }

    /// The paused clock stands still while a blocking task runs, so no connection times out.
    #[tokio::test(start_paused = true)]
    async fn silent_connections_give_way_to_a_scrape() {
        const WATCHDOG: Duration = Duration::from_secs(120);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
        listener.set_nonblocking(true).expect("set");
        let addr = listener.local_addr().expect("an address");
        tokio::spawn(accept_all(listener, Arc::new(Counting::default())));
        let connect = move || {
            let stream = std::net::TcpStream::connect(addr).expect("connected");
            stream.set_read_timeout(Some(WATCHDOG)).expect("set");
            stream
        };
        let clients = tokio::task::spawn_blocking(move || {
            let mut silent: Vec<_> = (0..CONNECTIONS_MAX).map(|_| connect()).collect();
            let mut scrape = connect();
            scrape.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").expect("sent");
            assert!(io::read_to_string(scrape).expect("a reply").starts_with("HTTP/1.1 200"));
            assert_eq!(silent[0].read(&mut [0]).expect("the oldest is closed"), 0);
        });
        clients.await.expect("the clients");
    }

    /// Sends what no HTTP client would. The server may close before it has read everything.
    fn send_raw(addr: SocketAddr, request: &str) -> String {
        let mut stream = std::net::TcpStream::connect(addr).expect("connected");
        let _ = stream.write_all(request.as_bytes());
        let mut answer = vec![];
        let _ = stream.read_to_end(&mut answer);
        String::from_utf8_lossy(&answer).into_owned()
    }

    #[test]
    fn the_port_is_free_when_the_server_is_gone_and_taken_while_it_lives() {
        let server = server();
        let addr = server.addr();
        let error = MetricsServer::start(addr, Arc::new(Counting::default())).expect_err("taken");
        assert_eq!((error.addr, error.source.kind()), (addr, io::ErrorKind::AddrInUse));
        drop(server);
        MetricsServer::start(addr, Arc::new(Counting::default())).expect("free again");
    }
}
