//! The relay plane: probes of a link, and tunnels through a daemon to one of its peers.
//!
//! A request is `kind (1 byte) | length (2 bytes, little-endian) | body`. The daemon sends the same
//! bytes back if it agrees, and closes the connection if not.
//!
//! | kind | body | afterwards |
//! | --- | --- | --- |
//! | `E`, echo | anything | another request may follow |
//! | `C`, count | 12 bytes or more; the reply begins with [`PacketCounts`] | the same |
//! | `T`, tunnel | `host:port` | the connection leads to that address |
//!
//! Invariants: a relay only copies bytes. TLS, the hello and the order of requests stay end to end,
//! so a tunnel is as safe as a direct connection. A daemon relays only to its own peers.

use super::{Network, Plane, Stream, tcp_info};
use bytes::{Buf, BufMut};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes};
use tokio::time::timeout;

pub(super) const ECHO: u8 = b'E';
pub(super) const COUNT: u8 = b'C';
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

/// The kernel's counters of a connection's data packets. Encoded as three little-endian `u32`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PacketCounts {
    /// Packets sent, including retransmissions.
    sent: u32,
    pub(super) repeated: u32,
    pub(super) received: u32,
}

impl PacketCounts {
    const BYTES: usize = 12;

    pub(super) fn of(stream: &Stream) -> Self {
        stream.socket().and_then(tcp_info).map_or_else(Self::default, |info| Self {
            sent: info.tcpi_data_segs_out,
            repeated: info.tcpi_total_retrans,
            received: info.tcpi_data_segs_in,
        })
    }

    /// How many of the sent packets were lost. `receiver` must have been sampled after it received
    /// one further packet.
    ///
    /// This is the lower of the missing and the retransmitted packets, because neither count is
    /// reliable alone. TCP also retransmits a packet whose acknowledgement is lost or late, and a
    /// device on the path may merge packets.
    pub(super) fn lost_towards(self, receiver: Self) -> u32 {
        self.sent.saturating_add(1).saturating_sub(receiver.received).min(self.repeated)
    }
}

/// Sends one full packet, and gets one back with the daemon's counts.
pub(super) async fn exchange_counts(stream: &mut Stream) -> io::Result<PacketCounts> {
    /// Room for our header, that of a TLS record, and TCP's options.
    const OVERHEAD_BYTES: u32 = 64;
    let segment = stream.socket().and_then(tcp_info).map_or(0, |info| info.tcpi_snd_mss);
    let len = segment.clamp(536, 9000) - OVERHEAD_BYTES;
    let mut request = [&[COUNT][..], &len.to_le_bytes()[..2]].concat();
    request.resize(HEADER_BYTES + len as usize, 0);
    send(stream, &request).await?;
    let reply = receive(stream).await?;
    let mut body = &reply[HEADER_BYTES..];
    Ok(PacketCounts {
        sent: body.try_get_u32_le()?,
        repeated: body.try_get_u32_le()?,
        received: body.try_get_u32_le()?,
    })
}

fn put_counts(mut body: &mut [u8], counts: PacketCounts) {
    for count in [counts.sent, counts.repeated, counts.received] {
        body.put_u32_le(count);
    }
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
            let mut request = timeout(REQUEST_TIMEOUT, receive(&mut stream)).await??;
            match request[0] {
                ECHO => {}
                COUNT if request.len() >= HEADER_BYTES + PacketCounts::BYTES => {
                    put_counts(&mut request[HEADER_BYTES..], PacketCounts::of(&stream));
                }
                _ => break request,
            }
            timeout(REQUEST_TIMEOUT, send(&mut stream, &request)).await??;
        };
        let target = std::str::from_utf8(&request[HEADER_BYTES..]).ok();
        let target = target.filter(|target| request[0] == TUNNEL && is_peer(target));
        let target = target.ok_or(ErrorKind::PermissionDenied)?;
        // Connect without TLS, because the caller's own TLS handshake passes through the tunnel.
        let bare = Self::default();
        let mut onward =
            timeout(REQUEST_TIMEOUT, bare.connect_directly(target, Plane::Relay)).await??;
        send(&mut stream, &request).await?;
        copy_bidirectional_with_sizes(&mut stream, &mut onward, BUFFER_BYTES, BUFFER_BYTES).await?;
        Ok(())
    }
}
