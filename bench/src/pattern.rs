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
//! | 40..512 | SplitMix64 of the above |
//!
//! All numbers are little-endian. Invariant: [`check`] accepts exactly the output of [`fill`] for
//! one of the allowed generations.

use super::plan::SplitMix64;
use std::ops::RangeInclusive;

/// Sector size: the smallest unit that a device may write or lose independently.
pub(crate) const SECTOR: usize = 512;
const MAGIC: u64 = u64::from_le_bytes(*b"OGBENCH1");
const HEAD_WORDS: usize = 5;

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
    fn head(self, generation: u64) -> [u64; HEAD_WORDS] {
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
    Misplaced { at: u64, volume: u64, offset: u64 },
    #[error("byte {at} holds something that was not written in this run")]
    Foreign { at: u64 },
    /// The sector's header is correct, but a later byte is wrong.
    #[error("byte {at} is damaged")]
    Damaged { at: u64 },
}

fn filling(head: &[u64; HEAD_WORDS]) -> SplitMix64 {
    let seed = head[1] ^ head[2].rotate_left(48) ^ head[3].rotate_left(24) ^ head[4].rotate_left(8);
    SplitMix64(seed)
}

/// Fills `data` with the pattern for `place`. Its length must be a multiple of 512.
pub(crate) fn fill(data: &mut [u8], place: SectorAddress, generation: u64) {
    let mut at = place;
    for sector in data.chunks_exact_mut(SECTOR) {
        let head = at.head(generation);
        let mut random = filling(&head);
        let (words, _) = sector.as_chunks_mut::<8>();
        for (i, word) in words.iter_mut().enumerate() {
            *word = head.get(i).copied().unwrap_or_else(|| random.next_u64()).to_le_bytes();
        }
        at.offset += SECTOR as u64;
    }
}

/// Checks that `data`, read at `place`, is from one of `generations`. Returns the first mismatch.
pub(crate) fn check(
    data: &[u8],
    place: SectorAddress,
    generations: &RangeInclusive<u64>,
) -> Result<(), Mismatch> {
    let mut at = place;
    for sector in data.chunks_exact(SECTOR) {
        check_sector(sector, at, generations)?;
        at.offset += SECTOR as u64;
    }
    Ok(())
}

fn check_sector(
    sector: &[u8],
    place: SectorAddress,
    generations: &RangeInclusive<u64>,
) -> Result<(), Mismatch> {
    let (words, _) = sector.as_chunks::<8>();
    let found: [u64; HEAD_WORDS] = std::array::from_fn(|i| u64::from_le_bytes(words[i]));
    let at = place.offset;
    let [magic, run, volume, offset, generation] = found;
    if (magic, run) != (MAGIC, place.run) {
        return Err(Mismatch::Foreign { at });
    }
    if (volume, offset) != (place.volume, place.offset) {
        return Err(Mismatch::Misplaced { at, volume, offset });
    }
    if !generations.contains(&generation) {
        return Err(Mismatch::Stale { at, found: generation, oldest: *generations.start() });
    }
    let mut random = filling(&found);
    for (i, word) in words.iter().enumerate().skip(HEAD_WORDS) {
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

    const PLACE: SectorAddress = SectorAddress { run: 77, volume: 3, offset: 1 << 30 };

    fn block(place: SectorAddress, generation: u64) -> Vec<u8> {
        let mut data = vec![0xee; 4096];
        fill(&mut data, place, generation);
        data
    }

    #[test]
    fn what_was_filled_is_accepted_at_its_place_only() {
        assert_eq!(check(&block(PLACE, 5), PLACE, &(5..=5)), Ok(()));
        assert_eq!(check(&block(PLACE, 5), PLACE, &(4..=6)), Ok(()));
        let elsewhere = SectorAddress { offset: PLACE.offset + 4096, ..PLACE };
        let found = Mismatch::Misplaced { at: PLACE.offset, volume: 3, offset: elsewhere.offset };
        assert_eq!(check(&block(elsewhere, 5), PLACE, &(5..=5)), Err(found));
        let other = SectorAddress { volume: 4, ..PLACE };
        let found = Mismatch::Misplaced { at: PLACE.offset, volume: 4, offset: PLACE.offset };
        assert_eq!(check(&block(other, 5), PLACE, &(5..=5)), Err(found));
        let foreign = Err(Mismatch::Foreign { at: PLACE.offset });
        assert_eq!(check(&block(SectorAddress { run: 78, ..PLACE }, 5), PLACE, &(5..=5)), foreign);
        assert_eq!(check(&[0; 4096], PLACE, &(5..=5)), foreign);
    }

    #[test]
    fn every_flipped_byte_is_found() {
        let good = block(PLACE, 5);
        for i in 0..good.len() {
            let mut bad = good.clone();
            bad[i] ^= 0x10;
            let error = check(&bad, PLACE, &(5..=5)).expect_err("a flipped byte");
            if i % SECTOR >= HEAD_WORDS * 8 {
                assert_eq!(error, Mismatch::Damaged { at: PLACE.offset + i as u64 });
            }
        }
    }

    #[test]
    fn a_stale_block_and_a_stale_sector_are_found() {
        assert_eq!(
            check(&block(PLACE, 4), PLACE, &(5..=6)),
            Err(Mismatch::Stale { at: PLACE.offset, found: 4, oldest: 5 })
        );
        let mut torn = block(PLACE, 5);
        torn[3 * SECTOR..4 * SECTOR].copy_from_slice(&block(PLACE, 4)[3 * SECTOR..4 * SECTOR]);
        let at = PLACE.offset + 3 * SECTOR as u64;
        assert_eq!(check(&torn, PLACE, &(5..=5)), Err(Mismatch::Stale { at, found: 4, oldest: 5 }));
    }

    #[test]
    fn generations_differ_in_every_part() {
        let a = block(PLACE, 1);
        let b = block(PLACE, 2);
        let same = a
            .iter()
            .zip(&b)
            .skip(HEAD_WORDS * 8)
            .take(SECTOR - HEAD_WORDS * 8)
            .filter(|(a, b)| a == b)
            .count();
        assert!(same < 20, "{same} of 472 bytes are equal by chance");
    }
}
