//! [`SequentialReads`]: notices the rows that clients read in sequence, in requests of any size.
//!
//! Invariant: memory use is bounded, and a read touches one table slot per row. The detection is a
//! heuristic and may miss a row.

use crate::store::copyset_store::CopysetStore;
use crate::store::key::{ChunkKey, first_page, pages_of_row, row_of};
use crate::store::lookup::ChunkView;
use crate::store::pages::PageSet;
use ogee_common::id::CopysetId;
use std::collections::BTreeMap;
use std::ops::Range;

/// The table has 4,096 slots, so random readers seldom displace a sequential one.
const SLOT_BITS: u32 = 12;
/// A row is read in sequence once neighbouring requests have covered this many of its pages.
const COVERED_PAGES_MIN: usize = 192;
/// Requests count as neighbours if they start at most this many request lengths apart, because
/// concurrent requests may arrive out of order.
const DISTANCE_MAX: u32 = 4;
/// The most chunks with sequentially read rows that are remembered until the cleaner checks them.
const FOUND_CHUNKS_MAX: usize = 65_536;

/// Rows by their chunk. Bit r of a mask stands for row r.
pub(super) type RowMasks = BTreeMap<(CopysetId, ChunkKey), u16>;

/// The recent requests for one row that lay close together, and so may be part of a sequential
/// read.
#[derive(Clone, Copy, Default)]
struct Stream {
    row_hash: u64,
    last_start: u32,
    covered: PageSet,
}

pub(crate) struct SequentialReads {
    streams: Vec<Stream>,
    pub(super) found: RowMasks,
}

impl Default for SequentialReads {
    fn default() -> Self {
        Self { streams: vec![Stream::default(); 1 << SLOT_BITS], found: RowMasks::new() }
    }
}

impl SequentialReads {
    /// Notes a request for `pages`. Returns whether it completes a sequential read of `row`.
    fn completes(&mut self, at: ChunkKey, row: u8, pages: &Range<u32>) -> bool {
        // Fibonacci hashing.
        let mix = |hash: u64, part: u64| (hash ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let row_hash = [at.layer.0, at.chunk.0.into(), row.into()].into_iter().fold(0, mix);
        let slot = usize::try_from(row_hash >> (u64::BITS - SLOT_BITS)).expect("a few bits");
        let stream = &mut self.streams[slot];
        let distance = stream.last_start.abs_diff(pages.start);
        if stream.row_hash != row_hash || distance > DISTANCE_MAX * (pages.end - pages.start) {
            *stream = Stream { row_hash, ..Stream::default() };
        }
        stream.last_start = pages.start;
        for page in pages.start.max(first_page(row))..pages.end.min(pages_of_row(row).end) {
            stream.covered.insert(page - first_page(row));
        }
        let is_complete = stream.covered.len() >= COVERED_PAGES_MIN;
        if is_complete {
            stream.covered = PageSet::EMPTY;
        }
        is_complete
    }
}

impl CopysetStore {
    /// Tells the cleaner of a client's read. Call it before the read waits for the disk.
    pub(crate) fn note_client_read(&self, view: &ChunkView, pages: &Range<u32>) {
        let ChunkView::Layer { at, .. } = view else { return };
        let reads = &self.process.sequential_reads;
        let is_enough = self.process.tuning.cleans_eagerly && pages.len() > 1;
        for row in row_of(pages.start).0..=row_of(pages.end - 1).0 {
            if !reads.lock().completes(*at, row, pages) && !is_enough {
                continue;
            }
            let levels = view.levels().1.map(|(layer, _)| ChunkKey { layer, ..*at });
            for level in levels.filter(|level| !self.state().versions(*level).is_empty()) {
                let found = &mut reads.lock().found;
                if found.len() < FOUND_CHUNKS_MAX {
                    *found.entry((self.id, level)).or_default() |= 1 << row;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::id::{ChunkIndex, LayerId};

    /// How often requests of `len` pages with these numbers complete the first row.
    fn completions(len: u32, requests: impl Iterator<Item = u32>) -> usize {
        let at = ChunkKey { layer: LayerId(1), chunk: ChunkIndex(0) };
        let mut reads = SequentialReads::default();
        requests.filter(|n| reads.completes(at, 0, &(n * len..(n + 1) * len))).count()
    }

    #[test]
    fn pieces_of_any_size_make_a_sequence_even_if_they_overtake_each_other() {
        for len in [1, 16, 128] {
            assert_eq!(completions(len, 0..256 / len), 1);
            assert_eq!(completions(len, (0..256 / len).map(|n| n ^ 1)), 1);
        }
    }

    #[test]
    fn jumps_and_repetitions_make_no_sequence() {
        for len in [1, 16] {
            assert_eq!(completions(len, (0..1000).map(|n| n * 7 % (256 / len))), 0);
            assert_eq!(completions(len, (0..1000).map(|n| n % 3)), 0);
        }
    }
}
