//! The relay plane: probes of a link, and tunnels through a daemon to one of its peers.
//!
//! A request is `kind (1 byte) | length (2 bytes, little-endian) | body`. The daemon sends the same
//! bytes back if it agrees, and closes the connection if not.
//!
//! | kind | body | afterwards |
//! | --- | --- | --- |
//! | `E`, echo | anything | another request may follow |
//! | `T`, tunnel | `host:port` | the connection leads to that address |
//!
//! Invariants: a relay only copies bytes. TLS, the hello and the order of requests stay end to end,
//! so a tunnel is as safe as a direct connection. A daemon relays only to its own peers.

use super::{Network, Plane, Stream};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::time::timeout;

pub(super) const ECHO: u8 = b'E';
pub(super) const TUNNEL: u8 = b'T';
const HEADER_BYTES: usize = 3;
/// The daemon closes a connection whose next request takes longer. Tunnels may be idle.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The buffer for each direction of a tunnel.
const BUFFER_BYTES: usize = 64 << 10;

async fn send(stream: &mut Stream, message: &[u8]) -> io::Result<()> {
    stream.write_all(message).await?;
    stream.flush().await
}

async fn receive(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; HEADER_BYTES];
    stream.read_exact(&mut message).await?;
    let len = u16::from_le_bytes([message[1], message[2]]);
    message.resize(HEADER_BYTES + usize::from(len), 0);
    stream.read_exact(&mut message[HEADER_BYTES..]).await?;
    Ok(message)
}

/// Sends a request and waits until the daemon agrees.
pub(super) async fn ask(stream: &mut Stream, kind: u8, body: &[u8]) -> io::Result<()> {
    let len = u16::try_from(body.len()).map_err(|_| ErrorKind::InvalidInput)?;
    let request = [&[kind][..], &len.to_le_bytes(), body].concat();
    send(stream, &request).await?;
    if receive(stream).await? == request { Ok(()) } else { Err(ErrorKind::InvalidData.into()) }
}

impl Network {
    /// Serves an admitted connection of [`Plane::Relay`] until it ends. `is_peer` says to which
    /// `host:port` a tunnel may lead.
    ///
    /// # Errors
    /// The reason why the connection ended; `PermissionDenied` if it asked for another address.
    pub async fn serve_relay(
        &self,
        mut stream: Stream,
        is_peer: impl Fn(&str) -> bool + Send + Sync,
    ) -> io::Result<()> {
        let request = loop {
            let request = timeout(REQUEST_TIMEOUT, receive(&mut stream)).await??;
            if request[0] != ECHO {
                break request;
            }
            timeout(REQUEST_TIMEOUT, send(&mut stream, &request)).await??;
        };
        let target = std::str::from_utf8(&request[HEADER_BYTES..]).ok();
        let target = target.filter(|target| request[0] == TUNNEL && is_peer(target));
        let target = target.ok_or(ErrorKind::PermissionDenied)?;
        // Without TLS: the caller's own handshake goes through it.
        let bare = Self::default();
        let mut onward =
            timeout(REQUEST_TIMEOUT, bare.connect_directly(target, Plane::Relay)).await??;
        send(&mut stream, &request).await?;
        copy_bidirectional_with_sizes(&mut stream, &mut onward, BUFFER_BYTES, BUFFER_BYTES).await?;
        Ok(())
    }
}
