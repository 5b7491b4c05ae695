//! The frame header, and received and outgoing frames. `reader.rs` splits a stream into frames.
//!
//! Invariants: a header is trusted only after its CRC check. A body length is checked against
//! [`FRAME_BODY_BYTES_MAX`] before allocating. The payload is **not** checked here: its checksums
//! travel in the operation header and are verified where the data is used.

use super::codec::{DecodeError, Reader};
use super::reply::Status;
use crate::limits::FRAME_BODY_BYTES_MAX;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::checksum::crc32c;
use smallvec::{SmallVec, smallvec};

/// First two bytes of a frame: "OG".
pub const MAGIC: u16 = 0x474F;
/// Version of the frame format, in every header.
pub const VERSION: u8 = 1;
/// Lowest version of the protocol that this build speaks.
pub const PROTOCOL_MIN: u16 = 1;
/// Highest version of the protocol that this build speaks.
pub const PROTOCOL_MAX: u16 = 1;
/// Bytes of a header.
pub const HEADER_BYTES: usize = 32;

macro_rules! opcodes {
    ($($(#[$doc:meta])* $name:ident = $value:literal),+ $(,)?) => {
        /// The operation of a frame. A reply carries the opcode of its request with bit 7 set.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Opcode { $($(#[$doc])* $name = $value),+ }

        impl Opcode {
            /// The opcode with this number.
            pub const fn parse(value: u8) -> Result<Self, DecodeError> {
                match value { $($value => Ok(Self::$name),)+ other => Err(DecodeError::Opcode(other)) }
            }

            /// Every opcode, for tests that want one of each.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];
        }
    };
}

opcodes! {
    /// First frame of a connection, both ways.
    Hello = 0x01,
    /// Write to a chunk.
    Write = 0x02,
    /// Zero a range of a chunk (write-zeroes or discard).
    Zero = 0x03,
    /// Read from a chunk.
    Read = 0x04,
    /// Raise the fence of a layer in a copyset and teach it the ancestry.
    OpenLayer = 0x05,
    /// Ask who leads a copyset.
    Status = 0x06,
    /// Ask which pages of a chunk hold data, and which have changed.
    PageMap = 0x07,
    /// Fill pages of a layer's base version with data from its backup.
    CopyUp = 0x08,
    /// Show a ticket for further requests of this connection. The header is the ticket.
    Ticket = 0x09,
    /// A heartbeat from a client that cannot reach the MDS. The chunkserver passes it on to the
    /// MDS.
    KeepAlive = 0x0A,
    /// Ask which chunks of a layer have changed in a copyset.
    ChunkList = 0x0B,
    /// Ask a leader how far a follower must be to serve reads.
    ReadIndex = 0x0D,
    /// Read from a chunk on a follower.
    FollowerRead = 0x0E,
    /// Ask for a heartbeat. The link answers it itself.
    Ping = 0x0F,
    /// Only in the Raft log: refuse writes below a seq.
    Seal = 0x10,
    /// Only in the Raft log: delete a span of layers.
    DropLayers = 0x11,
    /// Only in the Raft log: refuse clients below an attach epoch.
    Fence = 0x1A,
    /// Only in the Raft log: a layer has all of its restore or import.
    MarkFilled = 0x1B,
    /// Only in the Raft log: pages of a restore or import are lost.
    MarkLost = 0x1C,
    /// Only in the Raft log: which pages may be compressed.
    MarkCold = 0x1D,
    /// Only in the Raft log: copy pages of a chunk from the ancestors into the layer.
    Flatten = 0x13,
    /// Only in the Raft log: merge versions of one chunk, a row at a time.
    Merge = 0x14,
    /// Only in the Raft log: free data of a version that nobody can read any more.
    Reclaim = 0x15,
    /// Raft AppendEntries.
    RaftAppend = 0x20,
    /// Raft RequestVote.
    RaftVote = 0x21,
    /// Raft Pre-Vote.
    RaftPreVote = 0x22,
    /// A part of a Raft snapshot's manifest.
    RaftSnapshot = 0x23,
    /// Raft TransferLeader.
    RaftTransfer = 0x24,
    /// Page ranges for a replica that installs a Raft snapshot.
    FetchPages = 0x25,
    /// Heartbeats of all groups between two processes.
    RaftHeartbeat = 0x26,
    /// Raft AppendEntries that a follower with a full disk should store in its reserve.
    RaftAppendToReserve = 0x27,
    /// A follower asks its leader for a read lease.
    RaftReadLease = 0x2A,
    /// A leader raises the floor of a read lease.
    RaftReadFloor = 0x2B,
}

/// The fixed part of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// The operation.
    pub opcode: Opcode,
    /// Whether this answers a request.
    pub is_reply: bool,
    /// In a reply: the caller should hold back. To a client it means that several volumes use the
    /// chunkserver, and to a Raft replica that the sender's disk has no room for new data.
    pub backpressure: bool,
    /// [`Status`] of a reply; 0 in a request.
    pub status: u16,
    /// In a reply, how long the server had the request. Zero in requests.
    pub service: ServiceTime,
    /// Chosen by the sender, unique among its pending requests on the connection.
    pub request: u64,
    /// Bytes of the operation header.
    pub op_header_len: u32,
    /// Bytes of the payload.
    pub payload_len: u32,
    /// CRC32C of the operation header.
    pub op_header_crc: u32,
}

/// A duration in 16 bits: the low 12 bits are microseconds, to be shifted left by the value of the
/// high 4 bits. At most 134 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ServiceTime(u16);

impl ServiceTime {
    /// Rounds down by at most 0.05 %. Never zero, which means "not measured".
    pub fn from_micros(micros: u64) -> Self {
        let micros = micros.max(1);
        let shift = u64::from(micros.ilog2().saturating_sub(11));
        Self(u16::try_from((shift << 12) | (micros >> shift)).unwrap_or(u16::MAX))
    }

    /// `None` if the server did not measure it.
    pub fn micros(self) -> Option<u64> {
        (self.0 != 0).then(|| u64::from(self.0 & 0xfff) << (self.0 >> 12))
    }
}

impl FrameHeader {
    /// Encodes the header with its own CRC.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0u8; HEADER_BYTES];
        let mut b = &mut out[..];
        b.put_u16_le(MAGIC);
        b.put_u8(VERSION);
        let flags = (u8::from(self.is_reply) << 7) | (u8::from(self.backpressure) << 6);
        b.put_u8(self.opcode as u8 | flags);
        b.put_u16_le(self.status);
        b.put_u16_le(self.service.0);
        b.put_u64_le(self.request);
        b.put_u32_le(self.op_header_len);
        b.put_u32_le(self.payload_len);
        b.put_u32_le(self.op_header_crc);
        let crc = crc32c(&out[..HEADER_BYTES - 4]);
        out[HEADER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header, and checks its magic, CRC, version, opcode and length.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, DecodeError> {
        let mut r = Reader(bytes);
        if r.u16("magic")? != MAGIC {
            return Err(DecodeError::Magic);
        }
        let crc = u32::from_le_bytes([bytes[28], bytes[29], bytes[30], bytes[31]]);
        if crc32c(&bytes[..HEADER_BYTES - 4]) != crc {
            return Err(DecodeError::Checksum("header"));
        }
        let version = r.u8("version")?;
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        let op = r.u8("opcode")?;
        let header = Self {
            opcode: Opcode::parse(op & 0x3f)?,
            is_reply: op & 0x80 != 0,
            backpressure: op & 0x40 != 0,
            status: r.u16("status")?,
            service: ServiceTime(r.u16("service time")?),
            request: r.u64("request")?,
            op_header_len: r.u32("op_header_len")?,
            payload_len: r.u32("payload_len")?,
            op_header_crc: r.u32("op_header_crc")?,
        };
        match header.op_header_len.checked_add(header.payload_len) {
            Some(body) if body <= FRAME_BODY_BYTES_MAX => Ok(header),
            _ => Err(DecodeError::OutOfRange("body length")),
        }
    }

    pub(super) fn body_len(&self) -> usize {
        self.op_header_len as usize + self.payload_len as usize
    }
}

/// A received frame: the body lies in one buffer, so that `op_header ++ payload` can go to the log
/// as it is.
#[derive(Debug, Clone)]
pub struct Frame {
    /// The fixed part.
    pub header: FrameHeader,
    /// The operation header and the payload.
    pub body: Bytes,
}

impl Frame {
    /// The fields of the operation.
    pub fn op_header(&self) -> &[u8] {
        &self.body[..self.header.op_header_len as usize]
    }

    /// The raw data.
    pub fn payload(&self) -> Bytes {
        self.body.slice(self.header.op_header_len as usize..)
    }
}

/// The fields of a [`FrameHeader`] that only a reply uses.
#[derive(Debug, Clone, Copy)]
pub struct ReplyFields {
    /// The outcome.
    pub status: Status,
    /// How long the server has worked on the request.
    pub service: ServiceTime,
    /// Whether the client should slow down.
    pub backpressure: bool,
}

/// A frame to send: both headers in one buffer, the payload apart, so that it is never copied.
#[derive(Debug, Clone)]
pub struct OutFrame {
    /// The frame header and the operation header.
    pub prefix: Bytes,
    /// Raw data, in pieces; may be empty.
    pub payload: SmallVec<[Bytes; 2]>,
}

impl OutFrame {
    /// A request.
    pub fn request(opcode: Opcode, request: u64, op_header: &[u8], payload: Bytes) -> Self {
        Self::build(opcode, None, request, op_header, smallvec![payload])
    }

    /// A reply.
    pub fn reply(
        opcode: Opcode,
        status: Status,
        request: u64,
        op_header: &[u8],
        payload: Bytes,
    ) -> Self {
        let reply =
            Some(ReplyFields { status, service: ServiceTime::default(), backpressure: false });
        Self::build(opcode, reply, request, op_header, smallvec![payload])
    }

    /// A request, or with `reply` a reply. The payload may lie in several buffers.
    pub fn build(
        opcode: Opcode,
        reply: Option<ReplyFields>,
        request: u64,
        op_header: &[u8],
        payload: SmallVec<[Bytes; 2]>,
    ) -> Self {
        let payload_bytes: usize = payload.iter().map(Bytes::len).sum();
        let fits =
            |n: usize| u32::try_from(n).expect("frame parts are bounded by FRAME_BODY_BYTES_MAX");
        let header = FrameHeader {
            opcode,
            is_reply: reply.is_some(),
            backpressure: reply.is_some_and(|reply| reply.backpressure),
            status: reply.map_or(0, |reply| reply.status.code()),
            service: reply.map(|reply| reply.service).unwrap_or_default(),
            request,
            op_header_len: fits(op_header.len()),
            payload_len: fits(payload_bytes),
            op_header_crc: crc32c(op_header),
        };
        assert!(
            header.body_len() <= FRAME_BODY_BYTES_MAX as usize,
            "an outgoing frame exceeds the frame limit"
        );
        let mut prefix = BytesMut::with_capacity(HEADER_BYTES + op_header.len());
        prefix.put_slice(&header.encode());
        prefix.put_slice(op_header);
        Self { prefix: prefix.freeze(), payload }
    }

    /// Bytes on the wire.
    pub fn len(&self) -> usize {
        self.prefix.len() + self.payload.iter().map(Bytes::len).sum::<usize>()
    }

    /// Never true; present because clippy wants it beside `len`.
    pub fn is_empty(&self) -> bool {
        self.prefix.is_empty()
    }
}
