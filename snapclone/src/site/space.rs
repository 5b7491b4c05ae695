//! Whether a site fits. All amounts are bytes of guests' data, before replication.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::export::first_block;
use crate::index::Index;
use crate::layout::BlockRef;
use crate::repository::Repository;
use futures_util::future::try_join_all;
use ogee_common::limits::{BULK_RESERVE_FACTOR, PAGE_BYTES, space_reserve_bytes};
use ogee_proto::mds as m;
use std::collections::BTreeMap;

/// The part of a disk's free space that is left for checksums and other metadata.
const METADATA_PERCENT: u64 = 2;
/// Blocks that [`Estimate::Sampled`] compares for one step.
const SAMPLES_MAX: usize = 64;

/// How much more data a pool takes. A zone holds at most one replica of anything, so a large zone
/// does not make up for a small one.
pub(super) fn room_bytes(pool: &m::Pool, chunkservers: &[m::Chunkserver]) -> u64 {
    let mut zones = BTreeMap::<&str, u64>::new();
    for disk in chunkservers {
        if disk.pool == pool.name && disk.out.is_none() && disk.state() == m::ChunkserverState::Up {
            let reserve = BULK_RESERVE_FACTOR * space_reserve_bytes(disk.capacity_bytes);
            let free = disk.free_bytes().saturating_sub(reserve);
            *zones.entry(&disk.zone).or_default() += free / 100 * (100 - METADATA_PERCENT);
        }
    }
    let mut zones: Vec<u64> = zones.into_values().collect();
    zones.sort_unstable();
    // If the largest zones hold one replica each, the others must hold the rest.
    let bound = |replicas: u32| {
        let others = zones.iter().rev().skip((pool.replicas - replicas) as usize);
        others.sum::<u64>() / u64::from(replicas)
    };
    (1..=pool.replicas).map(bound).min().unwrap_or(0)
}

/// How to count the step from one backup of a volume to a later one. No index has its pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Estimate {
    /// Every changed block counts whole. This reads no data.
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
        // The restore will find that too, and act on it.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_zone_does_not_make_up_for_a_small_one() {
        let room = |free: &[u64]| {
            let disk = |(zone, free_bytes): (usize, &u64)| m::Chunkserver {
                zone: zone.to_string(),
                free_bytes: Some(*free_bytes),
                state: m::ChunkserverState::Up.into(),
                ..Default::default()
            };
            let disks: Vec<_> = free.iter().enumerate().map(disk).collect();
            room_bytes(&m::Pool { replicas: 3, ..Default::default() }, &disks)
        };
        assert_eq!(room(&[100, 100, 100]), 98);
        assert_eq!(room(&[9000, 100, 9000]), 98);
        assert_eq!(room(&[100, 9000, 100, 100]), 147);
        assert_eq!(room(&[100; 6]), 196);
        assert_eq!(room(&[100, 100]), 0);
    }
}
