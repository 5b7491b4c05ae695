//! Request headers. Each has an `encode`, and a `decode` that never panics.
//!
//! Invariant: the header of a Write starts with its opcode and encodes its own length. So `header
//! ++ payload` is a self-describing [`super::Command`], which goes into the Raft log and to the
//! followers exactly as the client sent it.

use super::codec::{DecodeError, Reader, Result, put_count, reject_if, whole};
use super::frame::Opcode;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::geometry::page_fragments;
use ogee_common::id::{
    AttachEpoch, ChunkIndex, ConnectionGeneration, CopysetId, LayerId, SessionId, Term, VolumeSeq,
};
use ogee_common::limits::{ANCESTRY_DEPTH_MAX, CHUNK_BYTES, REQUEST_BYTES_MAX, SECTOR_BYTES};

/// The kind of process that opens a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// An SDK session that serves a guest.
    Client = 0,
    /// A chunkserver, for Raft.
    Chunkserver = 1,
    /// An MDS node, for Raft.
    Mds = 2,
    /// An SDK session for bulk work. It must leave the last free space to guests.
    BulkClient = 3,
}

/// First frame of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelloHeader {
    /// Lowest protocol version the sender supports.
    pub version_min: u16,
    /// Highest protocol version the sender supports.
    pub version_max: u16,
    /// The sender's role.
    pub role: Role,
    /// The sender's chunkserver id or MDS node number; 0 for a client.
    pub process: u32,
    /// The process that the sender expects to reach; 0 if unknown. A mismatch is refused.
    pub target: u32,
    /// The SDK session; 0 for servers.
    pub session: SessionId,
    /// Counts the session's connections to this chunkserver.
    pub generation: ConnectionGeneration,
    /// The cluster's identity.
    pub cluster: [u8; 16],
}

impl HelloHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(48);
        b.put_u16_le(self.version_min);
        b.put_u16_le(self.version_max);
        b.put_u32_le(self.role as u32);
        b.put_u32_le(self.process);
        b.put_u32_le(self.target);
        b.put_u64_le(self.session.0);
        b.put_u64_le(self.generation.0);
        b.put_slice(&self.cluster);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let v = Self {
            version_min: r.u16("version_min")?,
            version_max: r.u16("version_max")?,
            role: match r.u32("role")? {
                0 => Role::Client,
                1 => Role::Chunkserver,
                2 => Role::Mds,
                3 => Role::BulkClient,
                _ => return Err(DecodeError::OutOfRange("role")),
            },
            process: r.u32("process")?,
            target: r.u32("target")?,
            session: SessionId(r.u64("session")?),
            generation: ConnectionGeneration(r.u64("generation")?),
            cluster: r.array("cluster")?,
        };
        r.finish()?;
        Ok(v)
    }
}

/// Answer to [`HelloHeader`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelloReply {
    /// The version chosen.
    pub version: u16,
    /// The process that answers.
    pub process: u32,
}

impl HelloReply {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(6);
        b.put_u16_le(self.version);
        b.put_u32_le(self.process);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        whole(header, |r| Ok(Self { version: r.u16("version")?, process: r.u32("process")? }))
    }
}

/// A layer to read through to: pages with a seq up to `seq` of `layer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ancestor {
    /// The layer.
    pub layer: LayerId,
    /// The newest visible seq.
    pub seq: VolumeSeq,
}

/// The address and fencing fields shared by Write, Zero, Read and PageMap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LayerHeader {
    /// The copyset the chunk lies in.
    pub copyset: CopysetId,
    /// The chunk of the layer.
    pub chunk: ChunkIndex,
    /// The layer.
    pub layer: LayerId,
    /// For a write, its seq. For a read, the newest visible seq.
    pub seq: VolumeSeq,
    /// The fence; 0 for a read-only attach.
    pub epoch: AttachEpoch,
    /// The Raft term of the leader the request is meant for; a leader of any other term refuses a
    /// write.
    pub term: Term,
    /// First byte in the chunk; a multiple of 512.
    pub offset: u32,
    /// Bytes; a multiple of 512.
    pub len: u32,
}

impl LayerHeader {
    pub(super) const BYTES: usize = 52;

    pub(super) fn put(&self, opcode: Opcode, count: usize, b: &mut BytesMut) {
        b.put_u8(opcode as u8);
        b.put_u8(0);
        put_count(b, count);
        b.put_u32_le(self.copyset.0);
        b.put_u32_le(self.chunk.0);
        b.put_u64_le(self.layer.0);
        b.put_u64_le(self.seq.0);
        b.put_u64_le(self.epoch.0);
        b.put_u64_le(self.term.0);
        b.put_u32_le(self.offset);
        b.put_u32_le(self.len);
    }

    /// Returns the fields, the byte after the opcode, and the count of list items that follow.
    pub(super) fn take(
        opcode: Opcode,
        len_max: u32,
        r: &mut Reader<'_>,
    ) -> Result<(Self, u8, usize)> {
        reject_if(r.u8("opcode")? != opcode as u8, "opcode")?;
        let modifier = r.u8("modifier")?;
        let count = usize::from(r.u16("count")?);
        let v = Self {
            copyset: CopysetId(r.u32("copyset")?),
            chunk: ChunkIndex(r.u32("chunk")?),
            layer: LayerId(r.u64("layer")?),
            seq: VolumeSeq(r.u64("seq")?),
            epoch: AttachEpoch(r.u64("epoch")?),
            term: Term(r.u64("term")?),
            offset: r.u32("offset")?,
            len: r.u32("len")?,
        };
        let aligned = v.offset.is_multiple_of(SECTOR_BYTES) && v.len.is_multiple_of(SECTOR_BYTES);
        let end = v.offset.checked_add(v.len).ok_or(DecodeError::OutOfRange("len"))?;
        reject_if(!aligned || v.len == 0 || v.len > len_max || end > CHUNK_BYTES, "offset or len")?;
        // Seq 0 is the base version. Only page map requests may use it.
        let bad_seq = v.seq.0 == 0 && opcode != Opcode::PageMap;
        reject_if(v.layer.0 == 0 || v.copyset.0 == 0 || bad_seq, "id 0")?;
        Ok((v, modifier, count))
    }
}

/// Write `len` bytes of payload, with one CRC32C per page fragment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteHeader {
    /// Address and fencing fields.
    pub at: LayerHeader,
    /// Fragment checksums, in page order.
    pub crcs: Vec<u32>,
}

impl WriteHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(LayerHeader::BYTES + self.crcs.len() * 4);
        self.at.put(Opcode::Write, self.crcs.len(), &mut b);
        self.crcs.iter().for_each(|c| b.put_u32_le(*c));
        b.freeze()
    }

    /// Decodes a header that fills `header`.
    pub fn decode(header: &[u8]) -> Result<Self> {
        whole(header, Self::take)
    }

    pub(super) fn take(r: &mut Reader<'_>) -> Result<Self> {
        let (at, modifier, count) = LayerHeader::take(Opcode::Write, REQUEST_BYTES_MAX, r)?;
        // A later version may define this byte, and a replica must not ignore it in a log entry.
        reject_if(modifier != 0, "modifier")?;
        reject_if(count != page_fragments(at.offset, at.len as usize).count(), "checksum count")?;
        let crcs = r.u32s(count, "crc")?;
        Ok(Self { at, crcs })
    }

    /// Bytes of the encoded header.
    pub fn encoded_len(&self) -> usize {
        LayerHeader::BYTES + self.crcs.len() * 4
    }
}

/// Make a range read as zeros; up to a whole chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZeroHeader {
    /// Address and fencing fields.
    pub at: LayerHeader,
    /// Store explicit zero pages even where no older version has data. A lazily restored layer
    /// needs that, because it would otherwise read those pages from its backup.
    pub masks: bool,
}

impl ZeroHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(LayerHeader::BYTES);
        self.at.put(Opcode::Zero, 0, &mut b);
        b[1] = u8::from(self.masks);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let (at, modifier, _) = whole(header, |r| LayerHeader::take(Opcode::Zero, CHUNK_BYTES, r))?;
        Ok(Self { at, masks: flag(modifier)? })
    }
}

fn flag(modifier: u8) -> Result<bool> {
    match modifier {
        0 | 1 => Ok(modifier == 1),
        _ => Err(DecodeError::OutOfRange("modifier")),
    }
}

pub(super) fn put_chain(chain: &[Ancestor], b: &mut BytesMut) {
    for a in chain {
        b.put_u64_le(a.layer.0);
        b.put_u64_le(a.seq.0);
    }
}

pub(super) fn take_chain(count: usize, r: &mut Reader<'_>) -> Result<Vec<Ancestor>> {
    reject_if(count > ANCESTRY_DEPTH_MAX, "ancestry depth")?;
    let mut ancestor = || {
        let layer = LayerId(r.u64("ancestor")?);
        Ok(Ancestor { layer, seq: VolumeSeq(r.u64("ancestor seq")?) })
    };
    (0..count).map(|_| ancestor()).collect()
}

/// Read a range. A write-attached client leaves `chain` empty: the copyset knows it from OpenLayer.
/// A read-only one (epoch 0) sends it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadHeader {
    /// Address and fencing fields.
    pub at: LayerHeader,
    /// Reply with a [`super::ThinReply`], which distinguishes missing pages from zeros. The read
    /// leaves out this many of the oldest ancestors, because a backup hides them.
    pub thin: Option<u8>,
    /// Parents to read through to, nearest first.
    pub chain: Vec<Ancestor>,
}

impl ReadHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(LayerHeader::BYTES + self.chain.len() * 16);
        self.at.put(Opcode::Read, self.chain.len(), &mut b);
        b[1] = self.thin.map_or(0, |hidden| hidden + 1);
        put_chain(&self.chain, &mut b);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        let (at, modifier, count) = LayerHeader::take(Opcode::Read, REQUEST_BYTES_MAX, &mut r)?;
        reject_if(usize::from(modifier) > ANCESTRY_DEPTH_MAX + 1, "modifier")?;
        let thin = modifier.checked_sub(1);
        let chain = take_chain(count, &mut r)?;
        r.finish()?;
        Ok(Self { at, thin, chain })
    }
}

/// Raise the fence of a layer in a copyset to `epoch`, its minimum seq to `seq`, and teach it the
/// ancestry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenLayerHeader {
    /// The copyset.
    pub copyset: CopysetId,
    /// The layer.
    pub layer: LayerId,
    /// The fence to raise to; at least 1.
    pub epoch: AttachEpoch,
    /// The seq the client writes with; lower ones are refused from now on.
    pub seq: VolumeSeq,
    /// The Raft term of the leader the request is meant for.
    pub term: Term,
    /// Parents, nearest first.
    pub chain: Vec<Ancestor>,
}

impl OpenLayerHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(40 + self.chain.len() * 16);
        b.put_u8(Opcode::OpenLayer as u8);
        b.put_u8(0);
        put_count(&mut b, self.chain.len());
        b.put_u32_le(self.copyset.0);
        b.put_u64_le(self.layer.0);
        b.put_u64_le(self.epoch.0);
        b.put_u64_le(self.seq.0);
        b.put_u64_le(self.term.0);
        put_chain(&self.chain, &mut b);
        b.freeze()
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        reject_if(r.u8("opcode")? != Opcode::OpenLayer as u8 || r.u8("modifier")? != 0, "opcode")?;
        let count = usize::from(r.u16("count")?);
        let mut v = Self {
            copyset: CopysetId(r.u32("copyset")?),
            layer: LayerId(r.u64("layer")?),
            epoch: AttachEpoch(r.u64("epoch")?),
            seq: VolumeSeq(r.u64("seq")?),
            term: Term(r.u64("term")?),
            chain: Vec::new(),
        };
        reject_if(v.layer.0 == 0 || v.epoch.0 == 0 || v.seq.0 == 0, "id 0")?;
        v.chain = take_chain(count, &mut r)?;
        r.finish()?;
        Ok(v)
    }
}

/// A heartbeat, which the chunkserver passes on to the MDS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepAliveHeader {
    /// The id under which the client attaches volumes.
    pub client: u64,
}

impl KeepAliveHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        Bytes::copy_from_slice(&self.client.to_le_bytes())
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        whole(header, |r| Ok(Self { client: r.u64("client")? }))
    }
}

/// Ask who leads a copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatusHeader {
    /// The copyset.
    pub copyset: CopysetId,
}

impl StatusHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        Bytes::copy_from_slice(&self.copyset.0.to_le_bytes())
    }

    /// Decodes the header.
    pub fn decode(header: &[u8]) -> Result<Self> {
        whole(header, |r| Ok(Self { copyset: CopysetId(r.u32("copyset")?) }))
    }
}

/// The seq for reading a live volume that others write: newer than every write. It is half of the
/// range, so that the receiver can add to it without overflow.
pub const LIVE_READ_SEQ: VolumeSeq = VolumeSeq(u64::MAX >> 1);

/// Header of every Raft frame: the group, the replica, and a message that the Raft layer defines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftHeader {
    /// The group: the copyset id, or 0 for the MDS.
    pub group: u64,
    /// The intended recipient. Any other replica refuses the frame.
    pub target: u64,
    /// The message without entry payloads.
    pub message: Bytes,
}

impl RaftHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(16 + self.message.len());
        b.put_u64_le(self.group);
        b.put_u64_le(self.target);
        b.put_slice(&self.message);
        b.freeze()
    }

    /// Decodes the header; the message is a slice of `header`.
    pub fn decode(header: &Bytes) -> Result<Self> {
        let mut r = Reader(header);
        let group = r.u64("group")?;
        let target = r.u64("target")?;
        Ok(Self { group, target, message: header.slice(16..) })
    }
}
