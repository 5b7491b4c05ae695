//! Addresses of data blocks: [`Extent`] for a run and `BlockSet` for many. Pure.
//!
//! A data block holds one page. The blocks of a chunkserver are numbered from 0 through all its
//! block files. A *slab* is the unit in which they are taken from the file system and given back.

use ogee_common::limits::PAGE_BYTES;
use std::collections::BTreeMap;
use std::ops::Range;

/// Bytes of a data block.
pub const BLOCK_BYTES: u64 = PAGE_BYTES as u64;
/// Data blocks in a slab: 4 MiB.
pub const SLAB_BLOCKS: u64 = 1024;
/// Bytes of a slab.
pub const SLAB_BYTES: u64 = SLAB_BLOCKS * BLOCK_BYTES;

const WORDS: usize = 16;
const _: () = assert!(WORDS as u64 * 64 == SLAB_BLOCKS);

/// The numbers of consecutive data blocks.
pub type Extent = Range<u64>;

pub(crate) fn block_count(extent: &Extent) -> u64 {
    extent.end - extent.start
}

pub(crate) fn byte_count(extent: &Extent) -> usize {
    usize::try_from(block_count(extent) * BLOCK_BYTES).expect("an extent fits in memory")
}

/// Appends an extent to a list, or extends the last one if the two are adjacent.
pub(crate) fn push_extent(list: &mut Vec<Extent>, extent: Extent) {
    match list.last_mut() {
        Some(last) if last.end == extent.start => last.end = extent.end,
        _ => list.push(extent),
    }
}

/// One bit for each block of a slab.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SlabBits(pub(crate) [u64; WORDS]);

impl SlabBits {
    /// Sets the bit of a block of this slab.
    pub(crate) fn insert(&mut self, block: u64) {
        self.0[(block % SLAB_BLOCKS / 64) as usize] |= 1 << (block % 64);
    }

    pub(crate) fn contains(&self, block: u64) -> bool {
        self.0[(block % SLAB_BLOCKS / 64) as usize] >> (block % 64) & 1 == 1
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] | other.0[i]))
    }

    pub(crate) fn minus(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] & !other.0[i]))
    }

    /// The first bit at or after `from` that has this value.
    fn find(&self, mut from: u64, is_set: bool) -> Option<u64> {
        while from < SLAB_BLOCKS {
            let word = self.0[(from % SLAB_BLOCKS / 64) as usize];
            let rest = (if is_set { word } else { !word }) >> (from % 64);
            if rest != 0 {
                return Some(from + u64::from(rest.trailing_zeros()));
            }
            from = (from + 1).next_multiple_of(64);
        }
        None
    }

    /// The length of the longest run of clear bits. Runs in the interior of one 64-bit word are
    /// ignored, so a result below 63 may be too low.
    pub(crate) fn longest_gap(&self) -> u64 {
        let mut longest = 0;
        let mut gap = 0;
        for word in self.0 {
            gap += word.trailing_zeros();
            longest = longest.max(gap);
            if word != 0 {
                gap = word.leading_zeros();
            }
        }
        longest.max(gap).into()
    }

    /// The maximal runs of clear bits, as extents of slab number `slab`.
    pub(crate) fn gaps(&self, slab: u64) -> impl Iterator<Item = Extent> {
        let mut end = 0;
        std::iter::from_fn(move || {
            let start = self.find(end, false)?;
            end = self.find(start, true).unwrap_or(SLAB_BLOCKS);
            Some(slab * SLAB_BLOCKS + start..slab * SLAB_BLOCKS + end)
        })
    }
}

/// A set of data blocks. Its memory grows with the slabs that it touches, not with the blocks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct BlockSet(BTreeMap<u64, Box<SlabBits>>);

impl BlockSet {
    pub(crate) fn insert(&mut self, mut extent: Extent) {
        while !extent.is_empty() {
            let slab = extent.start / SLAB_BLOCKS;
            let end = extent.end.min((slab + 1) * SLAB_BLOCKS);
            let bits = self.0.entry(slab).or_default();
            while extent.start < end {
                let shift = extent.start % 64;
                let blocks = (end - extent.start).min(64 - shift);
                let word = &mut bits.0[(extent.start % SLAB_BLOCKS / 64) as usize];
                *word |= u64::MAX >> (64 - blocks) << shift;
                extent.start += blocks;
            }
        }
    }

    pub(crate) fn contains(&self, block: u64) -> bool {
        self.0.get(&(block / SLAB_BLOCKS)).is_some_and(|bits| bits.contains(block))
    }

    pub(crate) fn slab(&self, slab: u64) -> SlabBits {
        self.0.get(&slab).map(|bits| **bits).unwrap_or_default()
    }

    pub(crate) fn set_slab(&mut self, slab: u64, bits: SlabBits) {
        if bits == SlabBits::default() {
            self.0.remove(&slab);
        } else {
            **self.0.entry(slab).or_default() = bits;
        }
    }

    /// The slabs with at least one block, in order.
    pub(crate) fn slabs(&self) -> impl ExactSizeIterator<Item = (u64, &SlabBits)> {
        self.0.iter().map(|(slab, bits)| (*slab, &**bits))
    }

    pub(crate) fn count(&self) -> u64 {
        self.slabs().map(|(_, bits)| bits.count()).sum()
    }

    pub(crate) fn minus(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        self.slabs().for_each(|(slab, bits)| rest.set_slab(slab, bits.minus(&other.slab(slab))));
        rest
    }
}

impl Extend<Extent> for BlockSet {
    fn extend<T: IntoIterator<Item = Extent>>(&mut self, extents: T) {
        extents.into_iter().for_each(|extent| self.insert(extent));
    }
}

impl FromIterator<Extent> for BlockSet {
    fn from_iter<T: IntoIterator<Item = Extent>>(extents: T) -> Self {
        let mut set = Self::default();
        set.extend(extents);
        set
    }
}
