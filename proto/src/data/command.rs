//! [`Command`]: the entries of a chunkserver's Raft log, and the headers that occur only there.
//!
//! Invariant: an entry has the same effect on every replica and on replay. So a Reclaim lists its
//! pages explicitly. A Flatten lists the pages and the ancestry, and otherwise depends only on
//! immutable versions.

use super::codec::{DecodeError, PAGE_SET_BYTES, Reader, Result, put_count, reject_if, whole};
use super::copy_up::CopyUpHeader;
use super::frame::Opcode;
use super::headers::{Ancestor, OpenLayerHeader, WriteHeader, ZeroHeader, put_chain, take_chain};
use super::page_map::ChunkPages;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::{AttachEpoch, ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::ROWS_PER_CHUNK;
use std::ops::RangeInclusive;

/// A seal with this seq retires a layer as a volume's head and fences all its attaches. No write
/// uses this seq.
pub const SEALED_PERMANENTLY: VolumeSeq = VolumeSeq(u64::MAX);

/// The value of `next` in a [`DropVersionHeader`] if nothing after `seq` can be read: the layer is
/// no longer a head and has no later snapshot. No write uses this seq.
pub const NOBODY_READS: VolumeSeq = VolumeSeq(u64::MAX);

/// Refuse writes to a layer with a seq below `seq`, in the Raft log only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SealHeader {
    /// The layer.
    pub layer: LayerId,
    /// Lowest seq that is still accepted.
    pub seq: VolumeSeq,
}

/// Merge versions of a layer in `(after, seq]` into the one in `(seq, next]`, in the Raft log only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DropVersionHeader {
    /// The layer.
    pub layer: LayerId,
    /// The next older seq that is still needed; 0 if none.
    pub after: VolumeSeq,
    /// The seq that is no longer needed.
    pub seq: VolumeSeq,
    /// The next newer seq that is needed, or [`NOBODY_READS`].
    pub next: VolumeSeq,
}

impl DropVersionHeader {
    fn take(r: &mut Reader<'_>) -> Result<Self> {
        Ok(Self {
            layer: LayerId(r.u64("layer")?),
            after: VolumeSeq(r.u64("after")?),
            seq: VolumeSeq(r.u64("seq")?),
            next: VolumeSeq(r.u64("next")?),
        })
    }
}

/// Every command that a chunkserver's Raft log can hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// A client's write, with its data.
    Write(WriteHeader, Bytes),
    /// A client's write-zeroes or discard.
    Zero(ZeroHeader),
    /// A client's fence.
    OpenLayer(OpenLayerHeader),
    /// The MDS's seal.
    Seal(SealHeader),
    /// Delete the layers with these ids, at least one. The MDS has committed each deletion.
    DropLayers(RangeInclusive<LayerId>),
    /// The MDS's order to refuse a layer's clients below this attach epoch.
    Fence(LayerId, AttachEpoch),
    /// The leader's order to copy pages of a layer's ancestors into it.
    Flatten(FlattenHeader),
    /// One step of the MDS's order to merge versions.
    Merge(MergeHeader),
    /// The leader's order to free pages that can no longer be read.
    Reclaim(ReclaimHeader),
    /// Pages from a layer's backup, with their data.
    CopyUp(CopyUpHeader, Bytes),
    /// The MDS's confirmation that a restore or import has written all pages of this layer in
    /// earlier log entries.
    MarkFilled(LayerId),
    /// A salvage has found that pages of a restore or import are lost.
    MarkLost(MarkLostHeader),
    /// The leader's decision which pages may be compressed.
    MarkCold(ColdMark),
}

/// Says which pages of a copyset are cold. It is in the log so that all replicas agree on which
/// overwrites need new space, although each compresses at its own pace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ColdMark {
    /// Pages are cold if an entry up to this index has written them.
    pub cold_index: u64,
    /// The index of the last entry that the leader had applied when it made this mark. It becomes
    /// the `cold_index` of the next mark.
    pub next_index: u64,
    /// The leader's time of day, in ms since 1970.
    pub unix_ms: u64,
    /// Identifies the last request of an admin to compress all pages now.
    pub pass: u64,
}

impl ColdMark {
    /// Its fields, in the order in which they are encoded.
    pub const fn fields(self) -> [u64; 4] {
        [self.cold_index, self.next_index, self.unix_ms, self.pass]
    }
}

impl Command {
    /// Encodes the command for the Raft log. A received Write or CopyUp needs no encoding, because
    /// its frame body already has this format.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Write(header, data) => [&header.encode()[..], &data[..]].concat().into(),
            Self::Zero(header) => header.encode(),
            Self::OpenLayer(header) => header.encode(),
            Self::Fence(layer, epoch) => encode_u64s(Opcode::Fence, &[layer.0, epoch.0]),
            Self::Seal(s) => encode_u64s(Opcode::Seal, &[s.layer.0, s.seq.0]),
            Self::DropLayers(ids) => encode_u64s(Opcode::DropLayers, &[ids.start().0, ids.end().0]),
            Self::MarkFilled(layer) => encode_u64s(Opcode::MarkFilled, &[layer.0]),
            Self::MarkLost(header) => header.encode(),
            Self::MarkCold(mark) => encode_u64s(Opcode::MarkCold, &mark.fields()),
            Self::Flatten(header) => header.encode(),
            Self::Merge(header) => header.encode(),
            Self::Reclaim(header) => header.encode(),
            Self::CopyUp(header, data) => [&header.encode()[..], &data[..]].concat().into(),
        }
    }

    /// Decodes a command. The data of a Write or CopyUp is a slice of `bytes`, and its checksums
    /// are not verified.
    pub fn decode(bytes: &Bytes) -> Result<Self> {
        let opcode = Opcode::parse(*bytes.first().ok_or(DecodeError::Short("opcode"))?)?;
        let mut r = Reader(bytes);
        let payload = |r: Reader<'_>, len: usize| {
            reject_if(r.0.len() != len, "payload length").map(|()| bytes.slice(bytes.len() - len..))
        };
        let fields = &bytes[1..];
        match opcode {
            Opcode::Write => {
                let header = WriteHeader::take(&mut r)?;
                payload(r, header.at.len as usize).map(|data| Self::Write(header, data))
            }
            Opcode::CopyUp => {
                let header = CopyUpHeader::take(&mut r)?;
                payload(r, header.pages.data_bytes()).map(|data| Self::CopyUp(header, data))
            }
            Opcode::Zero => ZeroHeader::decode(bytes).map(Self::Zero),
            Opcode::OpenLayer => OpenLayerHeader::decode(bytes).map(Self::OpenLayer),
            Opcode::Flatten => FlattenHeader::decode(bytes).map(Self::Flatten),
            Opcode::Merge => MergeHeader::decode(bytes).map(Self::Merge),
            Opcode::Reclaim => ReclaimHeader::decode(bytes).map(Self::Reclaim),
            Opcode::Fence => whole(fields, |r| {
                Ok(Self::Fence(LayerId(r.u64("layer")?), AttachEpoch(r.u64("epoch")?)))
            }),
            Opcode::MarkFilled => whole(fields, |r| Ok(Self::MarkFilled(LayerId(r.u64("layer")?)))),
            Opcode::MarkLost => whole(fields, MarkLostHeader::take).map(Self::MarkLost),
            Opcode::MarkCold => whole(fields, |r| {
                Ok(Self::MarkCold(ColdMark {
                    cold_index: r.u64("cold index")?,
                    next_index: r.u64("next index")?,
                    unix_ms: r.u64("time")?,
                    pass: r.u64("pass")?,
                }))
            }),
            Opcode::Seal => whole(fields, |r| {
                let layer = LayerId(r.u64("layer")?);
                let seq = VolumeSeq(r.u64("seq")?);
                Ok(Self::Seal(SealHeader { layer, seq }))
            }),
            Opcode::DropLayers => whole(fields, |r| {
                let ids = LayerId(r.u64("first layer")?)..=LayerId(r.u64("last layer")?);
                reject_if(ids.is_empty(), "last layer")?;
                Ok(Self::DropLayers(ids))
            }),
            other => Err(DecodeError::Opcode(other as u8)),
        }
    }
}

fn encode_u64s(opcode: Opcode, fields: &[u64]) -> Bytes {
    std::iter::once(opcode as u8).chain(fields.iter().flat_map(|f| f.to_le_bytes())).collect()
}

/// Copy pages of one row from a layer's ancestors into its base version. In the Raft log only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlattenHeader {
    /// The layer.
    pub layer: LayerId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// The row of 256 pages in it.
    pub row: u8,
    /// The pages to copy: bit 0 of the first byte is the row's first page. If there are none, the
    /// entry only seals the ancestors.
    pub pages: [u8; PAGE_SET_BYTES],
    /// The ancestors, nearest first; at least one.
    pub chain: Vec<Ancestor>,
}

impl FlattenHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(16 + PAGE_SET_BYTES + self.chain.len() * 16);
        b.put_u8(Opcode::Flatten as u8);
        b.put_u8(self.row);
        put_count(&mut b, self.chain.len());
        b.put_u32_le(self.chunk.0);
        b.put_u64_le(self.layer.0);
        b.put_slice(&self.pages);
        put_chain(&self.chain, &mut b);
        b.freeze()
    }

    /// Decodes a header that fills `header`.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        reject_if(r.u8("opcode")? != Opcode::Flatten as u8, "opcode")?;
        let row = r.u8("row")?;
        let count = usize::from(r.u16("count")?);
        let chunk = ChunkIndex(r.u32("chunk")?);
        let layer = LayerId(r.u64("layer")?);
        let pages = r.array("pages")?;
        reject_if(layer.0 == 0 || count == 0 || u32::from(row) >= ROWS_PER_CHUNK, "flatten")?;
        let chain = take_chain(count, &mut r)?;
        r.finish()?;
        Ok(Self { layer, chunk, row, pages, chain })
    }
}

/// Merge versions of one chunk. In the Raft log only. A whole [`DropVersionHeader`] in one entry
/// would hold up writes for as long as the layer is large.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MergeHeader {
    /// The versions to merge.
    pub order: DropVersionHeader,
    /// The chunk.
    pub chunk: ChunkIndex,
}

impl MergeHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(37);
        b.put_u8(Opcode::Merge as u8);
        b.put_u32_le(self.chunk.0);
        let DropVersionHeader { layer, after, seq, next } = self.order;
        [layer.0, after.0, seq.0, next.0].into_iter().for_each(|id| b.put_u64_le(id));
        b.freeze()
    }

    /// Decodes a header that fills `header`.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        reject_if(r.u8("opcode")? != Opcode::Merge as u8, "opcode")?;
        let chunk = ChunkIndex(r.u32("chunk")?);
        let order = DropVersionHeader::take(&mut r)?;
        r.finish()?;
        Ok(Self { order, chunk })
    }
}

/// Free data of a chunk version. In the Raft log only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReclaimHeader {
    /// The layer.
    pub layer: LayerId,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// The seq of the version.
    pub seq: VolumeSeq,
    /// The pages to free.
    pub pages: ReclaimPages,
}

/// The part of a chunk version to free.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReclaimPages {
    /// The whole version.
    Version,
    /// The given pages of one or more rows, which then read as zeros. Bit 0 of the first byte is
    /// the row's first page.
    Rows(Vec<(u8, [u8; PAGE_SET_BYTES])>),
}

impl ReclaimHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Bytes {
        let rows: &[_] = if let ReclaimPages::Rows(rows) = &self.pages { rows } else { &[] };
        let mut b = BytesMut::with_capacity(22 + rows.len() * (1 + PAGE_SET_BYTES));
        b.put_u8(Opcode::Reclaim as u8);
        b.put_u8(u8::try_from(rows.len()).expect("a chunk has 16 rows"));
        b.put_u32_le(self.chunk.0);
        b.put_u64_le(self.layer.0);
        b.put_u64_le(self.seq.0);
        for (row, pages) in rows {
            b.put_u8(*row);
            b.put_slice(pages);
        }
        b.freeze()
    }

    /// Decodes a header that fills `header`.
    pub fn decode(header: &[u8]) -> Result<Self> {
        let mut r = Reader(header);
        reject_if(r.u8("opcode")? != Opcode::Reclaim as u8, "opcode")?;
        let count = r.u8("rows")?;
        let chunk = ChunkIndex(r.u32("chunk")?);
        let layer = LayerId(r.u64("layer")?);
        let seq = VolumeSeq(r.u64("seq")?);
        reject_if(layer.0 == 0 || u32::from(count) > ROWS_PER_CHUNK, "reclaim")?;
        let mut rows = Vec::with_capacity(count.into());
        for _ in 0..count {
            let row = r.u8("row")?;
            let pages = r.array("pages")?;
            reject_if(u32::from(row) >= ROWS_PER_CHUNK, "row")?;
            rows.push((row, pages));
        }
        r.finish()?;
        let pages = if rows.is_empty() { ReclaimPages::Version } else { ReclaimPages::Rows(rows) };
        Ok(Self { layer, chunk, seq, pages })
    }
}

/// Record pages that a layer's base version lacks as damaged, so that they do not read as zeros.
/// In the Raft log only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkLostHeader {
    /// The chunk.
    pub chunk: ChunkIndex,
    /// The layer.
    pub layer: LayerId,
    /// The pages.
    pub pages: ChunkPages,
}

impl MarkLostHeader {
    fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(13 + ChunkPages::BYTES);
        b.put_u8(Opcode::MarkLost as u8);
        b.put_u32_le(self.chunk.0);
        b.put_u64_le(self.layer.0);
        b.put_slice(self.pages.bytes());
        b.freeze()
    }

    fn take(r: &mut Reader<'_>) -> Result<Self> {
        Ok(Self {
            chunk: ChunkIndex(r.u32("chunk")?),
            layer: LayerId(r.u64("layer")?),
            pages: ChunkPages::take(r, "pages")?,
        })
    }
}
