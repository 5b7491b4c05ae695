//! CRC32C (Castagnoli, RFC 3720 appendix B.4): the one checksum of wire, log and chunk pages.

use crate::limits::PAGE_BYTES;
use crc_fast::{CrcAlgorithm, Digest, checksum};
use std::sync::LazyLock;

/// CRC32C of 4,096 zero bytes.
pub const ZERO_PAGE_CRC: u32 = 0x98F9_4189;

/// CRC32C of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    low(checksum(CrcAlgorithm::Crc32Iscsi, bytes))
}

/// Continues a CRC32C: `crc32c_append(crc32c(a), b) == crc32c(a ++ b)`.
#[must_use]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    low(digest.finalize())
}

/// Like [`crc32c_append`] with a whole page, of which only the CRC32C is known.
///
/// A CRC is linear: `crc(a ++ page) == crc(a ++ zeros) ^ crc(zeros) ^ crc(page)`. The first two
/// terms are a linear function of `crc(a)`, so a table for each of its bytes gives them.
#[must_use]
pub fn crc32c_append_page(crc: u32, page_crc: u32) -> u32 {
    static TABLES: LazyLock<[Vec<u32>; 4]> = LazyLock::new(|| {
        let shifted = |crc| crc32c_append(crc, &[0; PAGE]) ^ ZERO_PAGE_CRC;
        [0, 8, 16, 24].map(|bits| (0..256).map(|byte| shifted(byte << bits)).collect())
    });
    let bytes = TABLES.iter().zip(crc.to_le_bytes());
    bytes.fold(page_crc, |sum, (table, byte)| sum ^ table[usize::from(byte)])
}

/// The library returns a 32-bit CRC in a `u64`.
#[expect(clippy::cast_possible_truncation, reason = "the upper half is zero")]
const fn low(crc: u64) -> u32 {
    crc as u32
}

/// One CRC32C per page that `bytes` touches when placed at byte `offset` of a chunk. Each covers
/// only the fragment inside its page.
pub fn fragment_crcs(offset: u32, bytes: &[u8]) -> impl Iterator<Item = u32> + '_ {
    crate::geometry::page_fragments(offset, bytes.len()).map(|f| crc32c(&bytes[f.range]))
}

/// Whether `crcs` are the [`fragment_crcs`] of `bytes`.
///
/// A buffer of many whole pages is checked in one pass against the combined checksums, because a
/// separate pass for each page defeats the CPU's prefetcher (ADR 0035). That detects accidental
/// damage as well as a single CRC32C over the buffer does. But wrong checksums can be crafted to
/// cancel each other out, so checksums that come from a client must be compared one by one instead.
pub fn is_undamaged(offset: u32, bytes: &[u8], crcs: impl ExactSizeIterator<Item = u32>) -> bool {
    const ONE_PASS_PAGES_MIN: usize = 8;
    let is_whole = offset.is_multiple_of(PAGE_BYTES) && bytes.len() == crcs.len() * PAGE;
    if is_whole && crcs.len() >= ONE_PASS_PAGES_MIN {
        crc32c(bytes) == crcs.fold(0, crc32c_append_page)
    } else {
        fragment_crcs(offset, bytes).eq(crcs)
    }
}

/// The page size as `usize`.
pub const PAGE: usize = PAGE_BYTES as usize;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_page_constant_is_right() {
        assert_eq!(crc32c(&[0; PAGE]), ZERO_PAGE_CRC);
    }

    proptest::proptest! {
        #[test]
        fn the_checksum_of_a_page_stands_for_its_bytes(
            before: u32,
            page in proptest::collection::vec(proptest::num::u8::ANY, PAGE),
        ) {
            assert_eq!(crc32c_append_page(before, crc32c(&page)), crc32c_append(before, &page));
        }
    }

    #[test]
    fn a_flipped_bit_swapped_pages_and_a_missing_checksum_are_damage() {
        for (offset, len) in [(0, 2 * PAGE), (4096, 9 * PAGE), (512, 9 * PAGE), (0, 9 * PAGE + 512)]
        {
            let data: Vec<u8> = (0..251).cycle().take(len).collect();
            let crcs: Vec<_> = fragment_crcs(offset, &data).collect();
            let passes =
                |data: &[u8], crcs: &[u32]| is_undamaged(offset, data, crcs.iter().copied());
            assert!(passes(&data, &crcs) && !passes(&data, &crcs[..crcs.len() - 1]));
            for at in (511..len).step_by(512) {
                let mut flipped = data.clone();
                flipped[at] ^= 1;
                assert!(!passes(&flipped, &crcs));
            }
            let mut swapped = data;
            swapped[..2 * PAGE].rotate_left(PAGE);
            assert!(!passes(&swapped, &crcs));
        }
    }

    /// Bit by bit, as RFC 3720 defines it.
    fn by_definition(bytes: &[u8]) -> u32 {
        let step = |crc: u32| if crc & 1 == 1 { (crc >> 1) ^ 0x82F6_3B78 } else { crc >> 1 };
        !bytes
            .iter()
            .fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), |crc, _| step(crc)))
    }

    #[test]
    fn every_length_whole_or_in_two_parts_is_as_defined() {
        assert_eq!(crc32c(b"123456789"), 0xE306_9283);
        let data: Vec<u8> =
            (0..9000u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for len in (0..1200).chain([4095, 4096, 4097, 8192, 9000]) {
            let bytes = &data[9000 - len..];
            let cut = len * 2 / 3;
            let crc = by_definition(bytes);
            assert_eq!(
                (crc32c(bytes), crc32c_append(crc32c(&bytes[..cut]), &bytes[cut..])),
                (crc, crc),
                "{len}"
            );
        }
    }

    #[test]
    fn fragments_follow_page_bounds() {
        let data: Vec<u8> = (0..10_000u32).map(|i| (i % 251) as u8).collect();
        let crcs: Vec<u32> = fragment_crcs(512, &data).collect();
        assert_eq!(
            crcs,
            vec![crc32c(&data[..3584]), crc32c(&data[3584..7680]), crc32c(&data[7680..])]
        );
    }
}
