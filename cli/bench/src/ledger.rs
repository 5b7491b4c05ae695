//! Tracks which generations each block may contain, for `--verify`.
//!
//! All jobs of a volume share one ledger, which costs 8 bytes per block. Invariants:
//! - Only one IO holds a block at a time, so every read has a defined result.
//! - After a failed write, the block may contain that generation or the acknowledged one, until a
//!   later write succeeds.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

const BUSY: u64 = 1 << 63;
const FIELD_BITS: u32 = 31;
const FIELD: u64 = (1 << FIELD_BITS) - 1;

/// A block's generations. Generation 0 is the content from before the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LedgerEntry {
    /// The latest acknowledged generation.
    acknowledged: u64,
    /// The latest attempted generation.
    tried: u64,
}

impl LedgerEntry {
    /// The generation of the next write.
    ///
    /// # Panics
    /// After 2^31 writes to one block: more than six hours at 100,000 a second.
    #[must_use]
    pub(crate) fn next(self) -> u64 {
        assert!(self.tried < FIELD, "a block was written 2^31 times in one run");
        self.tried + 1
    }

    /// After a write of `generation` that succeeded.
    #[must_use]
    pub(crate) const fn written(self, generation: u64) -> Self {
        Self { acknowledged: generation, tried: generation }
    }

    /// After a write of `generation` whose outcome is unknown.
    #[must_use]
    pub(crate) const fn uncertain(self, generation: u64) -> Self {
        Self { tried: generation, ..self }
    }

    /// The generations that a read may return; `None` until a write is acknowledged.
    #[must_use]
    pub(crate) fn readable(self) -> Option<RangeInclusive<u64>> {
        (self.acknowledged > 0).then_some(self.acknowledged..=self.tried)
    }
}

#[derive(Debug)]
pub(crate) struct Ledger {
    blocks: Vec<AtomicU64>,
}

impl Ledger {
    pub(crate) fn new(blocks: usize) -> Self {
        Self { blocks: std::iter::repeat_with(AtomicU64::default).take(blocks).collect() }
    }

    /// Locks a block. Returns `None` if it is already locked.
    pub(crate) fn try_lock(&self, block: usize) -> Option<LedgerEntry> {
        // Acquire makes the previous holder's updates visible.
        let before = self.blocks[block].fetch_or(BUSY, Ordering::Acquire);
        (before & BUSY == 0).then_some(LedgerEntry {
            acknowledged: before & FIELD,
            tried: before >> FIELD_BITS & FIELD,
        })
    }

    /// Stores the entry and unlocks the block.
    pub(crate) fn unlock(&self, block: usize, entry: LedgerEntry) {
        let word = entry.acknowledged | entry.tried << FIELD_BITS;
        self.blocks[block].store(word, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_has_one_holder() {
        let ledger = Ledger::new(2);
        let entry = ledger.try_lock(1).expect("free");
        assert_eq!(ledger.try_lock(1), None);
        assert_eq!(ledger.try_lock(0), Some(LedgerEntry::default()));
        ledger.unlock(1, entry.written(entry.next()));
        assert_eq!(ledger.try_lock(1).expect("free").readable(), Some(1..=1));
    }

    #[test]
    fn a_failed_write_leaves_both_possible_and_the_next_success_ends_it() {
        let ledger = Ledger::new(1);
        let step = |f: fn(LedgerEntry) -> LedgerEntry| {
            let entry = ledger.try_lock(0).expect("free");
            ledger.unlock(0, f(entry));
            let after = ledger.try_lock(0).expect("free");
            ledger.unlock(0, after);
            after.readable()
        };
        assert_eq!(step(|e| e.uncertain(e.next())), None, "nothing was acknowledged yet");
        assert_eq!(step(|e| e.written(e.next())), Some(2..=2));
        assert_eq!(step(|e| e.uncertain(e.next())), Some(2..=3));
        assert_eq!(step(|e| e.uncertain(e.next())), Some(2..=4));
        assert_eq!(step(|e| e.written(e.next())), Some(5..=5));
        let full = LedgerEntry { acknowledged: FIELD, tried: FIELD };
        let ledger = Ledger::new(1);
        ledger.unlock(0, full);
        assert_eq!(ledger.try_lock(0), Some(full), "the fields do not touch each other");
    }
}
