//! [`PageSet`]: a bitmap over the 256 pages of one metadata row. Pure.
//!
//! Invariant: page numbers are relative to the row, 0 to 255. Any other number is a bug and panics.

use ogee_common::limits::PAGES_PER_ROW;
use std::ops::Range;

const WORDS: usize = PAGES_PER_ROW as usize / 64;

/// A set of pages of one row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PageSet([u64; WORDS]);

impl PageSet {
    /// The empty set.
    pub const EMPTY: Self = Self([0; WORDS]);
    /// Every page of a row.
    pub const ALL: Self = Self([u64::MAX; WORDS]);
    /// Encoded size in bytes.
    pub const BYTES: usize = WORDS * 8;

    /// The pages of a range.
    #[must_use]
    pub fn range(pages: Range<u32>) -> Self {
        let mut set = Self::EMPTY;
        for p in pages {
            set.insert(p);
        }
        set
    }

    /// Whether it holds a page.
    #[must_use]
    pub fn contains(&self, page: u32) -> bool {
        self.0[page as usize / 64] >> (page % 64) & 1 == 1
    }

    /// Adds a page.
    pub fn insert(&mut self, page: u32) {
        self.0[page as usize / 64] |= 1 << (page % 64);
    }

    /// Removes a page.
    pub fn remove(&mut self, page: u32) {
        self.0[page as usize / 64] &= !(1 << (page % 64));
    }

    fn zip(self, other: Self, f: impl Fn(u64, u64) -> u64) -> Self {
        Self(std::array::from_fn(|i| f(self.0[i], other.0[i])))
    }

    /// Pages in either set.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        self.zip(other, |a, b| a | b)
    }

    /// Pages in both sets.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        self.zip(other, |a, b| a & b)
    }

    /// Pages in `self` but not in `other`.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.zip(other, |a, b| a & !b)
    }

    /// How many of the pages lie below `page`.
    #[must_use]
    pub fn rank(&self, page: u32) -> usize {
        let (below, rest) = self.0.split_at(page as usize / 64);
        let whole: u32 = below.iter().map(|word| word.count_ones()).sum();
        (whole + (rest[0] & !(u64::MAX << (page % 64))).count_ones()) as usize
    }

    /// The highest page that is not above `page`.
    #[must_use]
    pub fn last_up_to(&self, mut page: u32) -> Option<u32> {
        loop {
            let word = self.0[page as usize / 64] << (63 - page % 64);
            if word != 0 {
                return Some(page - word.leading_zeros());
            }
            page = (page / 64 * 64).checked_sub(1)?;
        }
    }

    /// The lowest page that is not below `page`, which may be 256.
    fn first_from(&self, mut page: u32) -> Option<u32> {
        loop {
            let word = self.0.get(page as usize / 64)? >> (page % 64);
            if word != 0 {
                return Some(page + word.trailing_zeros());
            }
            page = (page + 1).next_multiple_of(64);
        }
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0 == [0; WORDS]
    }

    /// Number of pages.
    pub fn len(&self) -> usize {
        self.0.iter().map(|w| w.count_ones() as usize).sum()
    }

    /// The pages in order.
    pub fn iter(self) -> impl Iterator<Item = u32> {
        std::iter::successors(self.first_from(0), move |page| self.first_from(page + 1))
    }

    /// The pages as maximal runs, in order.
    pub fn runs(self) -> impl Iterator<Item = Range<u32>> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let start = self.first_from(at)?;
            let end = Self::ALL.minus(self).first_from(start).unwrap_or(PAGES_PER_ROW);
            at = end;
            Some(start..end)
        })
    }

    /// Four little-endian words; bit 0 of the first is page 0.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::BYTES] {
        std::array::from_fn(|byte| self.0[byte / 8].to_le_bytes()[byte % 8])
    }

    /// Inverse of [`PageSet::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        Self(std::array::from_fn(|i| u64::from_le_bytes(words[i])))
    }
}

/// Pages of a chunk, row by row.
pub(crate) type ChunkSet = Vec<PageSet>;

pub(crate) fn page_count(set: &[PageSet]) -> usize {
    set.iter().map(PageSet::len).sum()
}

/// Combines the pages of two chunks, row by row.
pub(crate) fn each(
    a: &[PageSet],
    b: &[PageSet],
    with: fn(PageSet, PageSet) -> PageSet,
) -> ChunkSet {
    a.iter().zip(b).map(|(a, b)| with(*a, *b)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn agrees_with_a_set(a in prop::collection::btree_set(0u32..256, 0..40), b in prop::collection::btree_set(0u32..256, 0..40)) {
            let set = |s: &BTreeSet<u32>| { let mut out = PageSet::EMPTY; s.iter().for_each(|p| out.insert(*p)); out };
            let x = set(&a);
            let y = set(&b);
            prop_assert_eq!(x.union(y).iter().collect::<BTreeSet<_>>(), &a | &b);
            prop_assert_eq!(x.intersection(y).iter().collect::<BTreeSet<_>>(), &a & &b);
            prop_assert_eq!(x.minus(y).iter().collect::<BTreeSet<_>>(), &a - &b);
            for page in b {
                prop_assert_eq!(x.rank(page), a.range(..page).count());
                prop_assert_eq!(x.last_up_to(page), a.range(..=page).last().copied());
            }
            prop_assert_eq!(x.len(), a.len());
            prop_assert_eq!(x.is_empty(), a.is_empty());
            prop_assert_eq!(x.runs().flatten().collect::<BTreeSet<_>>(), a.clone());
            let runs: Vec<_> = x.runs().collect();
            prop_assert!(runs.windows(2).all(|w| w[0].end < w[1].start), "runs are maximal");
            prop_assert_eq!(PageSet::decode(&x.encode()), x);
        }
    }

    #[test]
    fn ranges() {
        assert_eq!(PageSet::range(0..256).len(), 256);
        assert_eq!(PageSet::range(63..65).runs().collect::<Vec<_>>(), vec![63..65]);
    }
}
