//! [`BadSectors`]: the data blocks that the device has failed to read, or has read wrongly.
//!
//! A hard disk may retry a bad sector for many seconds, which is longer than other replicas wait
//! for a reply. So a block that failed slowly is not read again for a while, and its neighbours are
//! read with direct IO, because a buffered read could include the bad sector.
//!
//! Invariant: writing a block clears its failure, so that it can be read again.

use super::extent::{BLOCK_BYTES, Extent};
use ogee_common::clock::{self, Instant};
use ogee_common::limits::HUGE_PAGE_BYTES;
use std::collections::BTreeMap;
use std::time::Duration;

/// Only blocks that took at least this long to fail are avoided. A faster failure is cheap to
/// repeat, and may not be caused by the sector.
const SLOW: Duration = Duration::from_millis(250);
const AVOIDED_FOR: Duration = Duration::from_secs(240);
const BLOCKS_MAX: usize = 4096;
/// The largest folio of the page cache.
const FOLIO_BLOCKS: u64 = HUGE_PAGE_BYTES as u64 / BLOCK_BYTES;

const fn folio_of(block: u64) -> Extent {
    let first = block - block % FOLIO_BLOCKS;
    first..first + FOLIO_BLOCKS
}

#[derive(Debug)]
struct Failure {
    at: Instant,
    was_slow: bool,
    /// A direct read of the block succeeded, so the bad sector may be elsewhere in its folio.
    was_transient: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BadSectors {
    failures: BTreeMap<u64, Failure>,
    count: u64,
}

impl BadSectors {
    pub(crate) fn note_failure(&mut self, block: u64, took: Duration) {
        self.note(
            block,
            Failure { at: clock::now(), was_slow: took >= SLOW, was_transient: false },
        );
    }

    fn note(&mut self, block: u64, failure: Failure) {
        if self.failures.len() >= BLOCKS_MAX {
            let mut by_age: Vec<_> = self.failures.iter().map(|(n, old)| (old.at, *n)).collect();
            by_age.sort_unstable();
            for (_, old) in &by_age[..BLOCKS_MAX / 2] {
                self.failures.remove(old);
            }
        }
        let explained = self.failures.extract_if(folio_of(block), |_, f| f.was_transient).count();
        self.count += u64::from(self.failures.insert(block, failure).is_none() && explained == 0);
    }

    /// Records that these blocks returned a corrupt page, unless one of them already has a failure.
    pub(crate) fn note_bad_page(&mut self, blocks: Extent) {
        if self.failures.range(blocks.clone()).next().is_none() {
            self.note_failure(blocks.start, Duration::ZERO);
        }
    }

    /// Notes a read that failed only at first, unless a bad sector in its folio explains that.
    pub(crate) fn note_retry(&mut self, block: u64) {
        if self.failures.range(folio_of(block)).next().is_none() {
            self.note(block, Failure { at: clock::now(), was_slow: false, was_transient: true });
        }
    }

    /// Forgets the failures of these blocks, because a device remaps a bad sector when it is
    /// written.
    pub(crate) fn note_write(&mut self, blocks: Extent) {
        self.failures.extract_if(blocks, |_, _| true).for_each(drop);
    }

    /// Whether one of these blocks should not be read now.
    pub(crate) fn avoids(&self, blocks: Extent) -> bool {
        self.failures.range(blocks).any(|(_, bad)| bad.was_slow && bad.at.elapsed() < AVOIDED_FOR)
    }

    /// Whether a buffered read of these blocks could touch a block that is being avoided.
    pub(crate) fn is_near(&self, blocks: &Extent) -> bool {
        let start = blocks.start - blocks.start % FOLIO_BLOCKS;
        self.avoids(start..blocks.end.next_multiple_of(FOLIO_BLOCKS))
    }

    /// How many blocks have failed. One counts again if it fails after a write.
    pub(crate) const fn count(&self) -> u64 {
        self.count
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
    }

    #[test]
    fn one_bad_sector_counts_once_however_often_it_and_its_neighbours_are_read() {
        let mut bad = BadSectors::default();
        bad.note_retry(4);
        bad.note_failure(5, SLOW);
        bad.note_bad_page(5..6);
        (0..FOLIO_BLOCKS).for_each(|block| bad.note_retry(block));
        assert_eq!((bad.count(), bad.avoids(5..6)), (1, true));
        bad.note_retry(FOLIO_BLOCKS);
        bad.note_write(5..6);
        bad.note_bad_page(5..6);
        assert_eq!(bad.count(), 3);
    }
}
