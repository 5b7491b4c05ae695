//! Compares two snapshots at different sites, by SHA-256 digests of their blocks.
//!
//! As in [`super::compare`], only the bytes that a reader gets count: a digest covers the pages of
//! a block that are not all zeros, with their offsets, and a block without such pages has no
//! digest. The other site's digests are not trusted to be well-formed.

use super::batch::{off_thread, require};
use super::compare::Differences;
use super::error::CopyError;
use super::scan::{BLOCK_BYTES, Block, PageSet, Probe, Scan};
use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use ogee_client::{BlockDevice, IoError, IoErrorKind, Volume};
use ogee_common::checksum::PAGE;
use ogee_common::clock;
use prost::Message;
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// One call covers at most this much of a volume, because it first lists all chunks in its range.
const RANGE_BYTES_MAX: u64 = 256 << 30;
/// One call to [`Digests::of`] starts no more reads after this time. A mirror's snapshots are
/// short-lived, so a longer call could find its snapshot deleted.
const TIME_MAX: Duration = Duration::from_secs(2);
/// A call starts no more reads once it has this many digests.
const BLOCKS_ENOUGH: usize = 4096;

/// The digests of a snapshot's blocks, from an offset that the caller knows up to `end`.
#[derive(Clone, PartialEq, Message)]
pub struct Digests {
    /// The size of the whole snapshot.
    #[prost(uint64, tag = "1")]
    size_bytes: u64,
    #[prost(uint64, tag = "2")]
    end: u64,
    /// The bytes that were read to compute the digests.
    #[prost(uint64, tag = "3")]
    read_bytes: u64,
    /// By the offset of the block. An empty digest means that the block is damaged or lost.
    #[prost(btree_map = "uint64, bytes", tag = "4")]
    blocks: BTreeMap<u64, Vec<u8>>,
}

/// The result of comparing a part of two snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ComparedRange {
    /// Where the next part begins. After the last part, this is the size of the local snapshot.
    pub end: u64,
    /// In whole blocks of 1 MiB. A block that either side cannot read counts as different, and so
    /// does the end of the larger snapshot.
    pub found: Differences,
    /// The bytes that the busier side has read.
    pub read_bytes: u64,
}

impl Digests {
    /// An upper bound on the number of protobuf fields in a valid message.
    pub const FIELDS_MAX: usize = 2 * BLOCKS_ENOUGH;

    /// Reads `volume` from the start of `range`, which must be a multiple of 1 MiB. It may stop
    /// early: soon after it has read `read_bytes_max`, or after a few seconds.
    pub fn of(
        volume: &Volume,
        range: Range<u64>,
        read_bytes_max: u64,
    ) -> BoxFuture<'_, Result<Self, CopyError>> {
        Box::pin(async move {
            require(range.start.is_multiple_of(BLOCK_BYTES), "an offset within a block")?;
            let began = clock::now();
            let size_bytes = volume.info().size_bytes;
            let end = range.end.min(size_bytes).min(range.start.saturating_add(RANGE_BYTES_MAX));
            let mut digests = Self { size_bytes, end, ..Self::default() };
            let extra = PageSet::default();
            let scan = Scan::new(vec![Probe::data(volume, 0)], &extra, range.start..end);
            let mut scan = scan.await.map_err(CopyError::Scan)?;
            while let Some(blocks) = scan.next().await.map_err(CopyError::Scan)? {
                let hashed = try_join_all(blocks.iter().map(|block| digest_of(volume, block)));
                for (block, digest) in blocks.iter().zip(hashed.await.map_err(CopyError::Read)?) {
                    digests.read_bytes += block.data_bytes();
                    digests.blocks.extend(digest.map(|digest| (block.offset, digest)));
                }
                if digests.read_bytes >= read_bytes_max
                    || digests.blocks.len() >= BLOCKS_ENOUGH
                    || began.elapsed() >= TIME_MAX
                {
                    digests.end = scan.offset();
                    break;
                }
            }
            Ok(digests)
        })
    }

    /// Compares these digests, which begin at `from`, with the same part of the local `volume`. The
    /// result may cover less than they do, but it always makes progress.
    pub fn compare<'a>(
        &'a self,
        volume: &'a Volume,
        from: u64,
        read_bytes_max: u64,
    ) -> BoxFuture<'a, Result<ComparedRange, CopyError>> {
        Box::pin(async move {
            let own = Self::of(volume, from..self.end, read_bytes_max).await?;
            own.compare_with(self, from)
        })
    }

    fn compare_with(&self, theirs: &Self, from: u64) -> Result<ComparedRange, CopyError> {
        let common_bytes = self.size_bytes.min(theirs.size_bytes);
        let end = self.end.min(theirs.end).min(common_bytes);
        let is_last = end == common_bytes;
        require(is_last || (end > from && end.is_multiple_of(BLOCK_BYTES)), "a wrong range")?;
        let mut offsets = Vec::from_iter(self.blocks.keys().chain(theirs.blocks.keys()).copied());
        offsets.sort_unstable();
        offsets.dedup();
        let mut found = Differences::default();
        for offset in offsets.into_iter().filter(|offset| (from..end).contains(offset)) {
            require(offset.is_multiple_of(BLOCK_BYTES), "an offset within a block")?;
            let own = self.blocks.get(&offset);
            if own != theirs.blocks.get(&offset) || own.is_some_and(Vec::is_empty) {
                found.add(offset..end.min(offset + BLOCK_BYTES));
            }
        }
        if is_last && self.size_bytes != theirs.size_bytes {
            found.add(common_bytes..self.size_bytes.max(theirs.size_bytes));
        }
        let read_bytes = self.read_bytes.max(theirs.read_bytes);
        Ok(ComparedRange { end: if is_last { self.size_bytes } else { end }, found, read_bytes })
    }
}

async fn digest_of(volume: &Volume, block: &Block) -> Result<Option<Vec<u8>>, IoError> {
    match block.read(volume).await {
        Ok(runs) => Ok(off_thread(move || hash(&runs)).await),
        Err(error) if matches!(error.kind, IoErrorKind::Corrupt | IoErrorKind::Lost) => {
            Ok(Some(vec![]))
        }
        Err(error) => Err(error),
    }
}

/// `None` if the runs hold only zeros.
fn hash(runs: &[(u64, Bytes)]) -> Option<Vec<u8>> {
    let mut context = None;
    for (start, data) in runs {
        for (offset, page) in (*start..).step_by(PAGE).zip(data.chunks(PAGE)) {
            if *page != [0; PAGE][..page.len()] {
                let context = context.get_or_insert_with(|| Context::new(&SHA256));
                context.update(&offset.to_le_bytes());
                context.update(page);
            }
        }
    }
    Some(context?.finish().as_ref().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = BLOCK_BYTES;

    fn pages(offset: u64, tags: &[u8]) -> (u64, Bytes) {
        (offset, tags.iter().flat_map(|tag| [*tag; PAGE]).collect())
    }

    #[test]
    fn a_digest_depends_on_content_and_position_but_not_on_how_zeros_are_stored() {
        let dense = hash(&[pages(0, &[1, 0, 2, 0])]);
        assert_eq!(dense, hash(&[pages(0, &[1]), pages(8192, &[2])]));
        assert_ne!(dense, hash(&[pages(0, &[1, 2])]));
        assert_ne!(dense, hash(&[pages(0, &[1, 0, 3])]));
        assert_eq!(hash(&[pages(0, &[0, 0])]), None);
    }

    /// Each block is its number and its digest.
    fn digests(size_bytes: u64, end: u64, blocks: &[(u64, &str)]) -> Digests {
        let blocks = blocks.iter().map(|(n, digest)| (n * MIB, digest.as_bytes().to_vec()));
        Digests { size_bytes, end, read_bytes: 0, blocks: blocks.collect() }
    }

    fn compared(own: &Digests, theirs: &Digests) -> (u64, u64, u64) {
        let ComparedRange { end, found, .. } = own.compare_with(theirs, MIB).unwrap();
        (end, found.bytes, found.first_offset)
    }

    #[test]
    fn other_missing_and_unreadable_blocks_differ_but_only_where_both_sides_have_read() {
        let size = 9 * MIB;
        let own = digests(size, 7 * MIB, &[(1, "a"), (2, "b"), (3, "c"), (5, "")]);
        let theirs = digests(size, size, &[(1, "a"), (2, "x"), (4, "d"), (5, ""), (7, "e")]);
        assert_eq!(compared(&own, &theirs), (7 * MIB, 4 * MIB, 2 * MIB));
        let equal = digests(size, size, &[(1, "a")]);
        assert_eq!(compared(&equal, &equal), (size, 0, 0));
    }

    #[test]
    fn snapshots_of_different_sizes_differ_even_in_a_hole() {
        let end = 2 * MIB + 512;
        let [small, large] = [end, 4 * MIB].map(|size| digests(size, end, &[(1, "a")]));
        assert_eq!(compared(&small, &large), (end, 2 * MIB - 512, end));
        assert_eq!(compared(&large, &small), (4 * MIB, 2 * MIB - 512, end));
    }

    #[test]
    fn a_peer_cannot_stall_a_comparison_or_move_it_off_the_blocks() {
        let own = digests(9 * MIB, 9 * MIB, &[]);
        let unaligned = Digests { blocks: [(MIB + 1, vec![])].into(), ..own.clone() };
        let ends = [0, MIB, 2 * MIB + 512].map(|end| digests(9 * MIB, end, &[]));
        for theirs in ends.into_iter().chain([unaligned]) {
            assert!(own.compare_with(&theirs, MIB).is_err(), "{theirs:?}");
        }
    }
}
