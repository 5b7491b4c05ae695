//! [`MergedSeqs`]: the seqs of a layer that were merged away and are no longer readable. Pure.
//!
//! A merge order (`after`, `seq`, `next`) says that no seq between `after` and `next` is needed.
//! That is permanent: seqs are never reused, and snapshots are taken only at the newest seq.
//! Invariants: the set only grows. An order never adds `after` or `next`, which may still be read.
//! Spans are sorted and never adjacent, so there is at most one more span than snapshots.

use super::error::Result;
use super::record::FieldReader;
use ogee_common::id::VolumeSeq;
use ogee_proto::data::{DropVersionHeader, NOBODY_READS};
use std::ops::RangeInclusive;

/// A layer's merged seqs, as sorted spans.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MergedSeqs(Vec<RangeInclusive<u64>>);

impl MergedSeqs {
    pub(crate) const SPAN_BYTES: usize = 16;

    /// Whether a seq was merged away.
    #[must_use]
    pub fn contains(&self, seq: VolumeSeq) -> bool {
        let at = self.0.partition_point(|span| *span.end() < seq.0);
        self.0.get(at).is_some_and(|span| span.contains(&seq.0))
    }

    /// Whether the set is empty.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first readable seq at or above `seq`.
    #[must_use]
    pub fn readable_from(&self, seq: VolumeSeq) -> VolumeSeq {
        // Seq 0 belongs to the base version and is never read directly.
        let seq = VolumeSeq(seq.0.max(1));
        let at = self.0.partition_point(|span| *span.end() < seq.0);
        let span = self.0.get(at).filter(|span| span.contains(&seq.0));
        span.map_or(seq, |span| VolumeSeq(span.end().saturating_add(1)))
    }

    /// The seq after the highest merged seq, or 0 if none is merged. The layer is known to have
    /// reached at least this seq.
    pub fn next(&self) -> VolumeSeq {
        VolumeSeq(self.0.last().map_or(0, |span| span.end().saturating_add(1)))
    }

    /// Adds the seqs that `order` makes unreadable. Returns whether the set changed.
    pub fn note(&mut self, order: &DropVersionHeader) -> bool {
        let is_news = !self.covers(order);
        if is_news {
            self.add(between(order));
        }
        is_news
    }

    /// Whether the set contains every seq that `order` makes unreadable.
    #[must_use]
    pub fn covers(&self, order: &DropVersionHeader) -> bool {
        let span = between(order);
        span.is_empty()
            || self.0.iter().any(|known| known.contains(span.start()) && known.contains(span.end()))
    }

    fn add(&mut self, span: RangeInclusive<u64>) {
        let first = *span.start();
        let last = *span.end();
        // Coalesce overlapping and adjacent spans.
        let from = self.0.partition_point(|known| known.end().saturating_add(1) < first);
        let to = self.0.partition_point(|known| *known.start() <= last.saturating_add(1));
        let start = self.0[from..to].first().map_or(first, |known| first.min(*known.start()));
        let end = self.0[from..to].last().map_or(last, |known| last.max(*known.end()));
        self.0.splice(from..to, [start..=end]);
    }

    /// Appends the spans to a layer record, as pairs of first and last seq.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        for span in &self.0 {
            out.extend_from_slice(&span.start().to_le_bytes());
            out.extend_from_slice(&span.end().to_le_bytes());
        }
    }

    /// Decodes `spans` spans.
    pub(crate) fn take(fields: &mut FieldReader<'_>, spans: usize) -> Result<Self> {
        let mut merged = Self::default();
        for _ in 0..spans {
            let first = fields.u64()?;
            let last = fields.u64()?;
            if first > last {
                return Err(fields.error());
            }
            merged.add(first..=last);
        }
        Ok(merged)
    }

    /// The spans, in order.
    pub fn spans(&self) -> &[RangeInclusive<u64>] {
        &self.0
    }
}

/// The seqs that `order` makes unreadable: those strictly between `after` and `next`. If `next` is
/// [`NOBODY_READS`], they end at `order.seq`, which is then the layer's last seq.
const fn between(order: &DropVersionHeader) -> RangeInclusive<u64> {
    let last =
        if order.next.0 == NOBODY_READS.0 { order.seq.0 } else { order.next.0.saturating_sub(1) };
    order.after.0.saturating_add(1)..=last
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::LayerId;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn order((after, next): (u64, u64)) -> DropVersionHeader {
        let [after, seq, next] = [after, after + 1, next].map(VolumeSeq);
        DropVersionHeader { layer: LayerId(1), after, seq, next }
    }

    proptest! {
        #[test]
        fn agrees_with_a_plain_set(orders in prop::collection::vec((0u64..40, 2u64..12), 0..12)) {
            let mut merged = MergedSeqs::default();
            let mut plain = BTreeSet::new();
            for (after, width) in orders {
                let order = order((after, after + width));
                let seqs = after + 1..after + width;
                let is_news = !seqs.clone().all(|seq| plain.contains(&seq));
                plain.extend(seqs);
                prop_assert_eq!(merged.note(&order), is_news);
                prop_assert!(!merged.note(&order), "the same again");
            }
            for seq in 0..60 {
                prop_assert_eq!(merged.contains(VolumeSeq(seq)), plain.contains(&seq), "seq {}", seq);
                let readable = (seq.max(1)..).find(|seq| !plain.contains(seq)).expect("there are many");
                prop_assert_eq!(merged.readable_from(VolumeSeq(seq)), VolumeSeq(readable), "from {}", seq);
            }
            let apart = merged.0.windows(2).all(|pair| pair[0].end() + 1 < *pair[1].start());
            prop_assert!(apart, "{:?}", merged);
            let mut record = vec![];
            merged.put(&mut record);
            prop_assert_eq!(MergedSeqs::take(&mut FieldReader::bare("test", &record), merged.0.len()).expect("decode"), merged);
        }
    }

    #[test]
    fn the_ends_of_an_order_stay_readable() {
        let mut merged = MergedSeqs::default();
        assert!(merged.note(&order((3, 6))));
        let readable = |seq| !merged.contains(VolumeSeq(seq));
        assert!(readable(3) && !readable(4) && !readable(5) && readable(6) && readable(u64::MAX));
    }
}
