//! [`CacheAdmission`] decides which reads go through the page cache. It does no IO, and its
//! decisions affect only performance.
//!
//! Much data is read only once, for example by a copy or a backup. So the first miss bypasses the
//! cache, and the second fills it. If the kernel evicts the data before it is read again, the cache
//! is too small for it, and only every fourth miss tries again.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::os::fd::RawFd;

/// The most file positions whose cache misses are counted, for short and long reads separately. At
/// this limit all counts are reset, to bound memory use.
const READS_MAX: usize = 50_000;
const MISSES_PER_ATTEMPT: u8 = 4;
/// A short read counts as sequential if it starts where one of this many recent reads ended.
const RECENT_READS: usize = 128;
/// One in this many short reads is always cached, so that a working set of any size eventually
/// becomes cached.
const SHORT_READS_PER_FILL: u8 = 16;

/// A file and a byte offset in it.
type Position = (RawFd, u64);

/// For each file position, the number of cache misses since its last hit, modulo
/// [`MISSES_PER_ATTEMPT`].
#[derive(Debug, Default)]
struct MissCounts(HashMap<Position, u8>);

impl MissCounts {
    fn admits(&mut self, at: Position, is_cached: bool) -> bool {
        if is_cached {
            self.0.remove(&at);
            return true;
        }
        if self.0.len() >= READS_MAX {
            self.0.clear();
        }
        let misses = self.0.entry(at).or_default();
        *misses = (*misses + 1) % MISSES_PER_ATTEMPT;
        *misses == 2
    }
}

#[derive(Debug, Default)]
pub(crate) struct CacheAdmission {
    long: MissCounts,
    short: MissCounts,
    recent_ends: VecDeque<Position>,
    since_fill: u8,
}

impl CacheAdmission {
    /// Counts a long read, which is represented by one `page`. Returns whether it should use the
    /// page cache.
    pub(crate) fn admits_long(&mut self, page: Position, is_cached: bool) -> bool {
        self.long.admits(page, is_cached)
    }

    /// Counts a short read, and returns whether it should use the page cache. A sequential read
    /// always should, because it benefits from the kernel's read-ahead.
    pub(crate) fn admits_short(&mut self, file: RawFd, bytes: Range<u64>, is_cached: bool) -> bool {
        let is_sequential = self.recent_ends.contains(&(file, bytes.start));
        self.recent_ends.truncate(RECENT_READS - 1);
        self.recent_ends.push_front((file, bytes.end));
        self.since_fill = (self.since_fill + 1) % SHORT_READS_PER_FILL;
        is_sequential || self.since_fill == 0 || self.short.admits((file, bytes.start), is_cached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_miss_is_cached_but_few_more_while_that_is_in_vain() {
        let mut admission = CacheAdmission::default();
        let admitted = (1..=10).filter(|_| admission.admits_long((3, 0), false));
        assert_eq!(admitted.collect::<Vec<_>>(), [2, 6, 10]);
        let after_a_hit = [true, false, false].map(|hit| admission.admits_long((3, 0), hit));
        assert_eq!(after_a_hit, [true, false, true]);
    }

    #[test]
    fn a_long_scan_is_never_cached_however_often_it_runs() {
        let mut admission = CacheAdmission::default();
        let scan = 0..=READS_MAX as u64;
        assert!(!scan.clone().chain(scan).any(|at| admission.admits_long((3, at), false)));
    }

    #[test]
    fn a_sequential_reader_keeps_the_cache_beside_a_random_one_which_gets_a_little() {
        let mut admission = CacheAdmission::default();
        let mut random = 0;
        for step in 0..16 {
            assert_eq!(admission.admits_short(3, step..step + 1, false), step > 0);
            let offsets = (0..32).map(|i| 1000 * (step + 1) + 2 * i);
            random += offsets.filter(|at| admission.admits_short(3, *at..at + 1, false)).count();
        }
        assert_eq!(random, 32);
    }
}
