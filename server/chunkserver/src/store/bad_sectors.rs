//! [`BadSectors`]: the data blocks that the device has lately failed to read.
//!
//! A hard disk may try a bad sector for many seconds, longer than another replica waits for an
//! answer. So a block that failed slowly is not read again for a while, and its neighbours are read
//! past the page cache. Invariant: a block that was written since then is read again.

use super::extent::{BLOCK_BYTES, Extent};
use ogee_common::clock::{self, Instant};
use ogee_common::limits::HUGE_PAGE_BYTES;
use std::collections::BTreeMap;
use std::time::Duration;

/// A quicker failure costs little to repeat, and may not be the sector's fault.
const SLOW: Duration = Duration::from_millis(250);
const AVOIDED_FOR: Duration = Duration::from_secs(240);
const COUNTED_FOR: Duration = Duration::from_secs(24 * 3600);
const BLOCKS_MAX: usize = 4096;
/// The largest folio of the page cache.
const FOLIO_BLOCKS: u64 = HUGE_PAGE_BYTES as u64 / BLOCK_BYTES;

#[derive(Debug)]
struct Failure {
    at: Instant,
    was_slow: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BadSectors(BTreeMap<u64, Failure>);

impl BadSectors {
    pub(crate) fn note_failure(&mut self, block: u64, took: Duration) {
        if self.0.len() >= BLOCKS_MAX {
            let oldest = self.0.iter().map(|(block, failure)| (failure.at, *block)).min();
            self.0.retain(|block, failure| Some((failure.at, *block)) != oldest);
        }
        self.0.insert(block, Failure { at: clock::now(), was_slow: took >= SLOW });
    }

    /// A device replaces a bad sector when it is written.
    pub(crate) fn note_write(&mut self, blocks: Extent) {
        self.0.range_mut(blocks).for_each(|(_, failure)| failure.was_slow = false);
    }

    /// Whether one of these blocks should not be read now.
    pub(crate) fn avoids(&self, blocks: Extent) -> bool {
        self.0.range(blocks).any(|(_, bad)| bad.was_slow && bad.at.elapsed() < AVOIDED_FOR)
    }

    /// Whether a read of these blocks through the page cache could touch such a block.
    pub(crate) fn is_near(&self, blocks: &Extent) -> bool {
        let start = blocks.start - blocks.start % FOLIO_BLOCKS;
        self.avoids(start..blocks.end.next_multiple_of(FOLIO_BLOCKS))
    }

    /// How many blocks have failed within a day.
    pub(crate) fn count(&mut self) -> u64 {
        self.0.retain(|_, failure| failure.at.elapsed() < COUNTED_FOR);
        self.0.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_failure_is_avoided_until_a_write_or_for_a_while() {
        let mut bad = BadSectors::default();
        bad.note_failure(5, Duration::ZERO);
        bad.note_failure(600, SLOW);
        bad.note_failure(601, SLOW);
        bad.note_write(601..602);
        assert_eq!([5, 600, 601].map(|block| bad.avoids(block..block + 1)), [false, true, false]);
        assert_eq!([511, 512, 1024].map(|n| bad.is_near(&(n..n + 1))), [false, true, false]);
        tokio::time::advance(AVOIDED_FOR).await;
        assert_eq!((bad.avoids(0..1024), bad.count()), (false, 3));
        tokio::time::advance(COUNTED_FOR).await;
        assert_eq!(bad.count(), 0);
    }
}
