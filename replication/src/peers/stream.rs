//! [`PeerStream`], and the greetings that precede it. A greeting is its length in two big-endian
//! bytes, and then a `PeerGreeting` of `peers.proto`.

use super::keyring::Pairing;
use ogee_common::id::PeerId;
use ogee_network::net::PinnedStream;
use ogee_proto::mds::PeerGreeting;
use prost::Message;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum size of a greeting in bytes, which is enough for 16 addresses of the greatest
/// length.
const GREETING_BYTES_MAX: u16 = 8192;

pub(super) async fn send(stream: &mut PinnedStream, greeting: &PeerGreeting) -> io::Result<()> {
    let length = u16::try_from(greeting.encoded_len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &greeting.encode_to_vec()].concat()).await?;
    stream.flush().await
}

pub(super) async fn receive(stream: &mut PinnedStream) -> io::Result<PeerGreeting> {
    let length = stream.read_u16().await?;
    if length > GREETING_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; length.into()];
    stream.read_exact(&mut bytes).await?;
    Ok(PeerGreeting::decode(&bytes[..])?)
}

/// An encrypted connection to a peer. Writes may be buffered until they are flushed. Reads and
/// writes fail once the pairing has ended. It has no timeout but TCP's keepalive.
#[derive(Debug)]
pub struct PeerStream {
    stream: Box<PinnedStream>,
    peer: PeerId,
    /// [`Pairing::streams`].
    streams: Arc<Semaphore>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl PeerStream {
    pub(super) fn new(
        stream: PinnedStream,
        pairing: &Pairing,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let streams = pairing.streams.clone();
        Self { stream: Box::new(stream), peer: pairing.peer, streams, _permit: permit }
    }

    /// Who is at the other end.
    pub const fn peer(&self) -> PeerId {
        self.peer
    }

    fn checked(&mut self) -> io::Result<Pin<&mut PinnedStream>> {
        if self.streams.is_closed() {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the pairing was revoked, or its keys were replaced",
            ));
        }
        Ok(Pin::new(&mut *self.stream))
    }
}

impl AsyncRead for PeerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.checked()?.poll_read(cx, buf)
    }
}

impl AsyncWrite for PeerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.checked()?.poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.checked()?.poll_shutdown(cx)
    }
}
