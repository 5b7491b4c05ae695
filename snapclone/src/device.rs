//! A backup as a read-only disk. It needs the repository and no cluster.
//!
//! Invariants: a read returns only content that matches its address, and never zeros in place of a
//! missing block. Damage fails only the reads that touch it. Nothing is written to the repository.

use crate::error::{RepoError, RepoErrorKind, Result};
use crate::index::Index;
use crate::layout::BlockRef;
use crate::limits::{BACKUP_BLOCKS_PARALLEL, BACKUP_LEAF_BLOCKS};
use crate::repository::Repository;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use ogee_client::encryption::{DataKey, KeyError, Keyring};
use ogee_client::{
    BlockDevice, DeviceInfo, Extent, ExtentKind, IoError, IoErrorKind, IoFuture, ReadData,
    ReadPiece, SnapshotPosition,
};
use ogee_common::limits::IO_BYTES_MAX;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OnceCell, watch};

/// How many blocks are cached, and how many leaves. The cache is needed because a file system reads
/// each block in many small pieces.
const CACHED_MAX: usize = 128;

/// The disk that a backup holds. Clones share its cache.
#[derive(Debug, Clone)]
pub struct BackupDevice(Arc<BackupReader>);

impl BackupDevice {
    /// Reads nothing yet. Fails if the volume is encrypted and `keys` lacks its key.
    pub async fn open(repo: Repository, index: Index, keys: &Keyring) -> Result<Self, KeyError> {
        let key = match index.wrapped_key() {
            Some(wrapped) => Some(keys.unlock(wrapped).await?),
            None => None,
        };
        Ok(Self(Arc::new(BackupReader {
            key,
            leaf_refs: index.leaf_refs().collect(),
            size: watch::Sender::new(index.size_bytes),
            repo,
            index,
            leaves: RecentReads::default(),
            blocks: RecentReads::default(),
            failure: Mutex::default(),
        })))
    }

    /// Takes the cause of the first failed read, which neither NBD nor [`IoErrorKind`] can convey.
    /// Damage takes precedence over an earlier failure of another kind.
    pub fn take_failure(&self) -> Option<RepoError> {
        self.0.failure.lock().take()
    }

    fn range(&self, verb: &'static str, offset: u64, len: u64) -> Result<Range<u64>, IoError> {
        let sector = u64::from(self.0.index.sector_bytes);
        let is_aligned = offset.is_multiple_of(sector) && len.is_multiple_of(sector);
        match offset.checked_add(len) {
            Some(end) if is_aligned && end <= self.0.index.size_bytes => Ok(offset..end),
            _ => Err(IoError { kind: IoErrorKind::InvalidInput, verb, offset, len, source: None }),
        }
    }

    fn failed(&self, verb: &'static str, offset: u64, len: u64, error: RepoError) -> IoError {
        let is_damage = error.kind == RepoErrorKind::Corrupt;
        let kind = if is_damage { IoErrorKind::Corrupt } else { IoErrorKind::TimedOut };
        let source = Some(error.to_string().into());
        let mut failure = self.0.failure.lock();
        if failure.as_ref().is_none_or(|first| is_damage && first.kind != RepoErrorKind::Corrupt) {
            *failure = Some(error);
        }
        IoError { kind, verb, offset, len, source }
    }
}

fn refuse<T>(kind: IoErrorKind, verb: &'static str, offset: u64, len: u64) -> IoFuture<'static, T> {
    Box::pin(async move { Err(IoError { kind, verb, offset, len, source: None }) })
}

impl BlockDevice for BackupDevice {
    fn info(&self) -> DeviceInfo {
        let Index { id, size_bytes, sector_bytes, .. } = self.0.index;
        DeviceInfo { size_bytes, read_only: true, sector_bytes, serial: id.to_string() }
    }

    fn for_thread(&self) -> Self {
        self.clone()
    }

    fn read(&self, offset: u64, len: u32) -> IoFuture<'_, ReadData> {
        if len > IO_BYTES_MAX {
            return refuse(IoErrorKind::InvalidInput, "read", offset, len.into());
        }
        Box::pin(async move {
            let range = self.range("read", offset, len.into())?;
            let parts = stream::iter(split(range, self.0.index.block_bytes.into()));
            let reads = parts.map(|part| self.0.read(part)).buffered(BACKUP_BLOCKS_PARALLEL);
            let pieces = reads.try_collect().await;
            let pieces = pieces.map_err(|e| self.failed("read", offset, len.into(), e))?;
            let mut data = ReadData { pieces };
            if let Some(key) = &self.0.key {
                key.decrypt(offset, &mut data);
            }
            Ok(data)
        })
    }

    fn write(&self, offset: u64, data: Bytes) -> IoFuture<'_, ()> {
        refuse(IoErrorKind::ReadOnly, "write", offset, data.len() as u64)
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn discard(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        refuse(IoErrorKind::ReadOnly, "discard", offset, len)
    }

    fn write_zeroes(&self, offset: u64, len: u64) -> IoFuture<'_, ()> {
        refuse(IoErrorKind::ReadOnly, "write zeroes", offset, len)
    }

    fn extents(
        &self,
        offset: u64,
        len: u64,
        _since: Option<SnapshotPosition>,
    ) -> IoFuture<'_, Vec<Extent>> {
        Box::pin(async move {
            let range = self.range("extents", offset, len)?;
            let Some(part) = split(range, self.0.leaf_bytes()).next() else { return Ok(vec![]) };
            self.0.extents(part).await.map_err(|e| self.failed("extents", offset, len, e))
        })
    }

    fn resized(&self) -> watch::Receiver<u64> {
        self.0.size.subscribe()
    }
}

/// Cuts a range at the multiples of `unit`.
fn split(mut rest: Range<u64>, unit: u64) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let part = rest.start..rest.end.min((rest.start + 1).next_multiple_of(unit));
        rest.start = part.end;
        (!part.is_empty()).then_some(part)
    })
}

#[derive(Debug)]
struct BackupReader {
    repo: Repository,
    index: Index,
    key: Option<DataKey>,
    leaf_refs: Vec<Option<BlockRef>>,
    size: watch::Sender<u64>,
    leaves: RecentReads<Arc<[BlockRef]>>,
    blocks: RecentReads<Bytes>,
    failure: Mutex<Option<RepoError>>,
}

impl BackupReader {
    fn leaf_bytes(&self) -> u64 {
        u64::from(self.index.block_bytes) * BACKUP_LEAF_BLOCKS as u64
    }

    /// The leaf that covers a byte; `None` if it has only zeros.
    async fn leaf_at(&self, offset: u64) -> Result<Option<Arc<[BlockRef]>>> {
        let number = offset / self.leaf_bytes();
        let i = usize::try_from(number).expect("volumes are bounded");
        let invalid = || RepoError::corrupt(&self.index.id.to_string(), "invalid leaf reference");
        let leaf = self.leaf_refs[i].ok_or_else(invalid)?;
        if leaf.is_zeros() {
            return Ok(None);
        }
        let read = async { Ok(self.repo.leaf(&self.index, i, leaf).await?.into()) };
        self.leaves.get(number, read).await.map(Some)
    }

    fn block_at(&self, leaf: &[BlockRef], offset: u64) -> BlockRef {
        let within = offset % self.leaf_bytes() / u64::from(self.index.block_bytes);
        leaf[usize::try_from(within).expect("leaves are small")]
    }

    /// Reads a part of one block.
    async fn read(&self, part: Range<u64>) -> Result<ReadPiece> {
        let small = |bytes| u32::try_from(bytes).expect("blocks are small");
        let len = small(part.end - part.start);
        let block = self.leaf_at(part.start).await?.map(|leaf| self.block_at(&leaf, part.start));
        let Some(block) = block.filter(|block| !block.is_zeros()) else {
            return Ok(ReadPiece::Zeros(len));
        };
        let number = part.start / u64::from(self.index.block_bytes);
        let start = small(part.start % u64::from(self.index.block_bytes)) as usize;
        let block_len = self.index.block_len(number) as usize;
        let read = async { Ok(self.repo.block(block, block_len).await?.into()) };
        Ok(ReadPiece::Data(self.blocks.get(number, read).await?.slice(start..start + len as usize)))
    }

    /// The extents of a part of one leaf.
    async fn extents(&self, range: Range<u64>) -> Result<Vec<Extent>> {
        let Some(leaf) = self.leaf_at(range.start).await? else {
            let len = range.end - range.start;
            return Ok(vec![Extent { len, kind: ExtentKind::Hole, changed: true }]);
        };
        let mut extents = Vec::<Extent>::new();
        for part in split(range, self.index.block_bytes.into()) {
            let is_hole = self.block_at(&leaf, part.start).is_zeros();
            let kind = if is_hole { ExtentKind::Hole } else { ExtentKind::Data };
            let len = part.end - part.start;
            match extents.last_mut() {
                Some(last) if last.kind == kind => last.len += len,
                _ => extents.push(Extent { len, kind, changed: true }),
            }
        }
        Ok(extents)
    }
}

/// An LRU cache by number. Concurrent readers share one request, and a failure is not kept.
#[derive(Debug, Default)]
struct RecentReads<T>(Mutex<VecDeque<(u64, Arc<OnceCell<T>>)>>);

impl<T: Clone> RecentReads<T> {
    async fn get(&self, number: u64, read: impl Future<Output = Result<T>>) -> Result<T> {
        self.cell(number).get_or_try_init(|| read).await.cloned()
    }

    fn cell(&self, number: u64) -> Arc<OnceCell<T>> {
        let mut recent = self.0.lock();
        let found = recent.iter().position(|(known, _)| *known == number);
        let (_, cell) = found.and_then(|i| recent.remove(i)).unwrap_or_default();
        recent.push_front((number, cell.clone()));
        recent.truncate(CACHED_MAX);
        cell
    }
}
