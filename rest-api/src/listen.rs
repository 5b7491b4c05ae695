//! Serves a router over HTTP/1.1, on TCP with optional TLS or on a UNIX socket.
//!
//! Invariants: a client that does not send its request headers in time is disconnected. At shutdown
//! the listener closes, and requests in flight get `API_SHUTDOWN_TIMEOUT` to finish.
//! `connections.rs` limits the number of connections.

use crate::connections::{Connections, IdleSince, origin};
use axum::Router;
use futures_util::future::BoxFuture;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use ogee_common::clock;
use ogee_network::accept::next_connection;
use ogee_network::net::{Address, ClientProof, ServerTls, TlsError};
use ogee_network::unix_socket::{BoundSocket, SocketError};
use ogee_snapclone::service::ListenAddr;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tower::ServiceExt;

/// The maximum size of a request's line and headers in bytes. It allows for a percent-encoded
/// volume path of `PATH_BYTES_MAX` bytes, and a token.
const API_HEAD_BYTES_MAX: usize = 32 << 10;
/// Timeout for receiving the head of an API request.
const API_HEAD_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a stopping snapclone waits for API requests in flight.
const API_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Only the owner and group may connect to a UNIX socket.
const SOCKET_MODE: u32 = 0o660;

/// A listener cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The address is in use or does not belong to this host.
    #[error("listen on {addr}")]
    Tcp {
        /// The address.
        addr: Address,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The UNIX socket cannot be created.
    #[error("create the socket")]
    Unix(#[from] SocketError),
    /// The certificates cannot be used.
    #[error("set up TLS for the API")]
    Tls(#[from] TlsError),
}

enum Socket {
    Tcp(TcpListener, Option<Arc<ServerTls>>),
    Unix(UnixListener, #[allow(dead_code, reason = "removes the socket when dropped")] BoundSocket),
}

/// A bound socket on which a router can be served.
pub struct HttpListener(Socket);

impl HttpListener {
    /// Binds the listener. Must be called within a Tokio runtime.
    pub fn open(addr: &ListenAddr, tls_dir: Option<&Path>) -> Result<Self, ListenError> {
        match addr {
            ListenAddr::Tcp(addr) => {
                let load = |dir| ServerTls::load(dir, ClientProof::Nothing).map(Arc::new);
                let tls = tls_dir.map(load).transpose()?;
                let fail = |source| ListenError::Tcp { addr: addr.clone(), source };
                let addr = addr.local().map_err(io::Error::other).map_err(fail)?;
                let listener = std::net::TcpListener::bind(addr).map_err(fail)?;
                listener.set_nonblocking(true).map_err(fail)?;
                Ok(Self(Socket::Tcp(TcpListener::from_std(listener).map_err(fail)?, tls)))
            }
            ListenAddr::Unix(path) => {
                let (bound, listener) = BoundSocket::bind(path, Some(SOCKET_MODE))?;
                let fail =
                    |source| SocketError::Io { verb: "listen on", path: path.clone(), source };
                listener.set_nonblocking(true).map_err(fail)?;
                Ok(Self(Socket::Unix(UnixListener::from_std(listener).map_err(fail)?, bound)))
            }
        }
    }

    /// Serves until `stop` is set, then drains the requests in flight.
    pub fn serve(self, router: Router, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(self.accept_until_stopped(router, stop))
    }

    async fn accept_until_stopped(self, router: Router, mut stop: watch::Receiver<bool>) {
        let mut connections = Connections::new();
        loop {
            tokio::select! {
                () = stopped(&mut stop) => break,
                accepted = next_connection("REST API", || self.0.accept()) => {
                    connections.push(origin(accepted.peer()), accepted);
                }
                () = connections.changed() => {}
            }
            connections.admit(|accepted, idle| accepted.serve(router.clone(), stop.clone(), idle));
        }
        drop(self);
        if tokio::time::timeout(API_SHUTDOWN_TIMEOUT, connections.drain()).await.is_err() {
            tracing::warn!(target: "controlpath", "aborting requests that did not finish in time");
        }
    }
}

enum Accepted {
    Tcp(tokio::net::TcpStream, Option<Arc<ServerTls>>),
    Unix(tokio::net::UnixStream),
}

impl Accepted {
    fn peer(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(stream, _) => stream.peer_addr().ok(),
            Self::Unix(_) => None,
        }
    }

    async fn serve(self, router: Router, stop: watch::Receiver<bool>, idle: IdleSince) {
        let from = self.peer();
        let (stream, tls) = match self {
            Self::Unix(stream) => return talk(stream, from, router, stop, idle).await,
            Self::Tcp(stream, None) => return talk(stream, from, router, stop, idle).await,
            Self::Tcp(stream, Some(tls)) => (stream, tls),
        };
        match tokio::time::timeout(API_HEAD_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => talk(stream, from, router, stop, idle).await,
            Ok(Err(refused)) => {
                tracing::debug!(target: "controlpath", error = %refused.error, "a client was refused")
            }
            Err(_) => tracing::debug!(target: "controlpath", "TLS handshake timed out"),
        }
    }
}

impl Socket {
    async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Tcp(listener, tls) => {
                let (stream, _) = listener.accept().await?;
                stream.set_nodelay(true)?;
                Ok(Accepted::Tcp(stream, tls.clone()))
            }
            Self::Unix(listener, _) => Ok(Accepted::Unix(listener.accept().await?.0)),
        }
    }
}

/// Waits until `stop` is set or its sender is dropped.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    // The sender is gone only when the instance has ended.
    let _ = stop.wait_for(|stop| *stop).await;
}

async fn talk<IO: AsyncRead + AsyncWrite + Unpin>(
    io: IO,
    from: Option<SocketAddr>,
    router: Router,
    mut stop: watch::Receiver<bool>,
    idle: IdleSince,
) {
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        if let Some(from) = from {
            request.extensions_mut().insert(from);
        }
        *idle.lock() = None;
        let idle = idle.clone();
        let answering = router.clone().oneshot(request);
        async move {
            let response = answering.await;
            *idle.lock() = Some(clock::now());
            response
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(API_HEAD_TIMEOUT)
        .max_buf_size(API_HEAD_BYTES_MAX);
    let mut connection = std::pin::pin!(http.serve_connection(TokioIo::new(io), service));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stopped(&mut stop) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(target: "controlpath", %error, "a connection to the API ended early");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connections::{IDLE_GRACE, SERVED_MAX};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_gives_way_but_one_with_a_request_does_not() {
        let slow = || tokio::time::sleep(API_HEAD_TIMEOUT);
        let router: Router = Router::new().route("/slow", axum::routing::get(slow));
        let stop = watch::Sender::new(false);
        let serve = |server, idle| talk(server, None, router.clone(), stop.subscribe(), idle);
        let mut connections = Connections::new();
        let mut clients = vec![];
        for _ in 0..=SERVED_MAX {
            let (client, server) = tokio::io::duplex(1024);
            connections.push(origin(None), server);
            clients.push(client);
        }
        connections.admit(serve);
        clients[0].write_all(b"GET /slow HTTP/1.1\r\n\r\n").await.unwrap();
        clients[1].write_all(b"GET /missing HTTP/1.1\r\n\r\n").await.unwrap();

        let began = clock::now();
        connections.changed().await;
        connections.admit(serve);
        tokio::time::sleep(IDLE_GRACE).await;
        assert!(began.elapsed() < API_HEAD_TIMEOUT);
        assert!(clients[1].write_all(b"G").await.is_err(), "the first idle one is closed");
        assert!(clients[2].write_all(b"G").await.is_ok(), "the others stay");
        let mut status = [0; 12];
        clients[0].read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
    }
}
