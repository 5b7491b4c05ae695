//! [`Reservations`]: the data blocks that a copyset's log refers to ([`super::wal_bypass`]). Pure.
//!
//! ```text
//!  Pending ── data flushed ──> Written ── entry admitted ──> Applied ── checkpoint ──> the row's
//!                                 └─ entry refused or truncated ─────── checkpoint ──> free
//! ```
//! Invariant: a reservation ends only with a durable checkpoint at or above its index. Until then a
//! replay may need the blocks, and so may another replica that lacks the entry.

use super::allocator::Allocator;
use super::error::Result;
use super::extent::{BlockSet, Extent, block_count};
use super::record::{FORMAT, FieldReader};
use bytes::{BufMut, Bytes, BytesMut};
use ogee_common::id::Term;
use ogee_common::limits::PAGE_BYTES;
use ogee_proto::data::{LayerHeader, WriteHeader};
use ogee_raft::api::LogPos;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Bytes of an encoded extent.
const EXTENT_BYTES: usize = 10;

/// A *shadow write*: a large write of whole pages whose data went directly to these data blocks
/// instead of into the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ShadowWrite {
    pub(crate) pos: LogPos,
    pub(crate) header: WriteHeader,
    pub(crate) extents: Vec<Extent>,
}

pub(crate) const fn is_aligned(at: &LayerHeader) -> bool {
    at.offset.is_multiple_of(PAGE_BYTES) && at.len.is_multiple_of(PAGE_BYTES)
}

impl ShadowWrite {
    /// The checksum and the block of each page.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (u32, u64)> {
        self.header.crcs.iter().copied().zip(self.extents.iter().cloned().flatten())
    }

    /// Encodes the log's reference. Byte table: `docs/internals/formats/chunkserver.md`.
    pub(crate) fn encode(&self) -> Bytes {
        let header = self.header.encode();
        let mut out =
            BytesMut::with_capacity(21 + self.extents.len() * EXTENT_BYTES + header.len());
        out.put_u8(FORMAT);
        out.put_u64_le(self.pos.term.0);
        out.put_u64_le(self.pos.index);
        out.put_u32_le(u32::try_from(self.extents.len()).expect("a write has few pages"));
        for extent in &self.extents {
            out.put_u64_le(extent.start);
            out.put_u16_le(u16::try_from(block_count(extent)).expect("it lies in one slab"));
        }
        out.put_slice(&header);
        out.freeze()
    }

    pub(crate) fn decode(reference: &[u8]) -> Result<Self> {
        let mut fields = FieldReader::bare("reference of the log to shadow data", reference);
        let format = fields.u8()?;
        let pos = LogPos { term: Term(fields.u64()?), index: fields.u64()? };
        let mut extents = vec![];
        for _ in 0..fields.count(EXTENT_BYTES)? {
            let start = fields.u64()?;
            extents.push(start..start.saturating_add(fields.u16()?.into()));
        }
        let header = WriteHeader::decode(fields.rest()).map_err(|_| fields.error())?;
        let blocks: u64 = extents.iter().map(block_count).sum();
        if format != FORMAT || !is_aligned(&header.at) || blocks != header.crcs.len() as u64 {
            return Err(fields.error());
        }
        Ok(Self { pos, header, extents })
    }
}

#[derive(Debug)]
enum Reservation {
    Pending,
    Written(Arc<ShadowWrite>),
    Applied(Arc<ShadowWrite>),
}

#[derive(Debug, Default)]
pub(crate) struct Reservations(BTreeMap<LogPos, Reservation>);

impl Reservations {
    /// After a restart, reserves the blocks of the log's references above index `checkpoint`. A
    /// reference that is malformed, or whose blocks are in use, is skipped; applying its entry
    /// later fails the replica.
    pub(crate) fn claim(allocator: &mut Allocator, references: &[Bytes], checkpoint: u64) -> Self {
        let mut all = Self::default();
        for shadow in references.iter().flat_map(|reference| ShadowWrite::decode(reference)) {
            let blocks = shadow.extents.iter().cloned().collect();
            if shadow.pos.index > checkpoint && allocator.claim(&blocks) {
                all.note_written(shadow);
            }
        }
        all
    }

    pub(crate) fn note_pending(&mut self, pos: LogPos) {
        self.0.entry(pos).or_insert(Reservation::Pending);
    }

    pub(crate) fn is_pending(&self, pos: LogPos) -> bool {
        matches!(self.0.get(&pos), Some(Reservation::Pending))
    }

    /// Gives up a shadow write that has not succeeded.
    pub(crate) fn cancel_if_pending(&mut self, pos: LogPos) {
        if self.is_pending(pos) {
            self.0.remove(&pos);
        }
    }

    pub(crate) fn note_written(&mut self, shadow: ShadowWrite) {
        self.0.insert(shadow.pos, Reservation::Written(Arc::new(shadow)));
    }

    pub(crate) fn note_applied(&mut self, shadow: Arc<ShadowWrite>) {
        let before = self.0.insert(shadow.pos, Reservation::Applied(shadow));
        let was_written = matches!(before, Some(Reservation::Written(_)));
        assert!(was_written, "a shadow write is applied once, while its blocks are reserved");
    }

    /// The completed shadow write of an entry.
    pub(crate) fn get(&self, pos: LogPos) -> Option<Arc<ShadowWrite>> {
        match self.0.get(&pos)? {
            Reservation::Pending => None,
            Reservation::Written(shadow) | Reservation::Applied(shadow) => Some(Arc::clone(shadow)),
        }
    }

    /// The blocks of the writes that bypassed the log and have been applied since the last durable
    /// checkpoint.
    pub(crate) fn applied_extents(&self) -> Vec<Extent> {
        let extents = self.0.values().flat_map(|reservation| match reservation {
            Reservation::Applied(shadow) => &shadow.extents[..],
            Reservation::Pending | Reservation::Written(_) => &[],
        });
        extents.cloned().collect()
    }

    /// Marks all applied reservations as merely written, because the copyset has returned to its
    /// last checkpoint and will apply their entries again.
    pub(crate) fn forget_applied(&mut self) {
        for reservation in self.0.values_mut() {
            if let Reservation::Applied(shadow) = reservation {
                *reservation = Reservation::Written(Arc::clone(shadow));
            }
        }
    }

    /// Ends the reservations that a checkpoint at `index` covers. Returns the blocks of those that
    /// were never applied, for the caller to free.
    pub(crate) fn end(&mut self, index: u64) -> BlockSet {
        let mut unused = BlockSet::default();
        for (_, reservation) in self.0.extract_if(.., |pos, _| pos.index <= index) {
            if let Reservation::Written(shadow) = reservation {
                unused.extend(shadow.extents.iter().cloned());
            }
        }
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{AttachEpoch, ChunkIndex, CopysetId, LayerId, VolumeSeq};

    #[test]
    fn a_reference_round_trips_and_a_malformed_one_is_refused() {
        let at = LayerHeader {
            copyset: CopysetId(1),
            chunk: ChunkIndex(2),
            layer: LayerId(3),
            seq: VolumeSeq(4),
            epoch: AttachEpoch(5),
            term: Term(6),
            offset: 250 * PAGE_BYTES,
            len: 20 * PAGE_BYTES,
        };
        let whole = ShadowWrite {
            pos: LogPos { term: Term(6), index: 7 },
            header: WriteHeader { at, crcs: (0..20).collect() },
            extents: vec![100..115, 0..5],
        };
        let bytes = whole.encode();
        assert_eq!(ShadowWrite::decode(&bytes).expect("decode"), whole);
        for len in 0..bytes.len() {
            assert!(ShadowWrite::decode(&bytes[..len]).is_err(), "{len} bytes");
        }
        let short = ShadowWrite { extents: vec![100..115, 0..4], ..whole };
        assert!(ShadowWrite::decode(&short.encode()).is_err(), "a page without a block");
    }
}
