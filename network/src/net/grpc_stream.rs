//! Closes a gRPC connection that has fallen silent (ADR 0032).
//!
//! hyper sends pings, but waits a fixed time for the answer even while other bytes arrive, so this
//! wrapper detects silence instead. Invariant: on a fast path, a dead peer is detected within two
//! ping intervals.

use super::{Network, Peer, Stream};
use ogee_common::clock::{self, Instant};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// A connection on which HTTP/2 pings after [`Self::PING_INTERVAL`] without a frame. Reads fail
/// with `TimedOut` if no byte arrives in another such interval plus [`Network::slack`].
#[derive(Debug)]
pub struct GrpcStream {
    stream: Stream,
    network: Network,
    addr: String,
    timer: Pin<Box<Sleep>>,
    /// When a ping became due, if nothing has arrived since.
    pinged: Option<Instant>,
    /// When the last ping was answered, and how long that took.
    last_answer: Option<(Instant, Duration)>,
    has_read: bool,
}

/// The first bytes of a TLS alert (RFC 8446, section 5.1). They cannot start an HTTP/2 connection,
/// because its first frame is never that long.
const TLS_ALERT: [u8; 2] = [21, 3];

impl GrpcStream {
    /// HTTP/2's keep-alive interval.
    pub const PING_INTERVAL: Duration = Duration::from_secs(2);
    /// HTTP/2's keep-alive timeout. It matters only if the peer sends, but does not answer.
    pub const PING_TIMEOUT: Duration = Duration::from_secs(30);

    /// Watches a connection to the peer at `host:port`.
    pub fn new(stream: Stream, network: &Network, addr: String) -> Self {
        let timer = Box::pin(tokio::time::sleep(Self::PING_INTERVAL));
        Self {
            stream,
            network: network.clone(),
            addr,
            timer,
            pinged: None,
            last_answer: None,
            has_read: false,
        }
    }

    fn note_bytes(&mut self) {
        let now = clock::now();
        self.timer.as_mut().reset(now + Self::PING_INTERVAL);
        let Some(pinged) = self.pinged.take() else { return };
        // Use the lower of two consecutive round trips, because a single late answer may come from
        // a peer that paused.
        if let Some((at, took)) = self.last_answer.replace((now, now - pinged))
            && pinged < at + 2 * Self::PING_INTERVAL
        {
            self.network.note_round_trip(&self.addr, took.min(now - pinged));
        }
    }

    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let pinged = *self.pinged.get_or_insert_with(clock::now);
            let deadline = pinged + Self::PING_INTERVAL + self.network.slack(&self.addr);
            if clock::now() >= deadline {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            self.timer.as_mut().reset(deadline);
        }
    }
}

impl AsyncRead for GrpcStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if Pin::new(&mut self.stream).poll_read(cx, buf)?.is_pending() {
            return self.poll_silence(cx).map(Err);
        }
        if !std::mem::replace(&mut self.has_read, true) && buf.filled().starts_with(&TLS_ALERT) {
            let why = "you need a certificate for this cluster; see: ogee access join --help";
            return Poll::Ready(Err(super::tls::tls_refusal(why)));
        }
        self.note_bytes();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for GrpcStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl tonic::transport::server::Connected for GrpcStream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.stream.peer()
    }
}
