//! [`MergeHead`]: the log entry that merges versions of one chunk, a row at a time. Unlike a single
//! [`DropVersionHead`], it blocks writes for only one row, even if the merge copies gigabytes.

use super::codec::{DecodeError, Reader};
use super::frame::Opcode;
use super::heads::DropVersionHead;
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::{ChunkIndex, LayerId, VolumeSeq};
use ogee_common::limits::ROWS_PER_CHUNK;

/// Merge versions in one part of a chunk. In the Raft log only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MergeHead {
    /// The versions to merge.
    pub order: DropVersionHead,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// The row of 256 pages to copy. `None` copies the rest of the chunk and deletes the obsolete
    /// versions.
    pub row: Option<u8>,
}

impl MergeHead {
    /// Encodes the head.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut b = BytesMut::with_capacity(38);
        b.put_u8(Opcode::Merge as u8);
        b.put_u8(self.row.unwrap_or(u8::MAX));
        b.put_u32_le(self.chunk.0);
        let DropVersionHead { layer, after, seq, next } = self.order;
        [layer.0, after.0, seq.0, next.0].into_iter().for_each(|id| b.put_u64_le(id));
        b.freeze()
    }

    /// Decodes a head that fills `head`.
    pub fn decode(head: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader(head);
        if r.u8("opcode")? != Opcode::Merge as u8 {
            return Err(DecodeError::OutOfRange("opcode"));
        }
        let row = match r.u8("row")? {
            u8::MAX => None,
            row if u32::from(row) < ROWS_PER_CHUNK => Some(row),
            _ => return Err(DecodeError::OutOfRange("row")),
        };
        let chunk = ChunkIndex(r.u32("chunk")?);
        let order = DropVersionHead {
            layer: LayerId(r.u64("layer")?),
            after: VolumeSeq(r.u64("after")?),
            seq: VolumeSeq(r.u64("seq")?),
            next: VolumeSeq(r.u64("next")?),
        };
        r.finish()?;
        Ok(Self { order, chunk, row })
    }
}
