//! The data pattern of `--verify`. Each sector identifies the write that produced it.
//!
//! A 512-byte sector has a header and filler. Both are a pure function of (run, volume, offset,
//! generation):
//!
//! | bytes | what |
//! | --- | --- |
//! | 0..8 | `OGBENCH1` |
//! | 8..16 | run: a random number of this run |
//! | 16..24 | volume: its number in the run |
//! | 24..32 | byte of the volume |
//! | 32..40 | generation: 1 for the first write to the block, and so on |
//! | 40..512 | pseudo-random bytes, seeded by the above |
//!
//! All numbers are little-endian. Invariant: [`check`] accepts exactly the output of [`fill`] for
//! one of the allowed generations.

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::ops::RangeInclusive;

/// Sector size: the smallest unit that a device may write or lose independently.
pub(crate) const SECTOR: usize = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"OGBENCH1");
const HEADER_WORDS: usize = 5;

/// Where data belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SectorAddress {
    /// Random id of the run.
    pub(crate) run: u64,
    /// Index of the volume in the run.
    pub(crate) volume: u64,
    /// Byte offset in the volume.
    pub(crate) offset: u64,
}

impl SectorAddress {
    fn header(self, generation: u64) -> [u64; HEADER_WORDS] {
        [MAGIC, self.run, self.volume, self.offset, generation]
    }
}

/// A verification failure. `at` is the byte offset in the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Mismatch {
    /// A sector of an earlier or later write.
    #[error("byte {at} is of generation {found}, but {oldest} was acknowledged")]
    Stale {
        at: u64,
        found: u64,
        /// The oldest allowed generation.
        oldest: u64,
    },
    #[error("byte {at} holds what was written to volume {volume} at byte {offset}")]
    Misdirected { at: u64, volume: u64, offset: u64 },
    #[error("byte {at} holds something that was not written in this run")]
    Foreign { at: u64 },
    /// The sector's header is correct, but a later byte is wrong.
    #[error("byte {at} is damaged")]
    Damaged { at: u64 },
}

fn filling(header: &[u64; HEADER_WORDS]) -> SmallRng {
    let seed = header[1]
        ^ header[2].rotate_left(48)
        ^ header[3].rotate_left(24)
        ^ header[4].rotate_left(8);
    SmallRng::seed_from_u64(seed)
}

/// Fills `data` with the pattern for `address`. Its length must be a multiple of 512.
pub(crate) fn fill(data: &mut [u8], address: SectorAddress, generation: u64) {
    let mut at = address;
    for sector in data.chunks_exact_mut(SECTOR) {
        let header = at.header(generation);
        let mut random = filling(&header);
        let (words, _) = sector.as_chunks_mut::<8>();
        for (i, word) in words.iter_mut().enumerate() {
            *word = header.get(i).copied().unwrap_or_else(|| random.next_u64()).to_le_bytes();
        }
        at.offset += SECTOR as u64;
    }
}

/// Checks that `data`, read at `address`, is from one of `generations`. Returns the first mismatch.
pub(crate) fn check(
    data: &[u8],
    address: SectorAddress,
    generations: &RangeInclusive<u64>,
) -> Result<(), Mismatch> {
    let mut at = address;
    for sector in data.chunks_exact(SECTOR) {
        check_sector(sector, at, generations)?;
        at.offset += SECTOR as u64;
    }
    Ok(())
}

fn check_sector(
    sector: &[u8],
    address: SectorAddress,
    generations: &RangeInclusive<u64>,
) -> Result<(), Mismatch> {
    let (words, _) = sector.as_chunks::<8>();
    let found: [u64; HEADER_WORDS] = std::array::from_fn(|i| u64::from_le_bytes(words[i]));
    let at = address.offset;
    let [magic, run, volume, offset, generation] = found;
    if (magic, run) != (MAGIC, address.run) {
        return Err(Mismatch::Foreign { at });
    }
    if (volume, offset) != (address.volume, address.offset) {
        return Err(Mismatch::Misdirected { at, volume, offset });
    }
    if !generations.contains(&generation) {
        return Err(Mismatch::Stale { at, found: generation, oldest: *generations.start() });
    }
    let mut random = filling(&found);
    for (i, word) in words.iter().enumerate().skip(HEADER_WORDS) {
        let wrong = u64::from_le_bytes(*word) ^ random.next_u64();
        if wrong != 0 {
            let byte = (i * 8) as u64 + u64::from(wrong.trailing_zeros() / 8);
            return Err(Mismatch::Damaged { at: at + byte });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: SectorAddress = SectorAddress { run: 77, volume: 3, offset: 1 << 30 };

    fn block(address: SectorAddress, generation: u64) -> Vec<u8> {
        let mut data = vec![0xee; 4096];
        fill(&mut data, address, generation);
        data
    }

    #[test]
    fn a_pattern_is_accepted_only_at_its_own_address() {
        assert_eq!(check(&block(ADDRESS, 5), ADDRESS, &(5..=5)), Ok(()));
        assert_eq!(check(&block(ADDRESS, 5), ADDRESS, &(4..=6)), Ok(()));
        let elsewhere = SectorAddress { offset: ADDRESS.offset + 4096, ..ADDRESS };
        let found =
            Mismatch::Misdirected { at: ADDRESS.offset, volume: 3, offset: elsewhere.offset };
        assert_eq!(check(&block(elsewhere, 5), ADDRESS, &(5..=5)), Err(found));
        let other = SectorAddress { volume: 4, ..ADDRESS };
        let found = Mismatch::Misdirected { at: ADDRESS.offset, volume: 4, offset: ADDRESS.offset };
        assert_eq!(check(&block(other, 5), ADDRESS, &(5..=5)), Err(found));
        let foreign = Err(Mismatch::Foreign { at: ADDRESS.offset });
        assert_eq!(
            check(&block(SectorAddress { run: 78, ..ADDRESS }, 5), ADDRESS, &(5..=5)),
            foreign
        );
        assert_eq!(check(&[0; 4096], ADDRESS, &(5..=5)), foreign);
    }

    #[test]
    fn every_flipped_byte_is_found() {
        let good = block(ADDRESS, 5);
        for i in 0..good.len() {
            let mut bad = good.clone();
            bad[i] ^= 0x10;
            let error = check(&bad, ADDRESS, &(5..=5)).expect_err("a flipped byte");
            if i % SECTOR >= HEADER_WORDS * 8 {
                assert_eq!(error, Mismatch::Damaged { at: ADDRESS.offset + i as u64 });
            }
        }
    }

    #[test]
    fn a_stale_block_and_a_stale_sector_are_found() {
        assert_eq!(
            check(&block(ADDRESS, 4), ADDRESS, &(5..=6)),
            Err(Mismatch::Stale { at: ADDRESS.offset, found: 4, oldest: 5 })
        );
        let mut torn = block(ADDRESS, 5);
        torn[3 * SECTOR..4 * SECTOR].copy_from_slice(&block(ADDRESS, 4)[3 * SECTOR..4 * SECTOR]);
        let at = ADDRESS.offset + 3 * SECTOR as u64;
        assert_eq!(
            check(&torn, ADDRESS, &(5..=5)),
            Err(Mismatch::Stale { at, found: 4, oldest: 5 })
        );
    }

    #[test]
    fn generations_differ_in_every_part() {
        let a = block(ADDRESS, 1);
        let b = block(ADDRESS, 2);
        let same = a
            .iter()
            .zip(&b)
            .skip(HEADER_WORDS * 8)
            .take(SECTOR - HEADER_WORDS * 8)
            .filter(|(a, b)| a == b)
            .count();
        assert!(same < 20, "{same} of 472 bytes are equal by chance");
    }
}
