//! Reads a backup as a restore would and reports any damage, or compares it with a device.
//!
//! Invariant: verification continues after a damaged block, so that it counts all damage. It stops
//! if the repository is unreachable, because that says nothing about the backup.

use crate::error::{RepoError, RepoErrorKind, Result, TransferError};
use crate::export::{BlockState, contents, first_block, leaf_bytes};
use crate::index::{Index, Merkle};
use crate::layout::BlockRef;
use crate::limits::BACKUP_BLOCKS_PARALLEL;
use crate::repository::Repository;
use crate::run::is_zero;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{BlockDevice, ExtentWalk};
use std::collections::HashSet;

/// Maximum errors to list. Further ones are only counted.
const NAMED_MAX: usize = 16;

/// The result of [`verify`].
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// Blocks and leaves read.
    pub blocks: u64,
    /// Content bytes read.
    pub bytes: u64,
    /// Blocks and leaves that are missing or damaged, or a root that does not match.
    pub damaged: u64,
    /// The first few errors.
    pub damage: Vec<RepoError>,
}

impl VerifyReport {
    fn note(&mut self, error: RepoError) -> Result<()> {
        if error.kind != RepoErrorKind::Corrupt {
            return Err(error);
        }
        self.damaged += 1;
        if self.damage.len() < NAMED_MAX {
            self.damage.push(error);
        }
        Ok(())
    }
}

/// Verifies every `sample`th block of a backup (1 means all). Fails if the repository is
/// unreachable. Damage is not an error: it is in the report, and the backup is marked as damaged.
/// A complete pass without damage takes that mark away.
pub async fn verify(
    repo: &Repository,
    index: &Index,
    sample: u64,
    progress: impl Fn(u64),
) -> Result<VerifyReport> {
    let mut report = VerifyReport::default();
    let mut merkle = Merkle::new(&repo.codec);
    let mut whole = true;
    let mut seen = HashSet::new();
    for (leaf, block_ref) in index.leaf_refs().enumerate() {
        let block_ref = block_ref.unwrap_or(BlockRef::ZEROS);
        if !block_ref.is_zeros() {
            repo.backend.evict(block_ref.key()).await?;
        }
        let blocks = match repo.leaf(index, leaf, block_ref).await {
            Ok(blocks) => blocks,
            Err(e) => {
                whole = false;
                report.note(e)?;
                continue;
            }
        };
        merkle.leaf(&blocks);
        report.blocks += u64::from(!block_ref.is_zeros());
        seen.clear();
        let chosen = (first_block(leaf)..)
            .zip(blocks.iter().copied())
            .filter(|(i, b)| i % sample == 0 && !b.is_zeros() && seen.insert(*b));
        let read = |(i, block): (u64, BlockRef)| async move {
            let len = index.block_len(i);
            (len, repo.check_block(block, usize::try_from(len).unwrap_or(usize::MAX)).await)
        };
        let mut reads = stream::iter(chosen).map(read).buffer_unordered(BACKUP_BLOCKS_PARALLEL);
        let mut skipped_bytes = leaf_bytes(index, leaf);
        while let Some((len, result)) = reads.next().await {
            // Report progress per block. On a slow link a whole leaf takes so long that the task
            // would seem stuck.
            progress(u64::from(len));
            skipped_bytes -= u64::from(len);
            report.blocks += 1;
            match result {
                Ok(()) => report.bytes += u64::from(len),
                Err(e) => report.note(e)?,
            }
        }
        progress(skipped_bytes);
    }
    if whole && let Err(error) = merkle.check(index) {
        report.note(error)?;
    }
    if report.damaged > 0 {
        repo.mark_damaged(&index.key()).await;
    } else if sample == 1 {
        repo.mark_whole(&index.key()).await?;
    }
    Ok(report)
}

/// The result of [`compare`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompareReport {
    /// Bytes that hold data in the backup and were read.
    pub data_bytes: u64,
    /// Byte offset of the first block that differs, if any.
    pub differs_at: Option<u64>,
}

/// Compares a device with every `sample`th block of a backup (1 means all), up to the backup's
/// size. Calls `progress` with the number of newly completed bytes. A difference is not an error:
/// it is in the report. A test restore uses this to check the restored volume.
///
/// Invariants: each compared block is checked against its content address, and the addresses
/// against the Merkle root, so no leaf is trusted blindly. Zeros in the backup must read as zeros.
/// The comparison stops at the first difference.
pub async fn compare<D: BlockDevice>(
    repo: &Repository,
    index: &Index,
    device: &D,
    sample: u64,
    progress: impl Fn(u64),
) -> Result<CompareReport, TransferError> {
    let mut report = CompareReport::default();
    let mut merkle = Merkle::new(&repo.codec);
    let mut walk = ExtentWalk::new(device, None);
    let mut leaves = std::pin::pin!(repo.leaves(index));
    while let Some((leaf, blocks)) = leaves.try_next().await? {
        merkle.leaf(&blocks);
        let held = match contents(&mut walk, index, leaf).await? {
            Some(held) => held,
            None if blocks.iter().all(BlockRef::is_zeros) => {
                progress(leaf_bytes(index, leaf));
                continue;
            }
            None => vec![BlockState::default(); blocks.len()],
        };
        let numbered = (first_block(leaf)..).zip(blocks.iter().copied()).zip(held);
        // Skip blocks that are empty on both sides.
        let chosen = numbered
            .filter(|((i, block), held)| i % sample == 0 && (held.has_data || !block.is_zeros()));
        let read = |((i, block), _)| async move {
            Ok::<_, TransferError>((i, block, is_equal(repo, index, device, (i, block)).await?))
        };
        let mut reads = stream::iter(chosen).map(read).buffered(BACKUP_BLOCKS_PARALLEL);
        while let Some((i, block, equal)) = reads.try_next().await? {
            if !equal {
                report.differs_at = Some(i * u64::from(index.block_bytes));
                return Ok(report);
            }
            report.data_bytes += if block.is_zeros() { 0 } else { u64::from(index.block_len(i)) };
        }
        progress(leaf_bytes(index, leaf));
    }
    merkle.check(index)?;
    Ok(report)
}

async fn is_equal<D: BlockDevice>(
    repo: &Repository,
    index: &Index,
    device: &D,
    (i, block): (u64, BlockRef),
) -> Result<bool, TransferError> {
    let data = device.read(i * u64::from(index.block_bytes), index.block_len(i)).await?;
    let codec = repo.codec.clone();
    let compared = ogee_common::sim::spawn_blocking(move || {
        let content = data.to_vec();
        if block.is_zeros() {
            is_zero(&content)
        } else {
            codec.address(&[&content]) == block.address
        }
    });
    Ok(compared.await.map_err(|e| RepoError::thread("compare", &block.key(), e))?)
}
