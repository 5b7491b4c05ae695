//! [`Stream`]: a connection, plain or under TLS, and its two halves.

use super::quotas::ConnectionPermit;
use super::same_host::LocalSocket;
use super::sessions::Session;
use super::{Pipe, Plane, relay};
use ogee_proto::access::{Certificate, Holder, Principal};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// How much data is encrypted and sent with one system call. With the overhead of its TLS records,
/// it fits into four of the 64 KiB segments that TCP segmentation offload uses. rustls's default of
/// 64 KiB would just exceed one segment, and so need a second, tiny one.
const TLS_SEND_BYTES: usize = 240 << 10;

/// The other end of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// Where an accepted connection comes from.
    pub addr: Option<SocketAddr>,
    /// The certificate that the peer presented. `None` in a cluster without TLS, which has no
    /// access control.
    pub certificate: Option<Arc<Certificate>>,
}

impl Peer {
    /// The peer's principal. `None` without TLS, and for a peer that has only an invitation.
    pub fn member(&self) -> Option<&Principal> {
        match &self.certificate.as_ref()?.holder {
            Holder::Member(principal) => Some(principal),
            Holder::Invited(_) | Holder::Outsider => None,
        }
    }
}

impl std::fmt::Display for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.certificate.as_ref().map(|certificate| &certificate.holder) {
            Some(Holder::Member(principal)) => principal.fmt(f),
            Some(Holder::Invited(principal)) => write!(f, "invited:{principal}"),
            Some(Holder::Outsider) | None => f.write_str("anonymous"),
        }
    }
}

#[derive(Debug)]
enum StreamKind {
    Plain(TcpStream),
    Tls(Box<TlsStream<BufReader<TcpStream>>>, Plane),
    /// A data connection that moved to a UNIX socket after TLS authenticated the peer.
    Local(Box<LocalSocket>),
    Wire(Box<dyn Pipe>),
    /// Outgoing, through this relay.
    Tunnel(Box<dyn Transport>, Weak<str>),
}

/// A connected stream. Writes may be buffered until they are flushed.
#[derive(Debug)]
pub struct Stream {
    kind: StreamKind,
    peer: Peer,
    session: Option<Arc<Session>>,
    /// The connection's quota permit. Set only for an accepted client with a certificate.
    pub(crate) permit: Option<ConnectionPermit>,
}

impl Stream {
    fn new(kind: StreamKind) -> Self {
        Self { kind, peer: Peer::default(), session: None, permit: None }
    }

    pub(super) fn plain(stream: TcpStream) -> Self {
        Self::new(StreamKind::Plain(stream))
    }

    pub(super) fn wire(pipe: Box<dyn Pipe>) -> Self {
        Self::new(StreamKind::Wire(pipe))
    }

    pub(super) fn tls(mut stream: TlsStream<BufReader<TcpStream>>, plane: Plane) -> Self {
        if plane == Plane::Data {
            match &mut stream {
                TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(Some(TLS_SEND_BYTES)),
                TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(Some(TLS_SEND_BYTES)),
            }
        }
        Self::new(StreamKind::Tls(Box::new(stream), plane))
    }

    pub(super) fn tunnel(stream: impl Transport + 'static, relay: &Arc<str>) -> Self {
        Self::new(StreamKind::Tunnel(Box::new(stream), Arc::downgrade(relay)))
    }

    pub(super) fn with_peer(self, peer: Peer, session: Option<Arc<Session>>) -> Self {
        Self { peer, session, ..self }
    }

    /// Continues over `socket`, if there is one, with the same peer and session.
    pub(super) fn move_to(&mut self, socket: Option<LocalSocket>) {
        if let Some(socket) = socket {
            self.kind = StreamKind::Local(Box::new(socket));
        }
    }

    /// `None` unless it is a direct TCP connection.
    pub(super) fn socket(&self) -> Option<&TcpStream> {
        match &self.kind {
            StreamKind::Plain(socket) => Some(socket),
            StreamKind::Tls(stream, _) => Some(stream.get_ref().0.get_ref()),
            StreamKind::Local(_) | StreamKind::Wire(_) | StreamKind::Tunnel(..) => None,
        }
    }

    /// Whether it is a UNIX socket within this host.
    pub fn is_local(&self) -> bool {
        matches!(self.kind, StreamKind::Local(_))
    }

    /// Fails if the session has ended, or if this is a tunnel whose relay is no longer in use.
    fn check_write(&self, cx: &Context<'_>) -> io::Result<()> {
        if let Some(session) = &self.session {
            session.check_write(cx)?;
        }
        match &self.kind {
            StreamKind::Tunnel(_, relay) if relay.strong_count() == 0 => {
                Err(io::ErrorKind::ConnectionAborted.into())
            }
            _ => Ok(()),
        }
    }

    /// How the peer has authenticated.
    pub fn peer(&self) -> Peer {
        self.peer.clone()
    }

    /// Detects the peer's protocol from ALPN, or else by peeking at its first byte. Returns `None`
    /// if the peer closed without sending anything.
    pub async fn plane(&mut self) -> io::Result<Option<Plane>> {
        const FRAME_BYTE: u8 = ogee_proto::data::MAGIC.to_le_bytes()[0];
        let plane_of = |first| match first {
            FRAME_BYTE => Plane::Data,
            relay::ECHO | relay::COUNT | relay::TUNNEL => Plane::Relay,
            _ => Plane::Control,
        };
        match &mut self.kind {
            StreamKind::Tunnel(..) => Err(io::ErrorKind::Unsupported.into()),
            StreamKind::Tls(_, plane) => Ok(Some(*plane)),
            StreamKind::Local(_) => Ok(Some(Plane::Data)),
            StreamKind::Wire(pipe) => {
                let first = std::future::poll_fn(|cx| pipe.poll_first(cx)).await?;
                Ok(first.map(plane_of))
            }
            StreamKind::Plain(stream) => {
                let mut first = [0];
                let read = stream.peek(&mut first).await?;
                Ok((read == 1).then(|| plane_of(first[0])))
            }
        }
    }

    /// Splits the stream so that separate tasks can read and write.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self.kind {
            StreamKind::Plain(stream) => {
                let (read, write) = stream.into_split();
                (Box::new(read), Box::new(write))
            }
            StreamKind::Wire(pipe) => split(pipe),
            StreamKind::Tls(..) | StreamKind::Local(_) | StreamKind::Tunnel(..) => split(self),
        }
    }

    fn transport(self: Pin<&mut Self>) -> Pin<&mut dyn Transport> {
        let transport: &mut dyn Transport = match &mut self.get_mut().kind {
            StreamKind::Plain(stream) => stream,
            StreamKind::Tls(stream, _) => stream,
            StreamKind::Local(socket) => socket,
            StreamKind::Wire(pipe) => pipe,
            StreamKind::Tunnel(stream, _) => stream,
        };
        Pin::new(transport)
    }
}

/// The receiving direction of a [`Stream`].
pub type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;

/// The sending direction of a [`Stream`]; dropping it ends that direction.
pub type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// What every [`StreamKind`] can do.
pub(super) trait Transport:
    AsyncRead + AsyncWrite + Send + Sync + Unpin + std::fmt::Debug
{
}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + std::fmt::Debug> Transport for T {}

fn split(transport: impl Transport + 'static) -> (ReadHalf, WriteHalf) {
    let (read, write) = tokio::io::split(transport);
    (Box::new(read), Box::new(write))
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(session) = &self.session {
            session.check_read(cx)?;
        }
        self.transport().poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_write(cx)?;
        self.transport().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.transport().poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_write(cx)?;
        self.transport().poll_write_vectored(cx, bufs)
    }

    // All sockets and TLS support vectored writes.
    fn is_write_vectored(&self) -> bool {
        true
    }
}

impl tonic::transport::server::Connected for Stream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}
