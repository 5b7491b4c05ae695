//! Compares a device with a backup. The restore drill uses this to check a restored volume.
//!
//! Invariants: each compared block is checked against its content address, and the addresses
//! against the Merkle root, so no leaf is trusted blindly. Zeros in the backup must read as zeros.
//! The comparison stops at the first difference.

use crate::error::{RepoError, TransferError};
use crate::export::{BlockState, contents, first_block, leaf_bytes};
use crate::index::{Index, Merkle};
use crate::layout::BlockRef;
use crate::repository::Repository;
use crate::run::is_zero;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::{BlockDevice, ExtentWalk};
use ogee_common::limits::BACKUP_BLOCKS_PARALLEL;

/// The result of [`compare`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompareReport {
    /// Bytes that hold data in the backup and were read.
    pub data_bytes: u64,
    /// Byte offset of the first block that differs, if any.
    pub differs_at: Option<u64>,
}

/// Compares every `sample`th block (1 means all) up to the backup's size. Calls `progress` with the
/// number of newly completed bytes.
///
/// # Errors
/// The device cannot be read, or the backup's leaves are missing or damaged. A difference is not an
/// error: it is in the report.
pub async fn compare<D: BlockDevice>(
    repo: &Repository,
    index: &Index,
    device: &D,
    sample: u64,
    progress: impl Fn(u64),
) -> Result<CompareReport, TransferError> {
    let mut report = CompareReport::default();
    let (mut merkle, mut walk) = (Merkle::new(&repo.sealer), ExtentWalk::new(device, None));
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
    let sealer = repo.sealer.clone();
    let compared = tokio::task::spawn_blocking(move || {
        let content = data.to_vec();
        if block.is_zeros() {
            is_zero(&content)
        } else {
            sealer.address(&[&content]) == block.address
        }
    });
    Ok(compared.await.map_err(|e| RepoError::thread("compare", &block.key(), e))?)
}
