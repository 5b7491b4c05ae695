//! [`Stream`]: a connection, plain or under TLS, and its two halves.

use super::{Pipe, Plane, relay};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// How the other end of a connection has authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// Not at all: the connection is plain.
    Unverified,
    /// With a client-only certificate from our authority.
    Client,
    /// With a server certificate from our authority: the peer is a daemon of the cluster.
    Daemon,
}

#[derive(Debug)]
enum StreamKind {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>, Plane),
    Wire(Box<dyn Pipe>),
    /// Outgoing, through this relay.
    Tunnel(Box<dyn Transport>, Weak<str>),
}

/// A connected stream. Writes may be buffered until they are flushed.
#[derive(Debug)]
pub struct Stream {
    kind: StreamKind,
    peer: Peer,
}

impl Stream {
    pub(super) fn plain(stream: TcpStream) -> Self {
        Self { kind: StreamKind::Plain(stream), peer: Peer::Unverified }
    }

    pub(super) fn wire(pipe: Box<dyn Pipe>) -> Self {
        Self { kind: StreamKind::Wire(pipe), peer: Peer::Unverified }
    }

    pub(super) fn tls(stream: TlsStream<TcpStream>, plane: Plane, peer: Peer) -> Self {
        Self { kind: StreamKind::Tls(Box::new(stream), plane), peer }
    }

    pub(super) fn tunnel(stream: impl Transport + 'static, peer: Peer, relay: &Arc<str>) -> Self {
        Self { kind: StreamKind::Tunnel(Box::new(stream), Arc::downgrade(relay)), peer }
    }

    /// Breaks a tunnel whose relay is no longer in use, so that its owner connects anew.
    fn check_route(&self) -> io::Result<()> {
        match &self.kind {
            StreamKind::Tunnel(_, relay) if relay.strong_count() == 0 => {
                Err(io::ErrorKind::ConnectionAborted.into())
            }
            _ => Ok(()),
        }
    }

    /// How the peer has authenticated.
    pub fn peer(&self) -> Peer {
        self.peer
    }

    /// Detects the peer's protocol from ALPN, or else by peeking at its first byte. Returns `None`
    /// if the peer closed without sending anything.
    pub async fn plane(&mut self) -> io::Result<Option<Plane>> {
        const FRAME_BYTE: u8 = crate::data::MAGIC.to_le_bytes()[0];
        let plane_of = |first| match first {
            FRAME_BYTE => Plane::Data,
            relay::ECHO | relay::TUNNEL => Plane::Relay,
            _ => Plane::Control,
        };
        match &mut self.kind {
            StreamKind::Tunnel(..) => Err(io::ErrorKind::Unsupported.into()),
            StreamKind::Tls(_, plane) => Ok(Some(*plane)),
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
            StreamKind::Tls(stream, _) => split(stream),
            StreamKind::Wire(pipe) => split(pipe),
            StreamKind::Tunnel(..) => split(self),
        }
    }

    fn transport(self: Pin<&mut Self>) -> Pin<&mut dyn Transport> {
        let transport: &mut dyn Transport = match &mut self.get_mut().kind {
            StreamKind::Plain(stream) => stream,
            StreamKind::Tls(stream, _) => stream,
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
        self.transport().poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_route()?;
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
        self.check_route()?;
        self.transport().poll_write_vectored(cx, bufs)
    }

    // Both TCP and TLS support vectored writes.
    fn is_write_vectored(&self) -> bool {
        true
    }
}

impl tonic::transport::server::Connected for Stream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer
    }
}
