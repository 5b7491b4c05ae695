//! The frames between two sites. `docs/internals/mirroring.md` has their bytes.
//!
//! Invariants: nothing that the other site sends causes an unbounded allocation. Timeouts count
//! from the last byte transferred, so that a slow link is not mistaken for a dead one. After an
//! error or a cancelled call, a [`Wire`] must not be used again.

use super::error::{MirrorError, Result};
use crate::Throttle;
use crate::copy::{Digests, ENCODED_BYTES_MAX};
use bytes::{BufMut, Bytes};
use ogee_common::limits::SNAPSHOT_GROUP_VOLUMES_MAX;
use ogee_proto::mds as m;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use std::io::{self, Read, Write};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How often a source sends a `Busy` frame while it prepares an answer.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// A connection that receives no byte for this long is dead. The source also closes idle
/// connections after this time.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The timeout for sending. It is longer, because a secondary stops reading while its own cluster
/// is slow.
const STALL_MAX: Duration = Duration::from_secs(60);

/// The largest message, before and after compression. The MDS accepts no larger one.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
const _: () = assert!(ENCODED_BYTES_MAX <= MESSAGE_BYTES_MAX);
/// The base-2 logarithm of zstd's window. The window must hold two messages, because each is
/// compressed against the previous one.
const WINDOW_LOG: u32 = MESSAGE_BYTES_MAX.ilog2() + 1;
/// The most protobuf fields in a catalog, which bounds the memory needed to decode it. A valid
/// catalog reaches [`MESSAGE_BYTES_MAX`] before it has this many.
const ENTRIES_MAX: usize = MESSAGE_BYTES_MAX / 32;
/// Under a bandwidth limit, all connections together send this many pieces per second.
const PIECES_PER_SECOND: u64 = 16;
/// The most fields of an offered volume; enough for all its labels, hosts and templates.
const VOLUME_FIELDS_MAX: usize = 256;
const SECTOR_BYTES_MIN: u64 = 512;
const HEADER_BYTES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameKind {
    Catalog = 1,
    Sync = 2,
    Offer = 3,
    Read = 4,
    Batch = 5,
    Busy = 6,
    Failure = 7,
    Verify = 8,
    Digests = 9,
}

impl FrameKind {
    fn parse(byte: u8) -> Option<Self> {
        use FrameKind::{Batch, Busy, Catalog, Digests, Failure, Offer, Read, Sync, Verify};
        let all = [Catalog, Sync, Offer, Read, Batch, Busy, Failure, Verify, Digests];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// Asks for the batches from `offset` to the end of a snapshot.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ReadRequest {
    #[prost(message, optional, tag = "1")]
    pub(super) read: Option<m::MirrorRead>,
    #[prost(uint64, tag = "2")]
    pub(super) offset: u64,
    /// Bytes per second for all reads of this peer; 0 is no limit.
    #[prost(uint64, tag = "3")]
    pub(super) bandwidth: u64,
    /// The secondary's content is unknown, so it needs all data whatever the base is.
    #[prost(bool, tag = "4")]
    pub(super) is_full: bool,
}

/// Asks for the [`Digests`] of a volume at a point. The source may stop before `end`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DigestRequest {
    #[prost(string, tag = "1")]
    pub(super) disk: String,
    #[prost(fixed64, tag = "2")]
    pub(super) point: u64,
    #[prost(uint64, tag = "3")]
    pub(super) offset: u64,
    #[prost(uint64, tag = "4")]
    pub(super) end: u64,
    #[prost(uint64, tag = "5")]
    pub(super) read_bytes_max: u64,
}

impl ReadRequest {
    /// Fails unless the requested offset is a sector boundary within a snapshot of `size_bytes`.
    pub(super) const fn check_offset(&self, size_bytes: u64) -> Result<()> {
        match self.offset < size_bytes && self.offset.is_multiple_of(SECTOR_BYTES_MIN) {
            true => Ok(()),
            false => Err(MirrorError::Protocol("a read that begins at no sector")),
        }
    }
}

/// Whether a message has at most `max` fields. Each element of a list or a map is one.
fn has_few_fields(mut bytes: &[u8], max: usize) -> bool {
    for _ in 0..max {
        let Ok((tag, kind)) = decode_key(&mut bytes) else { break };
        if skip_field(kind, tag, &mut bytes, DecodeContext::default()).is_err() {
            return false;
        }
    }
    bytes.is_empty()
}

/// A protobuf message that the two sites exchange, each type in its own kind of frame.
pub(super) trait SiteMessage: Message + Default {
    const KIND: FrameKind;

    /// Whether the encoded message's lists are within their limits. An element of two bytes may
    /// take hundreds in memory, so this counts the elements without decoding them.
    fn is_bounded(bytes: &[u8]) -> bool;
}

impl SiteMessage for m::MirrorCatalog {
    const KIND: FrameKind = FrameKind::Catalog;

    fn is_bounded(bytes: &[u8]) -> bool {
        has_few_fields(bytes, ENTRIES_MAX)
    }
}

impl SiteMessage for m::MirrorSyncRequest {
    const KIND: FrameKind = FrameKind::Sync;

    fn is_bounded(bytes: &[u8]) -> bool {
        #[derive(Message)]
        struct Holdings(#[prost(message, repeated, tag = "2")] Vec<()>);
        Holdings::decode(bytes).is_ok_and(|all| all.0.len() <= SNAPSHOT_GROUP_VOLUMES_MAX)
    }
}

impl SiteMessage for m::MirrorOffer {
    const KIND: FrameKind = FrameKind::Offer;

    fn is_bounded(bytes: &[u8]) -> bool {
        #[derive(Message)]
        struct Volumes(#[prost(message, repeated, tag = "4")] Vec<()>);
        #[derive(Message)]
        struct Encoded(#[prost(bytes = "vec", repeated, tag = "4")] Vec<Vec<u8>>);
        Volumes::decode(bytes).is_ok_and(|all| all.0.len() <= SNAPSHOT_GROUP_VOLUMES_MAX)
            && Encoded::decode(bytes)
                .is_ok_and(|all| all.0.iter().all(|one| has_few_fields(one, VOLUME_FIELDS_MAX)))
    }
}

impl SiteMessage for ReadRequest {
    const KIND: FrameKind = FrameKind::Read;

    fn is_bounded(_: &[u8]) -> bool {
        true
    }
}

impl SiteMessage for DigestRequest {
    const KIND: FrameKind = FrameKind::Verify;

    fn is_bounded(_: &[u8]) -> bool {
        true
    }
}

impl SiteMessage for Digests {
    const KIND: FrameKind = FrameKind::Digests;

    fn is_bounded(bytes: &[u8]) -> bool {
        has_few_fields(bytes, Self::FIELDS_MAX)
    }
}

/// A bandwidth limit that connections share; none by default.
#[derive(Debug, Clone, Default)]
pub(super) struct Pace {
    throttle: Arc<Throttle>,
    rate: u64,
}

impl Pace {
    /// Bytes per second; 0 is no limit.
    pub(super) fn rate(&self) -> u64 {
        self.rate
    }

    pub(super) fn set_rate(&mut self, rate: u64) {
        self.rate = rate;
        self.throttle.set_rate(rate);
    }

    /// The size of the pieces in which connections share the bandwidth. They are small, so that no
    /// connection is silent long enough to time out.
    fn piece_bytes(&self) -> usize {
        match self.rate {
            0 => usize::MAX,
            rate => usize::try_from(rate.div_ceil(PIECES_PER_SECOND)).unwrap_or(usize::MAX),
        }
    }
}

/// One connection. It carries one call at a time.
pub(super) struct Wire<S> {
    stream: S,
    /// Each message is compressed against the previous one, so a catalog costs only its changes.
    last_sent: Vec<u8>,
    last_received: Vec<u8>,
    /// The bytes sent and received since the user of this connection last reset the counter.
    pub(super) carried: u64,
}

async fn within<T>(limit: Duration, io: impl Future<Output = io::Result<T>>) -> Result<T> {
    Ok(timeout(limit, io).await.map_err(|_| MirrorError::Silent)??)
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, last_sent: vec![], last_received: vec![], carried: 0 }
    }

    pub(super) async fn send_frame(
        &mut self,
        kind: FrameKind,
        body: &[u8],
        pace: &Pace,
    ) -> Result<()> {
        let mut frame = Vec::with_capacity(HEADER_BYTES + body.len());
        frame.put_u8(kind as u8);
        frame.put_u32_le(u32::try_from(body.len()).expect("bodies are bounded"));
        frame.put_slice(body);
        for mut piece in frame.chunks(pace.piece_bytes()) {
            pace.throttle.pass(piece.len() as u64).await;
            while !piece.is_empty() {
                if within(STALL_MAX, self.stream.write_buf(&mut piece)).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::WriteZero).into());
                }
            }
            within(STALL_MAX, self.stream.flush()).await?;
        }
        self.carried += frame.len() as u64;
        Ok(())
    }

    pub(super) async fn send<M: SiteMessage>(&mut self, message: &M) -> Result<()> {
        let plain = message.encode_to_vec();
        if plain.len() > MESSAGE_BYTES_MAX {
            return Err(MirrorError::TooLarge(plain.len()));
        }
        let body = compress(&plain, &self.last_sent)?;
        self.last_sent = plain;
        self.send_frame(M::KIND, &body, &Pace::default()).await
    }

    async fn fill(&mut self, mut buffer: &mut [u8]) -> Result<()> {
        self.carried += buffer.len() as u64;
        while !buffer.is_empty() {
            if within(SILENCE_MAX, self.stream.read_buf(&mut buffer)).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        Ok(())
    }

    pub(super) async fn receive_frame(&mut self, pace: &Pace) -> Result<(FrameKind, Bytes)> {
        let mut header = [0; HEADER_BYTES];
        self.fill(&mut header).await?;
        let [kind, len @ ..] = header;
        let kind = FrameKind::parse(kind).ok_or(MirrorError::Protocol("an unknown frame"))?;
        let len = u32::from_le_bytes(len) as usize;
        if len > MESSAGE_BYTES_MAX {
            return Err(MirrorError::Protocol("too large a frame"));
        }
        let mut body = vec![0; len];
        for piece in body.chunks_mut(pace.piece_bytes()) {
            pace.throttle.pass(piece.len() as u64).await;
            self.fill(piece).await?;
        }
        Ok((kind, body.into()))
    }

    /// Waits for the source's next frame with content, which must be of this kind.
    pub(super) async fn answer(&mut self, expected: FrameKind, pace: &Pace) -> Result<Bytes> {
        loop {
            match self.receive_frame(pace).await? {
                (kind, body) if kind == expected => return Ok(body),
                (FrameKind::Busy, body) if body.is_empty() => {}
                (FrameKind::Failure, text) => {
                    return Err(MirrorError::Refused {
                        text: String::from_utf8_lossy(&text).into(),
                    });
                }
                _ => return Err(MirrorError::Protocol("a frame out of turn")),
            }
        }
    }

    /// Decodes the frame that was received last.
    pub(super) fn decode<M: SiteMessage>(&mut self, body: &[u8]) -> Result<M> {
        let malformed = || MirrorError::Protocol("a malformed message");
        let plain = decompress(body, &self.last_received).map_err(|_| malformed())?;
        if plain.len() > MESSAGE_BYTES_MAX || !M::is_bounded(&plain) {
            return Err(malformed());
        }
        self.last_received = plain;
        M::decode(self.last_received.as_slice()).map_err(|_| malformed())
    }

    /// The source's counterpart of [`Wire::answer`]. Awaits `work`, sending `Busy` frames
    /// meanwhile, and a `Failure` frame if it fails.
    pub(super) async fn prepare<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = pin!(work);
        let unlimited = &Pace::default();
        loop {
            match timeout(BUSY_INTERVAL, &mut work).await {
                Ok(Ok(done)) => return Ok(done),
                Ok(Err(error)) => {
                    self.send_frame(FrameKind::Failure, error.line().as_bytes(), unlimited).await?;
                    return Err(error);
                }
                Err(_) => self.send_frame(FrameKind::Busy, &[], unlimited).await?,
            }
        }
    }
}

fn compress(plain: &[u8], before: &[u8]) -> io::Result<Vec<u8>> {
    let level = zstd::DEFAULT_COMPRESSION_LEVEL;
    let mut encoder = zstd::Encoder::with_ref_prefix(vec![], level, before)?;
    encoder.window_log(WINDOW_LOG)?;
    encoder.include_checksum(true)?;
    encoder.set_pledged_src_size(Some(plain.len() as u64))?;
    encoder.write_all(plain)?;
    encoder.finish()
}

/// Decompresses a message that was compressed against the previous one, `before`. It stops one byte
/// after [`MESSAGE_BYTES_MAX`], so that the caller can detect an oversized message without using
/// unbounded memory.
fn decompress(body: &[u8], before: &[u8]) -> io::Result<Vec<u8>> {
    let mut decoder = zstd::Decoder::with_ref_prefix(body, before)?.single_frame();
    decoder.window_log_max(WINDOW_LOG)?;
    let mut plain = vec![];
    decoder.take(MESSAGE_BYTES_MAX as u64 + 1).read_to_end(&mut plain)?;
    Ok(plain)
}

pub(super) mod fuzzing;
#[cfg(test)]
mod tests;
