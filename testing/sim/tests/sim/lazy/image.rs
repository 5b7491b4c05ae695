//! The model of a volume's content: a number for each sector. 0 stands for zeros.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::ops::Range;

pub(super) const SECTOR: usize = 512;
/// Sectors of a page, and of a backup block.
pub(super) const PAGE: usize = 8;
pub(super) const BLOCK: usize = 512;
/// Sectors with data at each end of a block. A full block would not fit the simulation's log.
const FILLED: usize = 10 * PAGE;

#[derive(Debug, Clone, Default)]
pub(super) struct Image(pub(super) Vec<u32>);

impl Image {
    pub(super) fn size_bytes(&self) -> u64 {
        (self.0.len() * SECTOR) as u64
    }

    pub(super) fn bytes(&self, sectors: Range<usize>) -> Bytes {
        let sector = |tag: &u32| tag.to_le_bytes().repeat(SECTOR / 4);
        self.0[sectors].iter().map(sector).collect::<Vec<_>>().concat().into()
    }

    /// An image reads as zeros behind its end.
    pub(super) fn differs(&self, other: &Self, mut sectors: Range<usize>) -> bool {
        sectors.any(|at| self.0.get(at).unwrap_or(&0) != other.0.get(at).unwrap_or(&0))
    }

    pub(super) fn block(&self, block: usize) -> Range<usize> {
        block * BLOCK..self.0.len().min((block + 1) * BLOCK)
    }

    /// A few sectors near a border of blocks, so that ranges often meet.
    pub(super) fn some_sectors(&self, rng: &mut StdRng) -> Range<usize> {
        let border = rng.random_range(0..=self.0.len() / BLOCK) * BLOCK;
        let start = (border + rng.random_range(0..6 * PAGE)).saturating_sub(3 * PAGE);
        let start = start.min(self.0.len() - 1);
        start..self.0.len().min(start + rng.random_range(1..3 * PAGE))
    }

    /// What a guest may have made of this image before a backup. It may end within a page.
    pub(super) fn changed(&self, rng: &mut StdRng) -> Self {
        let mut new = self.clone();
        new.0.resize(self.0.len().max(4 * BLOCK) + rng.random_range(0..2 * PAGE), 0);
        for block in 0..new.0.len().div_ceil(BLOCK) {
            let all = new.block(block);
            let some = new.some_sectors(rng);
            match rng.random_range(0..8) {
                1.. if self.0.is_empty() => {
                    let ends = all.filter(|at| !(FILLED..BLOCK - FILLED).contains(&(at % BLOCK)));
                    ends.for_each(|at| new.0[at] = rng.random());
                }
                0 => new.0[all].fill(0),
                1 => new.0[some].fill(0),
                2..=4 => new.0[some].fill_with(|| rng.random()),
                _ => {}
            }
        }
        new
    }
}
