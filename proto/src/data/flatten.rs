//! [`FlattenHead`]: the log entry that copies pages from a layer's ancestors into the layer.
//!
//! Invariant: the entry lists the pages and the ancestry, and otherwise depends only on immutable
//! versions. So it has the same effect on every replica and on replay.

use super::codec::{DecodeError, Reader, put_count};
use super::frame::Opcode;
use super::heads::{Ancestor, put_chain, take_chain};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::{ChunkIndex, LayerId};
use ogee_common::limits::{PAGES_PER_ROW, ROWS_PER_CHUNK};

/// Bytes of the page bitmap of one row.
const PAGE_SET_BYTES: usize = PAGES_PER_ROW as usize / 8;

/// Copy pages of one row from a layer's ancestors into its base version. In the Raft log only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlattenHead {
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

impl FlattenHead {
    /// Encodes the head.
    #[must_use]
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

    /// Decodes a head that fills `head`.
    pub fn decode(head: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader(head);
        if r.u8("opcode")? != Opcode::Flatten as u8 {
            return Err(DecodeError::OutOfRange("opcode"));
        }
        let row = r.u8("row")?;
        let count = usize::from(r.u16("count")?);
        let mut v = Self {
            row,
            chunk: ChunkIndex(r.u32("chunk")?),
            layer: LayerId(r.u64("layer")?),
            pages: r.array("pages")?,
            chain: Vec::new(),
        };
        if v.layer.0 == 0 || count == 0 || u32::from(row) >= ROWS_PER_CHUNK {
            return Err(DecodeError::OutOfRange("flatten"));
        }
        v.chain = take_chain(count, &mut r)?;
        r.finish()?;
        Ok(v)
    }
}
