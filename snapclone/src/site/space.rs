//! Estimates whether a site restore fits into the target cluster's pools. All amounts are bytes of
//! guests' data, before replication.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::export::first_block;
use crate::index::Index;
use crate::layout::BlockRef;
use crate::repository::Repository;
use futures_util::future::try_join_all;
use ogee_common::limits::PAGE_BYTES;
use ogee_proto::mds as m;

/// The part of a disk's free space that is left for checksums and other metadata.
const METADATA_PERCENT: u64 = 2;
/// Blocks that [`Estimate::Sampled`] compares for one step.
const SAMPLES_MAX: usize = 64;

/// How much more data a pool has room for.
pub(super) fn room_bytes(pool: &m::Pool, chunkservers: &[m::Chunkserver]) -> u64 {
    pool.bulk_room_bytes(chunkservers) / 100 * (100 - METADATA_PERCENT)
}

/// How to estimate the data that changed between two backups of a volume. An index records changed
/// blocks, but not changed pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Estimate {
    /// Every changed block counts in full. This reads no data.
    UpperBound,
    /// Some changed blocks are compared by page.
    Sampled,
}

struct ChangedBlock {
    number: u64,
    before: BlockRef,
    after: BlockRef,
}

/// How much `new` holds on top of `old`, an earlier backup of its volume.
pub(super) async fn changed_bytes(
    repo: &Repository,
    old: &Index,
    new: &Index,
    estimate: Estimate,
) -> Result<u64> {
    let counted = async {
        let blocks = changed_blocks(repo, old, new).await?;
        let count = blocks.len() as u64;
        if estimate == Estimate::UpperBound || count == 0 {
            return Ok(count * u64::from(new.block_bytes));
        }
        let samples = blocks.iter().step_by(blocks.len().div_ceil(SAMPLES_MAX));
        let pages = try_join_all(samples.map(|block| changed_pages(repo, old, new, block))).await?;
        Ok((pages.iter().sum::<u64>() * count).div_ceil(pages.len() as u64) * u64::from(PAGE_BYTES))
    };
    let mut most = new.page_bytes;
    if old.parent == new.parent {
        most = most.min(old.own_bytes.saturating_add(new.own_bytes));
    }
    match counted.await {
        // Use the upper bound for a damaged backup. The restore will find the damage too, and
        // handle it.
        Err(RepoError { kind: RepoErrorKind::Corrupt, .. }) => Ok(most),
        bytes => Ok(most.min(bytes?)),
    }
}

async fn changed_blocks(repo: &Repository, old: &Index, new: &Index) -> Result<Vec<ChangedBlock>> {
    let zeros = || std::iter::repeat(BlockRef::ZEROS);
    let leaves = old.leaf_refs().flatten().chain(zeros()).zip(new.leaf_refs().flatten());
    let mut changed = vec![];
    for (i, (before, after)) in leaves.enumerate().filter(|(_, (a, b))| a.address != b.address) {
        let before = repo.leaf(old, i, before).await?.into_iter().chain(zeros());
        let blocks = before.zip(repo.leaf(new, i, after).await?);
        for (number, (before, after)) in (first_block(i)..).zip(blocks) {
            if before.address != after.address && !after.is_zeros() {
                changed.push(ChangedBlock { number, before, after });
            }
        }
    }
    Ok(changed)
}

async fn changed_pages(
    repo: &Repository,
    old: &Index,
    new: &Index,
    block: &ChangedBlock,
) -> Result<u64> {
    let after = repo.block(block.after, new.block_len(block.number) as usize).await?;
    let mut before = vec![];
    if !block.before.is_zeros() {
        before = repo.block(block.before, old.block_len(block.number) as usize).await?;
    }
    before.resize(after.len(), 0);
    let pages = before.chunks(PAGE_BYTES as usize).zip(after.chunks(PAGE_BYTES as usize));
    Ok(pages.filter(|(before, after)| before != after).count() as u64)
}
