//! [`BadSectors`]: the data blocks that the device has failed to read, or has read wrongly.
//!
//! A hard disk may retry a bad sector for many seconds, which is longer than other replicas wait
//! for a reply. So a block that failed slowly is not read again for a while, and its neighbours are
//! read with direct IO, because a buffered read could include the bad sector.
//!
//! Invariant: writing a block clears its failure, so that it can be read again.

use super::extent::{BLOCK_BYTES, Extent};
use ogee_common::clock::{self, Instant};
use ogee_disk::largest_folio_bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// Only blocks that took at least this long to fail are avoided. A faster failure is cheap to
/// repeat, and may not be caused by the sector.
const SLOW: Duration = Duration::from_millis(250);
const AVOIDED_FOR: Duration = Duration::from_secs(240);
const BLOCKS_MAX: usize = 4096;

/// The blocks that may share a folio of the page cache with `block`.
fn folio_of(block: u64) -> Extent {
    let blocks = largest_folio_bytes() as u64 / BLOCK_BYTES;
    let first = block - block % blocks;
    first..first + blocks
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

    /// Records a block whose buffered read failed but whose retry succeeded. It is not counted if a
    /// known bad sector in the same page cache folio explains the failure.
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
        let folio = folio_of(blocks.start);
        self.avoids(folio.start..blocks.end.next_multiple_of(folio.end - folio.start))
    }

    /// The number of blocks that have failed. A block is counted again if it is rewritten and then
    /// fails again.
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
        let folio = folio_of(0).end;
        let (slow, written) = (folio + 88, folio + 89);
        bad.note_failure(slow, SLOW);
        bad.note_failure(written, SLOW);
        bad.note_write(written..written + 1);
        assert_eq!([5, slow, written].map(|n| bad.avoids(n..n + 1)), [false, true, false]);
        let is_near = [folio - 1, folio, 2 * folio].map(|n| bad.is_near(&(n..n + 1)));
        assert_eq!(is_near, [false, true, false]);
        tokio::time::advance(AVOIDED_FOR).await;
        assert_eq!((bad.avoids(0..2 * folio), bad.count()), (false, 3));
    }

    #[test]
    fn one_bad_sector_counts_once_however_often_it_and_its_neighbours_are_read() {
        let mut bad = BadSectors::default();
        bad.note_retry(4);
        bad.note_failure(5, SLOW);
        bad.note_bad_page(5..6);
        folio_of(0).for_each(|block| bad.note_retry(block));
        assert_eq!((bad.count(), bad.avoids(5..6)), (1, true));
        bad.note_retry(folio_of(0).end);
        bad.note_write(5..6);
        bad.note_bad_page(5..6);
        assert_eq!(bad.count(), 3);
    }
}
