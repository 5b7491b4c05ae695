//! [`Allocator`]: which data blocks are in use, and which to hand out next. Pure.
//!
//! It fills one slab at a time, and then turns to the emptiest. Small and large requests fill
//! different slabs if they can, so that single pages do not break up the long runs.
//!
//! Invariants: a block is not handed out again before it is freed. Only blocks of slabs that were
//! added are handed out, and an extent never leaves its slab.

use super::extent::{BlockSet, Extent, SLAB_BLOCKS, SlabBits, block_count};
use std::collections::{BTreeMap, BTreeSet};

/// A request for at least this many blocks is large.
const LARGE_BLOCKS: u64 = 16;

#[derive(Debug, Default)]
pub(crate) struct Allocator {
    /// The used blocks of each slab.
    slabs: BTreeMap<u64, Box<SlabBits>>,
    /// The slabs that are not full, as (used blocks, number).
    by_use: BTreeSet<(u64, u64)>,
    /// Slab numbers below `end` that are not in `slabs`.
    holes: BTreeSet<u64>,
    end: u64,
    used_blocks: u64,
    empty_slabs: u64,
    /// The slabs that small and large requests fill.
    open: [Option<u64>; 2],
}

impl Allocator {
    pub(crate) const fn used_blocks(&self) -> u64 {
        self.used_blocks
    }

    pub(crate) fn free_blocks(&self) -> u64 {
        self.slabs.len() as u64 * SLAB_BLOCKS - self.used_blocks
    }

    pub(crate) const fn empty_slabs(&self) -> u64 {
        self.empty_slabs
    }

    /// Each slab's number and whether it is empty, in order.
    pub(crate) fn slabs(&self) -> impl Iterator<Item = (u64, bool)> {
        self.slabs.iter().map(|(slab, used)| (*slab, used.count() == 0))
    }

    /// The lowest slab number that is not added.
    pub(crate) fn next_slab(&self) -> u64 {
        self.holes.first().copied().unwrap_or(self.end)
    }

    /// Adds an empty slab, unless it is there already.
    pub(crate) fn add_slab(&mut self, slab: u64) {
        if self.slabs.contains_key(&slab) {
            return;
        }
        self.holes.extend(self.end..slab);
        self.holes.remove(&slab);
        self.end = self.end.max(slab + 1);
        self.slabs.insert(slab, Box::default());
        self.by_use.insert((0, slab));
        self.empty_slabs += 1;
    }

    /// Removes the last empty slab and returns its number.
    pub(crate) fn remove_empty_slab(&mut self) -> Option<u64> {
        let (_, slab) = *self.by_use.range(..(1, 0)).next_back()?;
        self.by_use.remove(&(0, slab));
        self.slabs.remove(&slab);
        self.holes.insert(slab);
        self.empty_slabs -= 1;
        Some(slab)
    }

    /// Marks given blocks as used and adds their slabs. If one of them is in use already, it
    /// changes nothing and returns `false`.
    pub(crate) fn claim(&mut self, blocks: &BlockSet) -> bool {
        let is_free = |(slab, bits): (u64, &SlabBits)| {
            self.slabs.get(&slab).is_none_or(|used| bits.minus(used) == *bits)
        };
        if !blocks.slabs().all(is_free) {
            return false;
        }
        for (slab, bits) in blocks.slabs() {
            self.add_slab(slab);
            self.change(slab, |used| *used = used.union(bits));
        }
        true
    }

    pub(crate) fn free(&mut self, blocks: &BlockSet) {
        blocks.slabs().for_each(|(slab, bits)| self.free_in(slab, bits));
    }

    pub(crate) fn free_in(&mut self, slab: u64, bits: &SlabBits) {
        self.change(slab, |used| *used = used.minus(bits));
    }

    /// Takes `blocks` blocks in few extents; `None` if there are not so many.
    pub(crate) fn allocate(&mut self, blocks: u64) -> Option<Vec<Extent>> {
        if blocks > self.free_blocks() {
            return None;
        }
        let class = usize::from(blocks >= LARGE_BLOCKS);
        let mut extents = vec![];
        let mut missing = blocks;
        while missing > 0 {
            let gap = self.gap(class, missing).or_else(|| self.gap(class, 1));
            let extent = self.take(&gap.expect("free blocks were counted"), missing);
            missing -= block_count(&extent);
            extents.push(extent);
        }
        Some(extents)
    }

    /// Takes `blocks` consecutive blocks; `None` if it finds no such run at once.
    pub(crate) fn allocate_run(&mut self, blocks: u64) -> Option<Extent> {
        let gap = self.gap(1, blocks)?;
        Some(self.take(&gap, blocks))
    }

    /// A gap of at least `blocks` in the open slab of a size class, or else in the emptiest slab.
    fn gap(&mut self, class: usize, blocks: u64) -> Option<Extent> {
        let gap_in =
            |slab: u64| self.slabs.get(&slab)?.gaps(slab).find(|gap| block_count(gap) >= blocks);
        let gap = self.open[class].and_then(gap_in).or_else(|| {
            let other = self.open[1 - class];
            let emptiest = self.by_use.iter().map(|(_, slab)| *slab).find(|s| Some(*s) != other);
            emptiest.and_then(gap_in).or_else(|| other.and_then(gap_in))
        })?;
        self.open[class] = Some(gap.start / SLAB_BLOCKS);
        Some(gap)
    }

    fn take(&mut self, gap: &Extent, blocks_max: u64) -> Extent {
        let extent = gap.start..gap.end.min(gap.start + blocks_max);
        self.change(gap.start / SLAB_BLOCKS, |used| extent.clone().for_each(|b| used.insert(b)));
        extent
    }

    fn change(&mut self, slab: u64, change: impl FnOnce(&mut SlabBits)) {
        let used = self.slabs.get_mut(&slab).expect("a slab with used blocks is never removed");
        let before = used.count();
        change(used);
        let now = used.count();
        self.by_use.remove(&(before, slab));
        if now < SLAB_BLOCKS {
            self.by_use.insert((now, slab));
        }
        self.used_blocks = self.used_blocks + now - before;
        self.empty_slabs = self.empty_slabs + u64::from(now == 0) - u64::from(before == 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn agrees_with_a_plain_set(steps in prop::collection::vec((0..8, 1u64..300), 0..60)) {
            let mut allocator = Allocator::default();
            let mut free = BTreeSet::new();
            let mut used: Vec<u64> = vec![];
            let blocks_of = |slab| slab * SLAB_BLOCKS..(slab + 1) * SLAB_BLOCKS;
            for (step, n) in steps {
                match step {
                    0 if free.len() < 1500 => {
                        free.extend(blocks_of(allocator.next_slab()));
                        allocator.add_slab(allocator.next_slab());
                    }
                    1 => for block in allocator.remove_empty_slab().map_or(0..0, blocks_of) {
                        prop_assert!(free.remove(&block));
                    },
                    2 => {
                        let some: Vec<_> = used.extract_if(.., |b| *b % (n % 4 + 1) == 0).collect();
                        let set = some.iter().map(|block| *block..block + 1).collect();
                        prop_assert_eq!(allocator.claim(&set), some.is_empty());
                        allocator.free(&set);
                        free.extend(some);
                    }
                    _ => {
                        let extents = allocator.allocate(n).unwrap_or_default();
                        let expected = if n <= free.len() as u64 { n } else { 0 };
                        prop_assert_eq!(extents.iter().map(block_count).sum::<u64>(), expected);
                        for block in extents.into_iter().flatten() {
                            prop_assert!(free.remove(&block));
                            used.push(block);
                        }
                    }
                }
                prop_assert_eq!(allocator.free_blocks(), free.len() as u64);
                let empty = allocator.slabs().filter(|(_, is_empty)| *is_empty).count();
                prop_assert_eq!(allocator.empty_slabs(), empty as u64);
            }
        }
    }

    #[test]
    fn small_requests_are_packed_and_do_not_break_up_large_ones() {
        let mut allocator = Allocator::default();
        (0..2).for_each(|slab| allocator.add_slab(slab));
        let taken = [1, 256, 1, 256].map(|n| allocator.allocate(n).expect("room")).concat();
        assert_eq!(taken, [0..1, 1024..1280, 1..2, 1280..1536]);
    }
}
