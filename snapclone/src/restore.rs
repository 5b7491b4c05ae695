//! Writes a backup to a device that reads as zeros, such as a new volume.
//!
//! Invariants: every byte is verified before it is written; zeros are skipped; the device is
//! flushed at the end.

use crate::error::{RepoError, RepoErrorKind, TransferError};
use crate::export::{data_bytes, first_block, leaf_bytes};
use crate::index::{Index, Merkle};
use crate::layout::BlockRef;
use crate::limits::BACKUP_BLOCKS_PARALLEL;
use crate::repository::Repository;
use crate::run::is_zero;
use crate::throttle::Throttle;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use ogee_client::BlockDevice;
use ogee_common::limits::CHUNK_BYTES;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use tokio::sync::Semaphore;

/// Shorter runs of zeros are written with their neighbours, which is cheaper than another request.
const CELL_BYTES: usize = 64 << 10;

/// Bytes of blocks in flight. A chunk's copyset writes one batch at a time, so it takes several
/// chunks to keep a disk busy.
const WINDOW_BYTES: u32 = 4 * CHUNK_BYTES;

/// The result of [`restore`].
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreReport {
    /// Uncompressed bytes read from the repository.
    pub read_bytes: u64,
}

/// Follows how many of a backup's first blocks the device has acknowledged.
#[derive(Debug, Default)]
pub(crate) struct RestoredBlocks(Mutex<RestoredState>);

#[derive(Debug, Default)]
struct RestoredState {
    prefix: u64,
    /// Blocks that have overtaken an earlier one: less than a leaf.
    ahead: BTreeSet<u64>,
}

impl RestoredBlocks {
    pub(crate) fn first(prefix: u64) -> Self {
        Self(Mutex::new(RestoredState { prefix, ahead: BTreeSet::new() }))
    }

    /// The first block that may be missing.
    pub(crate) fn prefix(&self) -> u64 {
        self.0.lock().prefix
    }

    fn insert(&self, block: u64) {
        let RestoredState { prefix, ahead } = &mut *self.0.lock();
        ahead.insert(block);
        while ahead.remove(prefix) {
            *prefix += 1;
        }
    }

    fn insert_all_before(&self, block: u64) {
        let mut state = self.0.lock();
        state.prefix = state.prefix.max(block);
    }
}

/// Copies the backup to the start of `device`. Calls `progress` with the newly completed bytes. If
/// a block is missing or damaged, or a write fails, the device is left partly written.
pub async fn restore<D: BlockDevice>(
    repo: &Repository,
    index: &Index,
    device: &D,
    throttle: &Throttle,
    progress: impl Fn(u64) + Sync,
) -> Result<RestoreReport, TransferError> {
    resume_restore(repo, index, device, &RestoredBlocks::default(), throttle, progress).await
}

/// Like [`restore`], but skips the blocks in `restored`, and adds the others as they are written.
/// The progress and the report count the skipped ones too.
pub(crate) async fn resume_restore<D: BlockDevice>(
    repo: &Repository,
    index: &Index,
    device: &D,
    restored: &RestoredBlocks,
    throttle: &Throttle,
    progress: impl Fn(u64) + Sync,
) -> Result<RestoreReport, TransferError> {
    let resumed_at = restored.prefix();
    if device.info().size_bytes < index.size_bytes {
        let why = "the volume is smaller than the backup";
        return Err(RepoError::new(RepoErrorKind::Unusable, "restore", &index.id, why).into());
    }
    let mut report = RestoreReport::default();
    let window_blocks = (WINDOW_BYTES / index.block_bytes).max(1) as usize;
    // The rest of the window is for blocks that wait for the device.
    let reads = Semaphore::new(BACKUP_BLOCKS_PARALLEL);
    let mut merkle = Merkle::new(&repo.codec);
    let mut leaves = std::pin::pin!(repo.leaves(index));
    while let Some((leaf, blocks)) = leaves.try_next().await? {
        merkle.leaf(&blocks);
        restored.insert_all_before(first_block(leaf));
        if blocks.iter().all(BlockRef::is_zeros) {
            progress(leaf_bytes(index, leaf));
            continue;
        }
        let copy = |(i, block): (u64, BlockRef)| {
            let progress = &progress;
            let reads = &reads;
            async move {
                if i >= resumed_at && !block.is_zeros() {
                    let len = index.block_len(i);
                    let turn = reads.acquire().await;
                    throttle.pass(u64::from(len)).await;
                    let mut content = repo.block(block, len as usize).await?;
                    // The device's sectors may be larger than those of the backup.
                    content.resize(len.next_multiple_of(device.info().sector_bytes) as usize, 0);
                    drop(turn);
                    write_data(device, i * u64::from(index.block_bytes), content.into()).await?;
                }
                if i >= resumed_at {
                    restored.insert(i);
                }
                progress(u64::from(index.block_len(i)));
                Ok::<_, TransferError>(())
            }
        };
        report.read_bytes += data_bytes(index, leaf, &blocks);
        let numbered = stream::iter((first_block(leaf)..).zip(blocks).map(Ok));
        numbered.try_for_each_concurrent(window_blocks, copy).await?;
    }
    merkle.check(index)?;
    device.flush().await?;
    Ok(report)
}

/// Writes `content` at byte `at`, without its longer runs of zeros.
async fn write_data(
    device: &impl BlockDevice,
    at: u64,
    content: Bytes,
) -> Result<(), TransferError> {
    let mut from = 0;
    while from < content.len() {
        let cell = |at: usize| at..(at + CELL_BYTES).min(content.len());
        let mut to = from;
        while to < content.len() && !is_zero(&content[cell(to)]) {
            to = cell(to).end;
        }
        if to > from {
            device.write(at + from as u64, content.slice(from..to)).await?;
        }
        from = cell(to).end.max(to);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_never_passes_a_block_in_flight() {
        let restored = RestoredBlocks::first(2);
        restored.insert_all_before(0);
        for (block, prefix) in [(3, 2), (5, 2), (2, 4), (4, 6)] {
            restored.insert(block);
            assert_eq!(restored.prefix(), prefix);
        }
    }
}
