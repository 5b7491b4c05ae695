//! All network access. Nothing outside this module uses `tokio::net`, so that a simulation can
//! replace the network.
//!
//! [`Network`] connects and accepts over plain TCP or mutual TLS 1.3 (`tls`). Invariant: once a
//! certificate is configured, no plaintext is sent over TCP, not even on loopback.
//!
//! - `same_host` moves data connections within one host to a UNIX socket after the handshake.
//! - `renewal` renews certificates, and `sessions` closes the connections of revoked peers.
//! - `handshakes` and `quotas` limit how many connections a peer may have.
//! - `routes` detects broken links, and `relay` tunnels around them.
//! - `delays` tracks slow links, and `loss` detects links that lose packets.
//! - `pinned` connects to other clusters.

mod address;
mod certificates;
mod channel;
mod delays;
mod grpc_stream;
mod handshakes;
mod limited;
mod loss;
mod own_address;
mod pinned;
mod quotas;
mod relay;
mod renewal;
mod routes;
mod same_host;
mod serve;
mod sessions;
mod stream;
mod tcp_info;
mod tls;
mod wire;

pub use address::{Address, AddressError};
pub use certificates::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, TlsError};
pub use channel::{GRPC_WINDOW_BYTES, channel};
pub use delays::host_of;
pub use grpc_stream::GrpcStream;
pub use handshakes::{HandshakeSlot, HandshakeSource, Handshakes};
pub use loss::{QUEUE_MIN, RETRANSMISSION_DELAY};
pub use own_address::{is_own_address, own_address_towards};
pub use pinned::{PinnedHello, PinnedStream, connect_pinned};
pub use quotas::IDENTITY_CONNECTIONS_MAX;
pub use renewal::RENEWAL_INTERVAL;
pub use serve::{ClientProof, ServerTls, ServerTlsStream, TlsRefused};
pub use stream::{Peer, ReadHalf, Stream, WriteHalf};
pub use tcp_info::tcp_info;
pub use tls::{TlsConfig, crypto_provider, is_tls_failure, tls_refusal};
pub use wire::{Connecting, Pipe, Port, Wire, use_wire};

use futures_util::future::BoxFuture;
use ogee_proto::access::Invitation;
use rustix::net::sockopt;
use same_host::Place;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tls::{Server, Tls};

/// A listening socket.
#[derive(Debug)]
pub struct Listener(ListenerKind);

#[derive(Debug)]
enum ListenerKind {
    Socket(tokio::net::TcpListener),
    Wire { port: Box<dyn Port>, addr: SocketAddr },
}

impl Listener {
    /// The local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            ListenerKind::Socket(listener) => listener.local_addr(),
            ListenerKind::Wire { addr, .. } => Ok(*addr),
        }
    }
}

impl From<tokio::net::TcpListener> for Listener {
    fn from(listener: tokio::net::TcpListener) -> Self {
        Self(ListenerKind::Socket(listener))
    }
}

/// A new client must complete the TLS handshake within this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Without TLS, a new client must send its first byte within this time.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval of TCP keep-alives to an idle client; Linux gives up after nine. Without them, the
/// connections of a crashed host would count against its limit forever.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The protocol of a connection, identified by ALPN under TLS and by the first byte otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plane {
    /// Frames of the data protocol.
    Data,
    /// gRPC.
    Control,
    /// Probes and tunnels; see [`Network::serve_relay`].
    Relay,
}

/// Opens and accepts this process's connections. Clones share certificates.
#[derive(Debug, Clone, Default)]
pub struct Network {
    tls: Option<Arc<Tls>>,
    routes: Option<Arc<routes::Routes>>,
    delays: Arc<delays::Delays>,
    quotas: Arc<quotas::Quotas>,
    paths: Arc<loss::HostPaths>,
}

impl Network {
    /// The key with which a daemon seals and checks tickets; `None` if it has TLS but lacks the
    /// authority's key.
    pub fn ticket_key(&self) -> Option<ogee_proto::access::TicketKey> {
        match self.authority() {
            Some(authority) => Some(authority.tickets().clone()),
            None => self.tls_dir().is_none().then(ogee_proto::access::TicketKey::without_tls),
        }
    }

    /// Enables TLS if `config` is given. Loads its files now, and again whenever they change.
    pub fn new(config: Option<&TlsConfig>) -> Result<Self, TlsError> {
        let tls = config.map(|c| Tls::load(c).map(Arc::new)).transpose()?;
        if let Some(Err(error)) = tls.as_deref().map(Tls::tend) {
            tracing::warn!(error = &error as &dyn std::error::Error, "renew the certificate");
        }
        Ok(Self { tls, ..Self::default() })
    }

    /// Derives the connection limits from a limit of `files` open files, instead of the process's
    /// own limit.
    #[must_use]
    pub fn with_open_files(self, files: usize) -> Self {
        Self { quotas: Arc::new(quotas::Quotas::for_open_files(files)), ..self }
    }

    /// Creates a network that authenticates with an invitation instead of a certificate folder.
    pub fn invited(invitation: &Invitation) -> Result<Self, TlsError> {
        Ok(Self { tls: Some(Arc::new(Tls::invited(invitation)?)), ..Self::default() })
    }

    /// Connects to an address, with TCP_NODELAY. Under TLS the peer's certificate must name the
    /// address.
    ///
    /// # Errors
    /// The error of the socket call; `InvalidData` when the peer's certificate is refused or it
    /// speaks no TLS.
    pub async fn connect(&self, addr: SocketAddr, plane: Plane) -> io::Result<Stream> {
        self.connect_host(&addr.to_string(), plane).await
    }

    /// Connects to `host:port`. A certificate must name the host as it is written here, a name or
    /// an address.
    ///
    /// # Errors
    /// As [`Network::connect`]; also when the name is unknown.
    pub fn connect_host<'a>(
        &'a self,
        host: &'a str,
        plane: Plane,
    ) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            if let Some(relay) = self.relay_to(host) {
                return Box::pin(self.tunnel(&relay, host, plane)).await;
            }
            self.connect_directly(host, plane).await
        })
    }

    /// Connects to `host` through the daemon at `relay`. The stream breaks once `relay` is dropped.
    async fn tunnel(&self, relay: &Arc<str>, host: &str, plane: Plane) -> io::Result<Stream> {
        let mut outer = self.connect_directly(relay, Plane::Relay).await?;
        relay::ask(&mut outer, relay::TUNNEL, host.as_bytes()).await?;
        match &self.tls {
            None => Ok(Stream::tunnel(outer, relay)),
            Some(tls) => {
                let wrap = |inner| Stream::tunnel(inner, relay);
                tls.connect(outer, Server::of(host), plane, None, wrap).await
            }
        }
    }

    async fn connect_directly(&self, host: &str, plane: Plane) -> io::Result<Stream> {
        let server = Server::of(host);
        let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
        let unknown = |e: io::Error| io::Error::new(e.kind(), format!("resolve {host}: {e}"));
        for addr in tokio::net::lookup_host(host).await.map_err(unknown)? {
            match self.connect_as(addr, server.clone(), plane).await {
                Ok(stream) => {
                    if let Some(socket) = stream.socket() {
                        self.paths.note_connection(host, socket);
                    }
                    return Ok(stream);
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn connect_as(
        &self,
        addr: SocketAddr,
        server: Server,
        plane: Plane,
    ) -> io::Result<Stream> {
        if let Some(wire) = wire::current() {
            return Ok(Stream::wire(wire.connect(addr).await?));
        }
        let stream = tokio::net::TcpStream::connect(addr).await?;
        stream.set_nodelay(true)?;
        match &self.tls {
            None => Ok(Stream::plain(stream)),
            Some(tls) => {
                let own = stream.local_addr()?;
                let place = (plane == Plane::Data).then(|| Place::of(own, addr)).flatten();
                let wrap = |inner| Stream::tls(inner, plane);
                Box::pin(tls.connect(tls::buffered(stream), server, plane, place, wrap)).await
            }
        }
    }

    /// Completes the TLS handshake of an accepted connection; without TLS, waits for its first
    /// byte. Run it on the connection's own task, because a client can stall it for seconds.
    ///
    /// # Errors
    /// TLS is required, but the client does not use it or has no certificate from our authority.
    /// `QuotaExceeded` if its address or its identity has too many connections.
    pub fn admit(&self, accepted: Accepted) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move {
            let stream = match accepted.stream {
                AcceptedStream::Socket(stream) => stream,
                AcceptedStream::Wire(pipe) => return Ok(Stream::wire(pipe)),
            };
            let addr = accepted.addr;
            let handshake = async {
                let Some(tls) = &self.tls else {
                    tokio::time::timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut [0])).await??;
                    let peer = Peer { addr: Some(addr), certificate: None };
                    return Ok(Stream::plain(stream).with_peer(peer, None));
                };
                let late = |_| io::Error::new(io::ErrorKind::TimedOut, "no TLS handshake in time");
                let accepting = Box::pin(tls.accept(stream, addr, &self.quotas));
                tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting).await.map_err(late)?
            };
            let slot = self.quotas.handshakes.begin(HandshakeSource::Address(addr.ip()));
            slot.run(handshake).await.unwrap_or_else(|| {
                let why = "its address has too many unfinished handshakes";
                Err(io::Error::new(io::ErrorKind::QuotaExceeded, why))
            })
        })
    }
}

/// An accepted connection before any handshake; see [`Network::admit`].
#[derive(Debug)]
pub struct Accepted {
    stream: AcceptedStream,
    addr: SocketAddr,
}

#[derive(Debug)]
enum AcceptedStream {
    Socket(tokio::net::TcpStream),
    Wire(Box<dyn Pipe>),
}

impl Accepted {
    /// The peer's address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The bare connection, for a protocol that is not Ogee's own: nobody has authenticated the
    /// peer. From now on the calling runtime drives it.
    pub fn into_plain(self) -> io::Result<Stream> {
        Ok(match self.stream {
            AcceptedStream::Socket(stream) => {
                Stream::plain(tokio::net::TcpStream::from_std(stream.into_std()?)?)
            }
            AcceptedStream::Wire(pipe) => Stream::wire(pipe),
        })
    }
}

/// Listens on `addr`; port 0 picks a free one.
pub async fn listen(addr: SocketAddr) -> io::Result<Listener> {
    match wire::current() {
        None => Ok(tokio::net::TcpListener::bind(addr).await?.into()),
        Some(wire) => Ok(Listener(ListenerKind::Wire { port: wire.listen(addr)?, addr })),
    }
}

fn keep_alive(stream: &tokio::net::TcpStream) -> io::Result<()> {
    sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Accepts one connection, with TCP_NODELAY.
pub async fn accept(listener: &Listener) -> io::Result<Accepted> {
    match &listener.0 {
        ListenerKind::Socket(listener) => {
            let (stream, addr) = listener.accept().await?;
            stream.set_nodelay(true)?;
            keep_alive(&stream)?;
            Ok(Accepted { stream: AcceptedStream::Socket(stream), addr })
        }
        ListenerKind::Wire { port, .. } => {
            let (pipe, addr) = std::future::poll_fn(|cx| port.poll_accept(cx)).await?;
            Ok(Accepted { stream: AcceptedStream::Wire(pipe), addr })
        }
    }
}

/// Logs why [`Network::admit`] failed. A client that merely went away is no cause for a warning.
pub fn log_refusal(peer: SocketAddr, error: &io::Error) {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) {
        tracing::debug!(%peer, %error, "a connection ended during its handshake");
    } else if is_new_refusal(format!("{} {error}", peer.ip())) {
        tracing::warn!(target: "audit", %peer, %error, "a connection is refused");
    }
}

/// Whether to log a refusal. Refused clients keep retrying, so each distinct text is logged once a
/// minute, and at most 256 texts per minute in total.
pub fn is_new_refusal(refusal: String) -> bool {
    const PER_MINUTE_MAX: usize = 256;
    static LOGGED: parking_lot::Mutex<(u64, Vec<String>)> = parking_lot::Mutex::new((0, vec![]));
    let now = ogee_common::clock::unix_ms() / 60_000;
    let (minute, logged) = &mut *LOGGED.lock();
    if std::mem::replace(minute, now) != now {
        logged.clear();
    }
    let is_new = logged.len() < PER_MINUTE_MAX && !logged.contains(&refusal);
    logged.extend(is_new.then_some(refusal));
    is_new
}
