//! [`Stream`]: a connection, plain or under TLS, and its two halves.

use super::{Pipe, Plane};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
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

    /// How the peer has authenticated.
    pub fn peer(&self) -> Peer {
        self.peer
    }

    /// Detects the peer's protocol from ALPN, or else by peeking at its first byte. Returns `None`
    /// if the peer closed without sending anything.
    pub async fn plane(&mut self) -> io::Result<Option<Plane>> {
        const FRAME_BYTE: u8 = crate::data::MAGIC.to_le_bytes()[0];
        match &mut self.kind {
            StreamKind::Tls(_, plane) => Ok(Some(*plane)),
            StreamKind::Wire(pipe) => {
                let first = std::future::poll_fn(|cx| pipe.poll_first(cx)).await?;
                Ok(first.map(|byte| if byte == FRAME_BYTE { Plane::Data } else { Plane::Control }))
            }
            StreamKind::Plain(stream) => {
                let mut first = [0];
                let read = stream.peek(&mut first).await?;
                let plane = if first[0] == FRAME_BYTE { Plane::Data } else { Plane::Control };
                Ok((read == 1).then_some(plane))
            }
        }
    }

    /// Splits the stream so that separate tasks can read and write.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self.kind {
            StreamKind::Plain(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Plain(read), WriteHalf::Plain(write))
            }
            StreamKind::Tls(stream, _) => {
                let (read, write) = tokio::io::split(stream);
                (ReadHalf::Tls(read), WriteHalf::Tls(write))
            }
            StreamKind::Wire(pipe) => {
                let (read, write) = tokio::io::split(pipe);
                (ReadHalf::Wire(read), WriteHalf::Wire(write))
            }
        }
    }
}

/// The receiving direction of a [`Stream`].
#[derive(Debug)]
pub enum ReadHalf {
    /// Plain TCP.
    Plain(OwnedReadHalf),
    /// TLS.
    Tls(tokio::io::ReadHalf<Box<TlsStream<TcpStream>>>),
    /// Simulated.
    Wire(tokio::io::ReadHalf<Box<dyn Pipe>>),
}

/// The sending direction of a [`Stream`]; dropping it ends that direction.
#[derive(Debug)]
pub enum WriteHalf {
    /// Plain TCP.
    Plain(OwnedWriteHalf),
    /// TLS.
    Tls(tokio::io::WriteHalf<Box<TlsStream<TcpStream>>>),
    /// Simulated.
    Wire(tokio::io::WriteHalf<Box<dyn Pipe>>),
}

/// Forwards a poll call to the stream inside `$this`, which is an enum of type `$kind`.
macro_rules! inside {
    ($kind:ident, $this:expr, $trait:ident :: $call:ident ( $($arg:expr),* )) => {
        match $this {
            $kind::Plain(stream) => $trait::$call(Pin::new(stream), $($arg),*),
            $kind::Tls(stream, ..) => $trait::$call(Pin::new(stream), $($arg),*),
            $kind::Wire(stream) => $trait::$call(Pin::new(stream), $($arg),*),
        }
    };
}

impl AsyncRead for ReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        inside!(ReadHalf, self.get_mut(), AsyncRead::poll_read(cx, buf))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        inside!(StreamKind, &mut self.get_mut().kind, AsyncRead::poll_read(cx, buf))
    }
}

macro_rules! write_through {
    ($type:ty, $kind:ident, $this:ident => $inner:expr) => {
        impl AsyncWrite for $type {
            fn poll_write(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                buf: &[u8],
            ) -> Poll<io::Result<usize>> {
                let $this = self.get_mut();
                inside!($kind, $inner, AsyncWrite::poll_write(cx, buf))
            }

            fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                let $this = self.get_mut();
                inside!($kind, $inner, AsyncWrite::poll_flush(cx))
            }

            fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                let $this = self.get_mut();
                inside!($kind, $inner, AsyncWrite::poll_shutdown(cx))
            }

            fn poll_write_vectored(
                self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bufs: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                let $this = self.get_mut();
                inside!($kind, $inner, AsyncWrite::poll_write_vectored(cx, bufs))
            }

            // Both TCP and TLS support vectored writes.
            fn is_write_vectored(&self) -> bool {
                true
            }
        }
    };
}

write_through!(WriteHalf, WriteHalf, this => this);
write_through!(Stream, StreamKind, this => &mut this.kind);

impl tonic::transport::server::Connected for Stream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer
    }
}
