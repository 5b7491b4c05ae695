//! Makes a device equal to a backup. It fetches only the blocks that differ, and writes only the
//! pages that differ, so the same code fills a new volume or a clone and resumes an interrupted
//! restore.
//!
//! Invariants: every byte is verified before it is written. An existing block is kept only if its
//! hash equals the block's address in the backup. Afterwards, the device reads as zeros beyond the
//! end of the backup.

use crate::error::{RepoError, RepoErrorKind, Result, TransferError};
use crate::export::{contents, first_block, leaf_bytes};
use crate::index::{Index, Merkle};
use crate::layout::BlockRef;
use crate::limits::{BACKUP_BLOCKS_PARALLEL, BACKUP_LEAF_BLOCKS};
use crate::repository::Repository;
use crate::run::is_zero;
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use ogee_client::{BlockDevice, ExtentKind, ExtentWalk, IoError};
use ogee_common::limits::{CHUNK_BYTES, PAGE_BYTES};
use ogee_replication::Throttle;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::Semaphore;

/// The most bytes of backup blocks that are restored concurrently. A chunk's copyset writes one
/// batch at a time, so it takes several chunks to keep a disk busy.
const WINDOW_BYTES: u32 = 4 * CHUNK_BYTES;
/// Writes in flight for the scattered pages of one block.
const WRITES_PER_BLOCK: usize = 8;
const PAGE: usize = PAGE_BYTES as usize;

/// What a restore has cost.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreReport {
    /// Uncompressed bytes of the blocks that were read from the repository.
    pub read_bytes: u64,
    /// Bytes of data that were written. Zeroed ranges do not count.
    pub written_bytes: u64,
}

/// Gives `device` the content of the backup. Calls `progress` with the newly completed bytes. If a
/// block is missing or damaged, or an IO fails, the device is left partly written.
///
/// It copies the bytes as they are stored. For a volume use [`super::Restore`], which checks its key.
pub async fn restore<D: BlockDevice>(
    repo: &Repository,
    index: &Index,
    device: &D,
    throttle: &Throttle,
    progress: impl Fn(u64) + Sync,
) -> Result<RestoreReport, TransferError> {
    let copier = Copier::new(repo, index, throttle);
    copier.copy_to(device, &progress).await?;
    Ok(copier.report())
}

/// Copies one backup.
pub(super) struct Copier<'a, D> {
    repo: &'a Repository,
    index: &'a Index,
    throttle: &'a Throttle,
    /// A backup of what the device held before the restore began. A block that is equal in both
    /// backups is already on the device, so it need not be read.
    pub(super) parent: Option<&'a Index>,
    /// The volume to be replaced. Blocks that it has intact are copied from it instead of fetched.
    pub(super) former: Option<D>,
    /// The few blocks that [`Self::has_page`] has fetched.
    sampled: Mutex<HashMap<u64, Bytes>>,
    /// Limits concurrent fetches. The other blocks in flight are waiting for the device.
    fetches: Semaphore,
    read_bytes: AtomicU64,
    written_bytes: AtomicU64,
}

/// A block of the backup.
#[derive(Clone, Copy)]
struct NumberedBlock {
    number: u64,
    stored: BlockRef,
}

impl<'a, D: BlockDevice> Copier<'a, D> {
    pub(super) fn new(repo: &'a Repository, index: &'a Index, throttle: &'a Throttle) -> Self {
        Self {
            repo,
            index,
            throttle,
            parent: None,
            former: None,
            sampled: Mutex::default(),
            fetches: Semaphore::new(BACKUP_BLOCKS_PARALLEL),
            read_bytes: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn report(&self) -> RestoreReport {
        RestoreReport {
            read_bytes: self.read_bytes.load(Relaxed),
            written_bytes: self.written_bytes.load(Relaxed),
        }
    }

    /// See [`restore`].
    pub(super) async fn copy_to(
        &self,
        device: &D,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), TransferError> {
        let index = self.index;
        if device.info().size_bytes < index.size_bytes {
            let why = "the volume is smaller than the backup";
            let id = index.id.to_string();
            return Err(RepoError::new(RepoErrorKind::Unusable, "restore", id, why).into());
        }
        let window_blocks = (WINDOW_BYTES / index.block_bytes).max(1) as usize;
        let mut merkle = Merkle::new(&self.repo.codec);
        let mut walk = ExtentWalk::new(device, None);
        let mut leaves = std::pin::pin!(self.repo.leaves(index));
        while let Some((leaf, blocks)) = leaves.try_next().await? {
            merkle.leaf(&blocks);
            let held = &contents(&mut walk, index, leaf).await?;
            if held.is_none() && blocks.iter().all(BlockRef::is_zeros) {
                progress(leaf_bytes(index, leaf));
                continue;
            }
            let inherited = &self.parent_leaf(leaf).await?;
            let copy = |(i, stored): (usize, BlockRef)| async move {
                let block = NumberedBlock { number: first_block(leaf) + i as u64, stored };
                if inherited.get(i).is_none_or(|known| known.address != stored.address) {
                    let has_data = held.as_ref().is_some_and(|held| held[i].has_data);
                    self.copy_block(device, block, has_data).await?;
                }
                progress(index.block_len(block.number).into());
                Ok::<_, TransferError>(())
            };
            let numbered = stream::iter(blocks.into_iter().enumerate().map(Ok));
            numbered.try_for_each_concurrent(window_blocks, copy).await?;
        }
        merkle.check(index)?;
        zero_the_rest(device, walk).await?;
        Ok(device.flush().await?)
    }

    /// Whether `device` has the backup's page at byte `offset`.
    pub(super) async fn has_page(&self, device: &D, offset: u64) -> Result<bool, TransferError> {
        let number = offset / u64::from(self.index.block_bytes);
        let position = usize::try_from(number).unwrap_or(usize::MAX);
        let leaf = self.leaf(self.index, position / BACKUP_LEAF_BLOCKS).await?;
        let Some(&stored) = leaf.get(position % BACKUP_LEAF_BLOCKS) else { return Ok(false) };
        let block = NumberedBlock { number, stored };
        let present = self.read(device, block).await?;
        if self.is_content_of(block, &present).await? {
            return Ok(true);
        }
        let wanted = self.fetch(block).await?;
        self.sampled.lock().insert(number, wanted.clone());
        let page = usize::try_from(offset - self.offset(block)).unwrap_or(usize::MAX) / PAGE;
        Ok(present.chunks(PAGE).nth(page) == wanted.chunks(PAGE).nth(page))
    }

    /// Reads the block references of a leaf. The result is empty beyond the end of the backup.
    async fn leaf(&self, index: &Index, leaf: usize) -> Result<Vec<BlockRef>> {
        let Some(stored) = index.leaf_refs().nth(leaf).flatten() else { return Ok(vec![]) };
        self.repo.leaf(index, leaf, stored).await
    }

    /// Reads a leaf of the parent's backup. It only saves work, so a damaged leaf counts as empty.
    async fn parent_leaf(&self, leaf: usize) -> Result<Vec<BlockRef>> {
        let Some(parent) = self.parent else { return Ok(vec![]) };
        match self.leaf(parent, leaf).await {
            Err(e) if e.kind == RepoErrorKind::Corrupt => Ok(vec![]),
            blocks => blocks,
        }
    }

    async fn copy_block(
        &self,
        device: &D,
        block: NumberedBlock,
        has_data: bool,
    ) -> Result<(), TransferError> {
        let present = if has_data { Some(self.read(device, block).await?) } else { None };
        let is_equal = match &present {
            Some(present) => self.is_content_of(block, present).await?,
            None => block.stored.is_zeros(),
        };
        if is_equal {
            return Ok(());
        }
        let mut wanted = Vec::from(self.content(block).await?);
        // The device's sectors may be larger than those of the backup.
        wanted.resize(wanted.len().next_multiple_of(device.info().sector_bytes as usize), 0);
        let wanted = Bytes::from(wanted);
        let write = |PageRun { bytes, is_zeros }| {
            let at = self.offset(block) + bytes.start as u64;
            if is_zeros {
                return device.write_zeroes(at, bytes.len() as u64);
            }
            self.written_bytes.fetch_add(bytes.len() as u64, Relaxed);
            device.write(at, wanted.slice(bytes))
        };
        let runs = differing_pages(present.as_deref(), &wanted);
        let runs = stream::iter(runs.into_iter().map(Ok));
        Ok(runs.try_for_each_concurrent(WRITES_PER_BLOCK, write).await?)
    }

    /// A block's content, from the former volume if that has it, and otherwise from the repository.
    async fn content(&self, block: NumberedBlock) -> Result<Bytes> {
        if let Some(former) = &self.former
            && let Ok(content) = self.read(former, block).await
            && self.is_content_of(block, &content).await?
        {
            return Ok(content);
        }
        self.fetch(block).await
    }

    async fn fetch(&self, block: NumberedBlock) -> Result<Bytes> {
        let len = self.index.block_len(block.number);
        if block.stored.is_zeros() {
            return Ok(vec![0; len as usize].into());
        }
        if let Some(content) = self.sampled.lock().remove(&block.number) {
            return Ok(content);
        }
        let _turn = self.fetches.acquire().await;
        self.throttle.pass(len.into()).await;
        let content = self.repo.block(block.stored, len as usize).await?;
        self.read_bytes.fetch_add(len.into(), Relaxed);
        Ok(content.into())
    }

    fn offset(&self, block: NumberedBlock) -> u64 {
        block.number * u64::from(self.index.block_bytes)
    }

    /// Reads the device's data at a block's position, in whole sectors. The result is shorter if
    /// the device ends within the block.
    async fn read(&self, device: &D, block: NumberedBlock) -> Result<Bytes, IoError> {
        let info = device.info();
        let left = info.size_bytes.saturating_sub(self.offset(block));
        let len = self.index.block_len(block.number).next_multiple_of(info.sector_bytes);
        let len = len.min(u32::try_from(left).unwrap_or(u32::MAX));
        Ok(device.read(self.offset(block), len).await?.to_vec().into())
    }

    async fn is_content_of(&self, block: NumberedBlock, sectors: &Bytes) -> Result<bool> {
        let len = self.index.block_len(block.number) as usize;
        if sectors.len() < len || !is_zero(&sectors[len..]) {
            return Ok(false);
        }
        if block.stored.is_zeros() {
            return Ok(is_zero(sectors));
        }
        let content = sectors.slice(..len);
        let codec = self.repo.codec.clone();
        let address = ogee_common::sim::spawn_blocking(move || codec.address(&[&content])).await;
        let address = address.map_err(|e| RepoError::thread("compare", &block.stored.key(), e))?;
        Ok(address == block.stored.address)
    }
}

/// Zeroes all data after the position of `walk`. Otherwise old data would reappear if the volume
/// shrinks now and grows again later.
async fn zero_the_rest<D: BlockDevice>(device: &D, mut walk: ExtentWalk<D>) -> Result<(), IoError> {
    let sector_bytes = u64::from(device.info().sector_bytes);
    while let Some(extent) = walk.next(u64::MAX).await? {
        let end = walk.position();
        let start = (end - extent.len).next_multiple_of(sector_bytes);
        if extent.kind == ExtentKind::Data {
            for at in (start..end).step_by(CHUNK_BYTES as usize) {
                device.write_zeroes(at, (end - at).min(CHUNK_BYTES.into())).await?;
            }
        }
    }
    Ok(())
}

/// Consecutive pages of a block that one request changes.
struct PageRun {
    bytes: Range<usize>,
    is_zeros: bool,
}

/// The pages in which `wanted` differs from `present`. `None` stands for zeros.
fn differing_pages(present: Option<&[u8]>, wanted: &[u8]) -> Vec<PageRun> {
    let mut runs: Vec<PageRun> = vec![];
    for (start, page) in (0..).step_by(PAGE).zip(wanted.chunks(PAGE)) {
        let bytes = start..start + page.len();
        let is_zeros = is_zero(page);
        if present.map_or(is_zeros, |present| present[bytes.clone()] == *page) {
            continue;
        }
        match runs.last_mut() {
            Some(run) if run.bytes.end == start && run.is_zeros == is_zeros => {
                run.bytes.end = bytes.end;
            }
            _ => runs.push(PageRun { bytes, is_zeros }),
        }
    }
    runs
}
