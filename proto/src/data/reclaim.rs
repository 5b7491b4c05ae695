//! [`ReclaimHead`]: the log entry that frees the data of pages which nobody can read any more.
//!
//! Invariant: it names the pages. So its effect depends on nothing else, and is the same on every
//! replica and when it is replayed.

use super::codec::{DecodeError, Reader};
use super::frame::Opcode;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::{PAGES_PER_ROW, ROWS_PER_CHUNK};

/// Bytes of a set of the pages of one row.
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
    /// What goes.
    pub pages: ReclaimPages,
}

/// What goes of a chunk version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReclaimPages {
    /// All of it.
    Version,
    /// Of some rows the data of these pages, which read as zeros from then on: bit 0 of the first
    /// byte is the row's first page. At least one row.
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
    ///
    /// # Errors
    /// [`DecodeError`].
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
