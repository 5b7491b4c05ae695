//! Tracks which log index a follower must have applied before it may serve a read of a given range
//! (ADR 0034). This module does no IO.
//!
//! Followers apply entries later than the leader. With a single index per copyset, they could serve
//! no reads under a write load. The most recent writes are therefore kept with their ranges, and
//! only older writes raise the copyset's *base* index, which every read needs.
//!
//! Invariants: a range's index is at least that of every completed write to the range. An index is
//! valid only within its term. Memory grows with the number of copysets whose reads go to a nearby
//! replica, not with the size of the volume.

use ogee_common::geometry::ChunkSpan;
use ogee_common::id::{ChunkIndex, CopysetId, Term};
use ogee_proto::data::ReadIndexReply;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// Number of recent writes kept per copyset, at 24 bytes each. A healthy follower lags by less.
const RECENT_WRITES_MAX: usize = 256;

/// A position in the log of the leader of `term`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadIndex {
    pub(crate) term: Term,
    pub(crate) index: u64,
}

#[derive(Debug)]
struct RecentWrite {
    chunk: ChunkIndex,
    bytes: Range<u32>,
    index: u64,
}

#[derive(Debug, Default)]
struct CopysetIndexes {
    term: Term,
    /// The log index that a follower must have applied before it serves any read of this copyset.
    base: u64,
    /// The leader's applied index when this client last asked for it. While it is `None`, `base`
    /// may be too low to cover earlier writes, so followers must not serve reads.
    applied: Option<u64>,
    recent: VecDeque<RecentWrite>,
}

/// The indexes of all handles of a volume.
#[derive(Debug, Default)]
pub(crate) struct ReadIndexes(Mutex<BTreeMap<CopysetId, CopysetIndexes>>);

impl ReadIndexes {
    /// Applies `change` to the copyset's indexes for `term`. An update from an earlier term is
    /// ignored, because the index from the later leader covers it.
    fn change(&self, copyset: CopysetId, term: Term, change: impl FnOnce(&mut CopysetIndexes)) {
        let mut all = self.0.lock();
        let indexes = all.entry(copyset).or_default();
        if term > indexes.term {
            *indexes = CopysetIndexes { term, ..CopysetIndexes::default() };
        }
        if term == indexes.term {
            change(indexes);
        }
    }

    /// Records the indexes that the leader reported after passing its read barrier.
    pub(crate) fn learn(&self, copyset: CopysetId, leader: ReadIndexReply) {
        self.change(copyset, leader.term, |indexes| {
            indexes.base = indexes.base.max(leader.visible);
            indexes.applied = indexes.applied.max(Some(leader.applied));
        });
    }

    /// Whether the leader has reported that it has applied the entry `at`.
    pub(crate) fn is_applied(&self, copyset: CopysetId, at: ReadIndex) -> bool {
        let all = self.0.lock();
        all.get(&copyset)
            .is_some_and(|known| known.term == at.term && known.applied >= Some(at.index))
    }

    /// Records the index of an OpenLayer entry. Every read needs this index, because abandoned
    /// writes to any range may precede it.
    pub(crate) fn opened(&self, copyset: CopysetId, at: ReadIndex) {
        self.change(copyset, at.term, |indexes| indexes.base = indexes.base.max(at.index));
    }

    /// Records a completed write or zeroing. Call this before the write leaves the write order.
    pub(crate) fn written(&self, copyset: CopysetId, span: &ChunkSpan, at: ReadIndex) {
        self.change(copyset, at.term, |indexes| {
            if indexes.applied.is_none() {
                indexes.base = indexes.base.max(at.index);
                return;
            }
            if indexes.recent.len() == RECENT_WRITES_MAX
                && let Some(oldest) = indexes.recent.pop_front()
            {
                indexes.base = indexes.base.max(oldest.index);
            }
            let bytes = span.offset..span.offset + span.len;
            indexes.recent.push_back(RecentWrite { chunk: span.chunk, bytes, index: at.index });
        });
    }

    /// The index that a follower must have applied to serve a read of `span`. Returns `None` until
    /// the leader has been asked for its read index.
    pub(crate) fn needed(&self, copyset: CopysetId, span: &ChunkSpan) -> Option<ReadIndex> {
        let all = self.0.lock();
        let indexes = all.get(&copyset).filter(|indexes| indexes.applied.is_some())?;
        let overlapping = indexes.recent.iter().filter(|write| {
            write.chunk == span.chunk
                && write.bytes.start < span.offset + span.len
                && span.offset < write.bytes.end
        });
        let index = overlapping.map(|write| write.index).fold(indexes.base, u64::max);
        Some(ReadIndex { term: indexes.term, index })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const C: CopysetId = CopysetId(1);

    fn sector(number: u32) -> ChunkSpan {
        ChunkSpan { chunk: ChunkIndex(0), offset: number * 512, len: 512, buffer_offset: 0 }
    }

    fn leader(term: u64, applied: u64) -> ReadIndexReply {
        ReadIndexReply { term: Term(term), applied, visible: applied }
    }

    fn at(term: u64, index: u64) -> ReadIndex {
        ReadIndex { term: Term(term), index }
    }

    #[test]
    fn a_write_that_is_forgotten_raises_the_base() {
        let indexes = ReadIndexes::default();
        indexes.learn(C, leader(1, 0));
        (1..=1000).for_each(|n| indexes.written(C, &sector(n), at(1, n.into())));
        for n in 0..=1000 {
            assert_eq!(indexes.needed(C, &sector(n)), Some(at(1, n.max(1000 - 256).into())));
        }
    }

    #[test]
    fn each_term_needs_its_leaders_index_which_may_arrive_late() {
        let indexes = ReadIndexes::default();
        indexes.learn(C, leader(1, 90));
        indexes.written(C, &sector(0), at(2, 8));
        indexes.learn(C, leader(1, 91));
        assert_eq!(indexes.needed(C, &sector(0)), None);
        indexes.learn(C, leader(2, 7));
        assert_eq!(indexes.needed(C, &sector(0)), Some(at(2, 8)));
    }
}
