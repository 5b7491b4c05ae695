//! [`Allocator`] tracks which data blocks are in use and chooses the next ones to allocate. It does
//! no IO.
//!
//! It fills one slab at a time, and then turns to the emptiest. Small and large requests fill
//! different slabs if they can, so that single pages do not break up the long runs.
//!
//! The cleaner marks the slabs that it empties as *victims*. Their free blocks are handed out last.
//!
//! Invariants: a block is not handed out again before it is freed. Only blocks of slabs that were
//! added are handed out, and an extent never leaves its slab. No request visits all slabs.

use super::extent::{BlockSet, Extent, SLAB_BLOCKS, SlabBits, block_count};
use std::collections::{BTreeMap, BTreeSet};

/// A request for at least this many blocks counts as large. Large and small requests are served
/// from different slabs.
const LARGE_BLOCKS: u64 = 16;
/// A gap (a run of free blocks) of at least this length is always found. The allocator may overlook
/// shorter gaps.
pub(crate) const LONG_RUN_BLOCKS: u64 = 64;

#[derive(Debug, Default)]
pub(crate) struct Allocator {
    /// The used blocks of each slab.
    slabs: BTreeMap<u64, Box<SlabBits>>,
    /// The slabs that are neither full nor victims, as (used blocks, number).
    by_use: BTreeSet<(u64, u64)>,
    /// The slabs of `by_use` that have a large gap, as ([`SlabBits::longest_gap`], number).
    by_gap: BTreeSet<(u64, u64)>,
    /// The slabs that the cleaner is emptying. A slab leaves this set as soon as it is empty.
    victims: BTreeSet<u64>,
    /// The number of used blocks in the slabs of `victims`.
    victim_blocks: u64,
    /// The source blocks of the cleaner's current move. Freeing a block removes it from this set,
    /// which tells the cleaner that its copy is out of date.
    pub(crate) watched: BlockSet,
    /// Slab numbers below `end` that are not in `slabs`.
    holes: BTreeSet<u64>,
    end: u64,
    used_blocks: u64,
    empty_slabs: u64,
    /// The slab that small requests are currently allocated from, and the one for large requests.
    open: [Option<u64>; 2],
    /// The slab whose gaps the cleaner is currently filling with moved pages.
    plugged: Option<u64>,
    freed_blocks: u64,
    emptied_slabs: u64,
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

    /// The number of free blocks, excluding those in slabs that the cleaner is emptying.
    pub(crate) fn available_blocks(&self) -> u64 {
        self.free_blocks() + self.victim_blocks - self.victim_slabs() * SLAB_BLOCKS
    }

    /// The available blocks that lie in partly used slabs.
    pub(crate) fn gap_blocks(&self) -> u64 {
        self.available_blocks() - self.empty_slabs * SLAB_BLOCKS
    }

    /// The longest known run of available blocks; 0 if none is large.
    pub(crate) fn longest_gap(&self) -> u64 {
        self.by_gap.last().map_or(0, |(gap, _)| *gap)
    }

    /// How many blocks were ever freed.
    pub(crate) const fn freed_blocks(&self) -> u64 {
        self.freed_blocks
    }

    /// The total number of slabs that became empty while the cleaner was emptying them.
    pub(crate) const fn emptied_slabs(&self) -> u64 {
        self.emptied_slabs
    }

    pub(crate) fn victim_slabs(&self) -> u64 {
        self.victims.len() as u64
    }

    pub(crate) const fn victim_blocks(&self) -> u64 {
        self.victim_blocks
    }

    pub(crate) fn is_in_victim(&self, block: u64) -> bool {
        self.victims.contains(&(block / SLAB_BLOCKS))
    }

    /// Chooses the least used non-empty slab for the cleaner to empty, provided that it has at most
    /// `used_max` used blocks. Returns whether there was such a slab.
    pub(crate) fn add_victim(&mut self, used_max: u64) -> bool {
        let Some(&(_, slab)) = self.by_use.range((1, 0)..(used_max + 1, 0)).next() else {
            return false;
        };
        let used = *self.slabs[&slab];
        self.unlist(slab, &used);
        self.victims.insert(slab);
        self.list(slab, &used);
        true
    }

    /// Takes one slab off the list that the cleaner is emptying, so that it is allocated from
    /// again. Returns `false` if the list was empty.
    pub(crate) fn spare_victim(&mut self) -> bool {
        let Some(&slab) = self.victims.first() else { return false };
        let used = *self.slabs[&slab];
        self.unlist(slab, &used);
        self.victims.remove(&slab);
        self.list(slab, &used);
        true
    }

    /// Each slab's number and whether it is empty, in order.
    pub(crate) fn slabs(&self) -> impl Iterator<Item = (u64, bool)> {
        self.slabs.iter().map(|(slab, used)| (*slab, used.count() == 0))
    }

    /// The lowest slab number that is not in the pool, which is the next one to add.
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
        self.list(slab, &SlabBits::default());
    }

    /// Removes the last empty slab and returns its number.
    pub(crate) fn remove_empty_slab(&mut self) -> Option<u64> {
        let (_, slab) = *self.by_use.range(..(1, 0)).next_back()?;
        self.unlist(slab, &SlabBits::default());
        let used = self.slabs.remove(&slab);
        assert!(used.is_some_and(|used| used.count() == 0), "only an empty slab is given back");
        self.holes.insert(slab);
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
        self.freed_blocks += bits.count();
        self.watched.set_slab(slab, self.watched.slab(slab).minus(bits));
    }

    /// Allocates `blocks` blocks, in as few extents as it easily can. Returns `None` if too few
    /// blocks are free.
    pub(crate) fn allocate(&mut self, blocks: u64) -> Option<Vec<Extent>> {
        if blocks > self.free_blocks() {
            return None;
        }
        while blocks > self.available_blocks() {
            self.spare_victim();
        }
        let class = usize::from(blocks >= LARGE_BLOCKS);
        Some(self.take_from(blocks, |this, missing| {
            let may_fit = missing < LONG_RUN_BLOCKS || missing <= this.longest_gap();
            let whole = may_fit.then(|| this.open_gap(class, missing)).flatten();
            whole.or_else(|| this.best_fit(missing)).or_else(|| this.open_gap(class, 1))
        }))
    }

    /// Allocates `blocks` consecutive blocks. Returns `None` if no known gap is long enough.
    pub(crate) fn allocate_run(&mut self, blocks: u64) -> Option<Extent> {
        let gap = self.best_fit(blocks.max(LARGE_BLOCKS))?;
        (block_count(&gap) >= blocks).then(|| self.take(&gap, blocks))
    }

    /// Allocates blocks outside the victims for runs of these lengths, or returns `None` if there
    /// are too few. Large runs stay contiguous where possible, and small runs fill existing gaps.
    pub(crate) fn allocate_tightly(&mut self, runs: &[u64]) -> Option<Vec<Extent>> {
        if runs.iter().sum::<u64>() > self.available_blocks() {
            return None;
        }
        let gap = |this: &mut Self, missing| this.best_fit(missing).or_else(|| this.gap_to_plug());
        Some(runs.iter().flat_map(|run| self.take_from(*run, gap)).collect())
    }

    /// Whether [`Allocator::allocate_tightly`] would have to split a large run, or fail.
    pub(crate) fn is_too_tight_for(&self, runs: &[u64]) -> bool {
        let large = runs.iter().filter(|run| **run >= LARGE_BLOCKS);
        self.longest_gap() < large.sum() || self.available_blocks() < runs.iter().sum()
    }

    fn gap_in(&self, slab: u64, blocks: u64) -> Option<Extent> {
        let used = self.slabs.get(&slab).filter(|_| !self.victims.contains(&slab))?;
        used.gaps(slab).find(|gap| block_count(gap) >= blocks)
    }

    /// Finds a gap of at least `blocks` in the slab that this size class is currently allocated
    /// from, or else in the emptiest slab.
    fn open_gap(&mut self, class: usize, blocks: u64) -> Option<Extent> {
        let gap_in = |slab| self.gap_in(slab, blocks);
        let gap = self.open[class].and_then(gap_in).or_else(|| {
            let other = self.open[1 - class];
            let emptiest = self.by_use.iter().map(|(_, slab)| *slab).find(|s| Some(*s) != other);
            emptiest.and_then(gap_in).or_else(|| other.and_then(gap_in))
        })?;
        self.open[class] = Some(gap.start / SLAB_BLOCKS);
        Some(gap)
    }

    /// For a large request, the shortest known gap that holds it, or else the longest.
    fn best_fit(&self, blocks: u64) -> Option<Extent> {
        let blocks = Some(blocks.min(self.longest_gap())).filter(|fits| *fits >= LARGE_BLOCKS)?;
        let (_, slab) = self.by_gap.range((blocks, 0)..).next()?;
        self.gap_in(*slab, blocks)
    }

    /// Returns the next gap into which the cleaner should move pages. The cleaner fills one slab
    /// completely before it turns to the next, so that this slab will not need emptying itself.
    fn gap_to_plug(&mut self) -> Option<Extent> {
        let gap = self.plugged.and_then(|slab| self.gap_in(slab, 1)).or_else(|| {
            let (_, slab) = self.by_use.range((1, 0)..).next().or(self.by_use.first())?;
            self.gap_in(*slab, 1)
        })?;
        self.plugged = Some(gap.start / SLAB_BLOCKS);
        Some(gap)
    }

    /// Allocates `missing` blocks from the gaps that `next_gap` chooses. Each call of `next_gap`
    /// gets the number of blocks that are still needed.
    fn take_from(
        &mut self,
        mut missing: u64,
        next_gap: impl Fn(&mut Self, u64) -> Option<Extent>,
    ) -> Vec<Extent> {
        let mut extents = vec![];
        while missing > 0 {
            let gap = next_gap(self, missing).expect("free blocks were counted");
            let extent = self.take(&gap, missing);
            missing -= block_count(&extent);
            extents.push(extent);
        }
        extents
    }

    fn take(&mut self, gap: &Extent, blocks_max: u64) -> Extent {
        let extent = gap.start..gap.end.min(gap.start + blocks_max);
        let slab = extent.start / SLAB_BLOCKS;
        assert!(extent.end <= (slab + 1) * SLAB_BLOCKS, "an extent never leaves its slab");
        let used_before = self.used_blocks;
        self.change(slab, |used| extent.clone().for_each(|block| used.insert(block)));
        let taken = self.used_blocks - used_before;
        assert_eq!(taken, block_count(&extent), "a block is handed out only while it is free");
        extent
    }

    fn change(&mut self, slab: u64, change: impl FnOnce(&mut SlabBits)) {
        let used = self.slabs.get_mut(&slab).expect("a slab with used blocks is never removed");
        let before = **used;
        change(used);
        let now = **used;
        self.unlist(slab, &before);
        if now == SlabBits::default() && self.victims.remove(&slab) {
            self.emptied_slabs += 1;
        }
        self.list(slab, &now);
    }

    /// Adds a slab to the counts and lists.
    fn list(&mut self, slab: u64, used: &SlabBits) {
        let count = used.count();
        self.used_blocks += count;
        self.empty_slabs += u64::from(count == 0);
        if self.victims.contains(&slab) {
            self.victim_blocks += count;
        } else if count < SLAB_BLOCKS {
            self.by_use.insert((count, slab));
            if let gap @ LARGE_BLOCKS.. = used.longest_gap() {
                self.by_gap.insert((gap, slab));
            }
        }
    }

    /// Undoes [`Allocator::list`].
    fn unlist(&mut self, slab: u64, used: &SlabBits) {
        let count = used.count();
        self.used_blocks -= count;
        self.empty_slabs -= u64::from(count == 0);
        if self.victims.contains(&slab) {
            self.victim_blocks -= count;
        } else {
            self.by_use.remove(&(count, slab));
            self.by_gap.remove(&(used.longest_gap(), slab));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn agrees_with_a_plain_set(steps in prop::collection::vec((0..10, 1u64..300), 0..60)) {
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
                    3 => _ = allocator.add_victim(4 * n),
                    4 | 5 => {
                        let extents = match step {
                            4 => allocator.allocate_tightly(&[n % 7, n - n % 7]),
                            _ => allocator.allocate_run(n).map(|run| vec![run]),
                        };
                        let Some(extents) = extents else { continue };
                        prop_assert_eq!(extents.iter().map(block_count).sum::<u64>(), n);
                        for block in extents.into_iter().flatten() {
                            prop_assert!(free.remove(&block) && !allocator.is_in_victim(block));
                            used.push(block);
                        }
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
                let in_victims = allocator.victims.iter().map(|v| allocator.slabs[v].count());
                prop_assert_eq!(allocator.victim_blocks(), in_victims.sum::<u64>());
                let empty = allocator.slabs().filter(|(_, is_empty)| *is_empty).count();
                prop_assert_eq!(allocator.empty_slabs(), empty as u64);
            }
        }
    }

    #[test]
    fn a_large_request_finds_a_long_gap_in_a_fuller_slab() {
        let mut allocator = Allocator::default();
        let crumbs = (0..512).map(|n| 2 * n..2 * n + 1);
        allocator.claim(&crumbs.chain([1024..1100, 1356..2048]).collect());
        assert_eq!(allocator.allocate(257), Some(vec![1100..1356, 1..2]));
    }

    #[test]
    fn small_requests_are_packed_and_do_not_break_up_large_ones() {
        let mut allocator = Allocator::default();
        (0..2).for_each(|slab| allocator.add_slab(slab));
        let taken = [1, 256, 1, 256].map(|n| allocator.allocate(n).expect("room")).concat();
        assert_eq!(taken, [0..1, 1024..1280, 1..2, 1280..1536]);
    }
}
