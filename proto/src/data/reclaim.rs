//! [`ReclaimHead`]: the log entry that frees pages that can no longer be read.
//!
//! Invariant: the entry lists the pages explicitly, so it has the same effect on every replica and
//! on replay.

use super::codec::{DecodeError, Reader};
use super::frame::Opcode;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGES_PER_ROW, ROWS_PER_CHUNK};

/// Bytes of the page bitmap of one row.
const PAGE_SET_BYTES: usize = PAGES_PER_ROW as usize / 8;

/// Free data of a chunk version. In the Raft log only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReclaimHead {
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

impl ReclaimHead {
    /// Encodes the head.
    #[must_use]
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

    /// Decodes a head that fills `head`.
    pub fn decode(head: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader(head);
        if r.u8("opcode")? != Opcode::Reclaim as u8 {
            return Err(DecodeError::OutOfRange("opcode"));
        }
        let count = r.u8("rows")?;
        let chunk = ChunkIndex(r.u32("chunk")?);
        let (layer, seq) = (LayerId(r.u64("layer")?), VolumeSeq(r.u64("seq")?));
        if layer.0 == 0 || u32::from(count) > ROWS_PER_CHUNK {
            return Err(DecodeError::OutOfRange("reclaim"));
        }
        let mut rows = Vec::with_capacity(count.into());
        for _ in 0..count {
            let (row, pages) = (r.u8("row")?, r.array("pages")?);
            if u32::from(row) >= ROWS_PER_CHUNK {
                return Err(DecodeError::OutOfRange("row"));
            }
            rows.push((row, pages));
        }
        r.finish()?;
        let pages = if rows.is_empty() { ReclaimPages::Version } else { ReclaimPages::Rows(rows) };
        Ok(Self { layer, chunk, seq, pages })
    }
}
