//! Verifies one volume during a run: holds its block ledger and counts mismatches.
//!
//! Invariant: a block passes only if it contains a generation that the ledger allows.

use super::ledger::{Ledger, LedgerEntry};
use super::pattern::{self, Mismatch, SectorAddress};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// Shared by all jobs of a volume.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) ledger: Ledger,
    run: u64,
    volume: u64,
    checked: AtomicU64,
    wrong: AtomicU64,
    first: Mutex<Option<Mismatch>>,
}

impl Verifier {
    pub(crate) fn new(run: u64, volume: u64, blocks: usize) -> Self {
        Self {
            ledger: Ledger::new(blocks),
            run,
            volume,
            checked: AtomicU64::new(0),
            wrong: AtomicU64::new(0),
            first: Mutex::new(None),
        }
    }

    /// Puts a generation of the block at `offset` into `data`.
    pub(crate) fn fill(&self, data: &mut [u8], offset: u64, generation: u64) {
        pattern::fill(data, self.address(offset), generation);
    }

    /// Checks a block read at `offset`. Skips blocks without an acknowledged write.
    pub(crate) fn check(&self, data: &[u8], offset: u64, entry: LedgerEntry) {
        let Some(generations) = entry.readable() else { return };
        self.checked.fetch_add(1, Ordering::Relaxed);
        if let Err(mismatch) = pattern::check(data, self.address(offset), &generations) {
            self.wrong.fetch_add(1, Ordering::Relaxed);
            self.first.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(mismatch);
        }
    }

    fn address(&self, offset: u64) -> SectorAddress {
        SectorAddress { run: self.run, volume: self.volume, offset }
    }

    /// Returns the number of checked blocks, the number of wrong ones, and the first mismatch.
    pub(crate) fn found(&self) -> (u64, u64, Option<Mismatch>) {
        let first = *self.first.lock().unwrap_or_else(PoisonError::into_inner);
        (self.checked.load(Ordering::Relaxed), self.wrong.load(Ordering::Relaxed), first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_block_is_counted_and_the_first_is_kept() {
        let v = Verifier::new(7, 0, 4);
        let entry = |block| v.ledger.try_lock(block).expect("free");
        let mut data = vec![0; 1024];
        v.fill(&mut data, 0, 1);
        v.check(&data, 0, entry(0));
        assert_eq!(v.found(), (0, 0, None), "nothing is known of it");
        let written = entry(1).written(1);
        v.check(&data, 0, written);
        assert_eq!(v.found(), (1, 0, None));
        data[700] ^= 1;
        v.check(&data, 0, written);
        v.check(&data, 0, written.written(2));
        let (checked, wrong, first) = v.found();
        assert_eq!((checked, wrong, first), (3, 2, Some(Mismatch::Damaged { at: 700 })));
    }
}
