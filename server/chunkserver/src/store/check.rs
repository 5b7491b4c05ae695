//! The offline check: compares the index of a stopped chunkserver with its allocation bitmap and
//! its data blocks. It examines the state of the last checkpoints, which must be consistent even
//! after a crash.

use super::block_files::BlockFiles;
use super::compression::{PageAddress, decompress};
use super::error::Result;
use super::extent::{BlockSet, byte_count};
use super::index;
use super::row::{PageState, Row};
use ogee_common::checksum::{PAGE, crc32c};
use ogee_disk::{DataDir, MetaStore};
use serde::Serialize;
use std::collections::BTreeMap;

/// What [`check`] found. A data block has 4 KiB.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct CheckReport {
    /// Blocks that the index refers to.
    pub used_blocks: u64,
    /// Blocks that are allocated although nothing refers to them.
    pub leaked_blocks: u64,
    /// Pages that are stored compressed. Those of one row share blocks.
    pub compressed_pages: u64,
    /// The number of extra references to blocks that must not be shared. Only compressed pages of
    /// the same row may share a block.
    pub doubly_used_blocks: u64,
    /// Blocks that count as free although the index refers to them.
    pub unallocated_blocks: u64,
    /// Records of the index that are damaged or missing.
    pub damaged_records: u64,
    /// Pages that are unreadable, undecodable or fail their checksum; 0 if the data was not read.
    pub bad_pages: u64,
    /// Pages that the index marks as waiting for a repair. They have no block.
    pub marked_pages: u64,
    /// Whether the allocation bitmap was skipped, because it is marked to be rebuilt at the next
    /// start anyway.
    pub bitmap_is_stale: bool,
}

impl CheckReport {
    /// Whether the index is readable and each allocated block has exactly one user.
    pub const fn is_consistent(&self) -> bool {
        self.leaked_blocks == 0 && self.unallocated_blocks == 0 && !self.index_is_damaged()
    }

    /// Whether the index itself is wrong, so that rebuilding the allocation bitmap would not fix
    /// the store.
    pub const fn index_is_damaged(&self) -> bool {
        self.doubly_used_blocks > 0 || self.damaged_records > 0
    }
}

/// Checks a store that is not in use. If `data` is given, it also reads and verifies every page.
/// Calls `progress` with the number of blocks checked and their total (0 if unknown). Does blocking
/// IO, and fails only if the metadata store or the folder cannot be read.
pub fn check(
    meta: &dyn MetaStore,
    data: Option<&DataDir>,
    mut progress: impl FnMut(u64, u64),
) -> Result<CheckReport> {
    let files = data.cloned().map(BlockFiles::open).transpose()?;
    let bitmap = index::read_bitmap(meta)?;
    let total = bitmap.as_ref().map_or(0, BlockSet::count);
    let mut report = CheckReport { bitmap_is_stale: bitmap.is_none(), ..CheckReport::default() };
    let mut used = BlockSet::default();
    report.damaged_records = index::visit_rows(meta, None, |_, _, row| {
        report.marked_pages += row.damaged().len() as u64;
        for block in row.extents().into_iter().flatten() {
            if used.contains(block) {
                report.doubly_used_blocks += 1;
            } else {
                report.used_blocks += 1;
                used.insert(block..block + 1);
            }
        }
        report.compressed_pages += row.compressed().len() as u64;
        if let Some(files) = &files {
            report.bad_pages += count_bad_pages(files, row);
        }
        progress(report.used_blocks, total);
    })?;
    if let Some(bitmap) = bitmap {
        report.leaked_blocks = bitmap.minus(&used).count();
        report.unallocated_blocks = used.minus(&bitmap).count();
    }
    Ok(report)
}

/// Fails if a block file with allocated blocks is missing or too short. Blocks.
pub(crate) fn require_files(meta: &dyn MetaStore, dir: &DataDir) -> Result<()> {
    let files = BlockFiles::open(dir.clone())?;
    let bitmap = index::read_bitmap(meta)?.unwrap_or_default();
    bitmap.slabs().try_for_each(|(slab, _)| files.require(slab))
}

/// Rebuilds the allocation bitmap of a store that nobody uses. That repairs leaked and unallocated
/// blocks, and touches no data. Blocks.
pub fn rebuild_bitmap(meta: &dyn MetaStore) -> Result<()> {
    index::rebuild_bitmap(meta).map(drop)
}

/// Reads the pages of a row, and counts those that fail.
fn count_bad_pages(files: &BlockFiles, row: &Row) -> u64 {
    let mut blocks: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    for extent in row.extents() {
        let mut bytes = vec![0; byte_count(&extent)];
        if files.locate(extent.start).is_ok_and(|(file, at)| file.read_at(&mut bytes, at).is_ok()) {
            blocks.extend(extent.zip(bytes.chunks(PAGE).map(Vec::from)));
        } else {
            // Retry block by block. One bad sector fails the read of a whole extent, and so does an
            // extent that continues in the next file.
            blocks.extend(extent.filter_map(|it| Some((it, files.read_direct(it)?.to_vec()))));
        }
    }
    let checksum = |address: PageAddress| {
        let stored: Option<Vec<_>> =
            address.blocks().map(|it| Some(&blocks.get(&it)?[..])).collect();
        let stored = stored?.concat();
        let Some(frame) = address.frame() else { return Some(crc32c(&stored)) };
        let mut page = [0; PAGE];
        decompress(&stored[frame.range_in_blocks()], &mut page).then(|| crc32c(&page))
    };
    let is_bad = |page: &u32| matches!(row.page(*page), PageState::Data { crc, address } if checksum(address) != Some(crc));
    row.mapped().iter().filter(is_bad).count() as u64
}
