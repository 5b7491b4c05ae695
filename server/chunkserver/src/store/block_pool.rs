//! [`BlockPool`]: the data blocks of a chunkserver, shared by all its copysets. It grows into the
//! file system and shrinks again, slab by slab.
//!
//! An overwrite needs a free block, and its old block is freed only at the next checkpoint. So the
//! pool keeps a *headroom* of free blocks, which it does not report as free space. [`Priority`]
//! says which requests may use the headroom.
//!
//! Invariant: new data never takes the last quarter of the headroom, so overwrites can always
//! continue.

use super::allocator::{Allocator, LONG_RUN_BLOCKS};
use super::block_files::BlockFiles;
use super::error::{ChunkStoreError, ChunkStoreErrorKind, Result};
use super::extent::{BLOCK_BYTES, BlockSet, Extent, SLAB_BLOCKS, SLAB_BYTES};
use super::index;
use super::key::TABLE_SLAB;
use super::tuning::StoreTuning;
use super::write_buffer::{PageBatch, WriteBuffer};
use ogee_common::limits::BULK_RESERVE_FACTOR;
use ogee_disk::{Batch, DataDir, DiskUsage, Durability, MetaStore};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The index needs at most one byte for this many bytes of data. In the worst case of scattered
/// pages, a 4 KiB page takes 10 bytes of index, and twice that until RocksDB has compacted it.
const BYTES_PER_INDEX_BYTE: u64 = 200;
/// Upper limit of [`FileSystemFloor::Metadata`].
const METADATA_FLOOR_BYTES_MAX: u64 = 256 << 20;
/// At startup, this many consecutive empty slabs are preallocated again in one call, because a
/// large deletion can leave millions of them.
const RECOVERED_SLABS: u64 = 64;

/// How much of the headroom a request may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// The request may not use the headroom, because the caller can do without the blocks.
    Optional,
    /// The request may use three quarters of the headroom. This is for new data that can no longer
    /// be refused, such as that of a committed entry.
    Growth,
    /// The request may use all of the headroom, because it replaces at least as many blocks, which
    /// the next checkpoint frees.
    Overwrite,
}

/// A request for data blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockRequest {
    /// The number of 4 KiB blocks.
    pub blocks: u64,
    /// How much of the headroom the request may use.
    pub priority: Priority,
}

/// The data blocks of a chunkserver, in bytes. The three add up to the size of its slabs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockUsage {
    /// In use by pages and by the log's references.
    pub used_bytes: u64,
    /// No longer in use, but not reusable until the next checkpoint of their copyset.
    pub released_bytes: u64,
    /// Free now, including the headroom.
    pub free_bytes: u64,
}

/// How much free space a growing pool leaves in the file system.
#[derive(Debug, Clone, Copy)]
enum FileSystemFloor {
    /// Leave only the space that the log and the metadata store need to keep working.
    Metadata,
    /// Leave the disk's space reserve, plus room for the index to grow.
    Reserve,
    /// Leave a generous margin. This is for growth that only improves performance.
    Plenty,
}

/// Blocks that nothing refers to yet. Dropping this frees them.
pub(crate) struct Allocation {
    pool: Arc<BlockPool>,
    extents: Vec<Extent>,
}

impl Allocation {
    pub(crate) fn extents(&self) -> &[Extent] {
        &self.extents
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = u64> {
        self.extents.iter().cloned().flatten()
    }

    /// Makes the caller responsible for freeing the blocks.
    pub(crate) fn into_extents(mut self) -> Vec<Extent> {
        std::mem::take(&mut self.extents)
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        if !self.extents.is_empty() {
            self.pool.buffer().abandon(std::mem::take(&mut self.extents));
        }
    }
}

pub(crate) struct BlockPool {
    pub(super) dir: DataDir,
    meta: Arc<dyn MetaStore>,
    pub(crate) files: BlockFiles,
    allocator: Mutex<Allocator>,
    buffer: Mutex<WriteBuffer>,
    /// Held by the running write-back.
    writing: Mutex<()>,
    /// Held while slabs are added or removed.
    resizing: Mutex<()>,
    headroom_blocks: u64,
    reserve_bytes: u64,
    /// The last preallocation failed although the file system reports free space, as happens under
    /// a quota.
    is_refused: AtomicBool,
    /// A long run was allocated by a caller that cannot wait for the pool to grow, so the next
    /// `top_up` prepares room for more.
    expects_runs: AtomicBool,
    /// The number of blocks that were added to the pool only to get long contiguous runs. The
    /// cleaner reads and resets this count, so that it can give that space back later.
    pub(crate) grown_for_runs: AtomicU64,
    /// Held for reading while blocks are being freed that no longer count as released, so that
    /// `is_freeing` can tell that the usage figures are temporarily too high.
    freeing: tokio::sync::RwLock<()>,
    /// Blocks that the next checkpoints will free.
    pub(crate) released_blocks: AtomicU64,
    /// The size of the metadata store when it was last measured.
    pub(crate) index_bytes: AtomicU64,
}

impl BlockPool {
    /// Opens the pool, and marks the `stored` blocks of the last checkpoints as used. Does blocking
    /// IO.
    pub(crate) fn open(
        dir: DataDir,
        meta: Arc<dyn MetaStore>,
        tuning: &StoreTuning,
        stored: &BlockSet,
    ) -> Result<Self> {
        let mut allocator = Allocator::default();
        index::scan(&*meta, TABLE_SLAB, &[], |(key, _)| {
            allocator.add_slab(index::slab_number(&key)?);
            Ok(())
        })?;
        allocator.claim(stored);
        Ok(Self {
            files: BlockFiles::open(dir.clone())?,
            index_bytes: dir.taken_bytes("meta")?.into(),
            dir,
            meta,
            allocator: Mutex::new(allocator),
            buffer: Mutex::default(),
            writing: Mutex::default(),
            resizing: Mutex::default(),
            headroom_blocks: tuning.headroom_bytes / BLOCK_BYTES,
            reserve_bytes: tuning.space_reserve_bytes,
            is_refused: false.into(),
            expects_runs: false.into(),
            grown_for_runs: 0.into(),
            freeing: tokio::sync::RwLock::default(),
            released_blocks: 0.into(),
        })
    }

    /// Reconciles the block files with the stored list of slabs, because a crash may have
    /// interrupted growing or shrinking. All blocks that hold data must have been claimed. Does
    /// blocking IO.
    pub(crate) fn recover(&self) -> Result<()> {
        let slabs: Vec<_> = self.allocator().slabs().collect();
        for (slab, _) in slabs.iter().filter(|(_, is_empty)| !is_empty) {
            self.files.require(*slab)?;
        }
        let mut next = 0;
        let is_like = |a: &(u64, bool), b: &(u64, bool)| {
            *b == (a.0 + 1, a.1) && !b.0.is_multiple_of(RECOVERED_SLABS)
        };
        for run in slabs.chunk_by(is_like) {
            let (first, is_empty) = run[0];
            if next < first {
                unless_full(self.files.punch(&(next..first)))?;
            }
            next = first + run.len() as u64;
            let is_long = next - first == RECOVERED_SLABS;
            if !is_empty || (is_long && unless_full(self.files.reserve_again(&(first..next)))?) {
                continue;
            }
            for slab in first..next {
                // A full XFS refuses to preallocate even space that the file already has. In that
                // case, just check that the file is long enough.
                if !unless_full(self.files.reserve_again(&(slab..slab + 1)))? {
                    self.files.require(slab)?;
                }
            }
        }
        unless_full(self.files.punch(&(next..u64::MAX)))?;
        self.top_up()
    }

    pub(crate) fn allocator(&self) -> MutexGuard<'_, Allocator> {
        self.allocator.lock()
    }

    pub(crate) fn buffer(&self) -> MutexGuard<'_, WriteBuffer> {
        self.buffer.lock()
    }

    /// How many free blocks there must be to grant a request.
    const fn needed_for(&self, request: BlockRequest) -> u64 {
        request.blocks
            + match request.priority {
                Priority::Optional => self.headroom_blocks,
                Priority::Growth => self.headroom_blocks / 4,
                Priority::Overwrite => 0,
            }
    }

    pub(crate) fn can_grant(&self, request: BlockRequest) -> bool {
        self.allocator().free_blocks() >= self.needed_for(request)
    }

    /// Takes blocks without waiting, or fails with [`ChunkStoreError::NoBlocks`].
    pub(crate) fn allocate(self: &Arc<Self>, request: BlockRequest) -> Result<Allocation> {
        if request.blocks >= LONG_RUN_BLOCKS {
            self.expects_runs.store(true, Ordering::Relaxed);
        }
        let fresh = self.grant(request, |allocator| allocator.allocate(request.blocks));
        fresh.ok_or(ChunkStoreError::NoBlocks(request))
    }

    fn grant(
        self: &Arc<Self>,
        request: BlockRequest,
        take: impl FnOnce(&mut Allocator) -> Option<Vec<Extent>>,
    ) -> Option<Allocation> {
        let mut allocator = self.allocator();
        let is_granted = allocator.free_blocks() >= self.needed_for(request);
        let extents = is_granted.then(|| take(&mut allocator))??;
        Some(Allocation { pool: Arc::clone(self), extents })
    }

    /// Allocates blocks outside the headroom. For a long run, it prefers adding a slab to filling
    /// many small gaps. Does blocking IO.
    pub(crate) fn allocate_large(self: &Arc<Self>, blocks: u64) -> Result<Option<Allocation>> {
        self.top_up()?;
        let request = BlockRequest { blocks, priority: Priority::Optional };
        let run = if blocks < LONG_RUN_BLOCKS { 0 } else { blocks.min(SLAB_BLOCKS) };
        // Loop, because another thread may take the new gap before we allocate it.
        while self.can_grant(request) && self.grow_for_run(run)? {
            let whole = self.grant(request, |allocator| {
                (allocator.longest_gap() >= run).then(|| allocator.allocate(blocks))?
            });
            if whole.is_some() {
                return Ok(whole);
            }
        }
        Ok(self.grant(request, |allocator| allocator.allocate(blocks)))
    }

    /// Adds slabs until the pool has `blocks` consecutive free blocks, if the file system has room.
    /// Returns whether the pool now has such a run.
    fn grow_for_run(&self, blocks: u64) -> Result<bool> {
        let slabs = self.grow_while(FileSystemFloor::Reserve, |now| now.longest_gap() < blocks)?;
        self.grown_for_runs.fetch_add(slabs * SLAB_BLOCKS, Ordering::Relaxed);
        Ok(self.allocator().longest_gap() >= blocks)
    }

    /// Like [`BlockPool::grow_for_run`], for a run that the cleaner moves out of a victim. This
    /// growth is not counted in `grown_for_runs`. Does blocking IO.
    pub(crate) fn grow_for_moved_run(&self, blocks: u64) -> Result<bool> {
        self.grow_while(FileSystemFloor::Reserve, |now| now.longest_gap() < blocks)?;
        Ok(self.allocator().longest_gap() >= blocks)
    }

    /// Allocates consecutive blocks without using the headroom, and adds a slab if necessary. Does
    /// blocking IO.
    pub(crate) fn allocate_run(self: &Arc<Self>, blocks: u64) -> Result<Option<Allocation>> {
        let request = BlockRequest { blocks, priority: Priority::Optional };
        self.grow_while(FileSystemFloor::Reserve, |now| {
            now.longest_gap() < blocks || now.free_blocks() < self.needed_for(request)
        })?;
        Ok(self.grant(request, |allocator| allocator.allocate_run(blocks).map(|run| vec![run])))
    }

    /// Like [`Allocator::allocate_tightly`], but leaves the headroom alone and adds a slab if
    /// necessary. Does blocking IO.
    pub(crate) fn allocate_tightly(self: &Arc<Self>, runs: &[u64]) -> Result<Option<Allocation>> {
        let request = BlockRequest { blocks: runs.iter().sum(), priority: Priority::Optional };
        self.grow_while(FileSystemFloor::Reserve, |now| now.is_too_tight_for(runs))?;
        Ok(self.grant(request, |allocator| allocator.allocate_tightly(runs)))
    }

    /// Writes all pages in the write buffer to the block files. After a failure they stay buffered.
    /// Does blocking IO.
    pub(crate) fn write_back(&self) -> Result<()> {
        let _exclusive = self.writing.lock();
        let unfinished = self.buffer().unfinished();
        if let Some(batch) = unfinished {
            self.write_pages(&batch)?;
        }
        let batch = self.buffer().begin_writeback();
        self.write_pages(&batch)
    }

    fn write_pages(&self, batch: &PageBatch) -> Result<()> {
        let runs = batch.runs();
        for (first, bytes) in &runs {
            self.files.write(*first, bytes)?;
        }
        self.buffer().end_writeback();
        let abandoned = batch.abandoned.iter().cloned().collect();
        self.allocator().free(&abandoned);
        if runs.is_empty() { Ok(()) } else { self.files.start_writeback() }
    }

    /// Adds slabs before they are needed, as far as the file system has room. Does blocking IO if
    /// it adds any.
    pub(crate) fn top_up(&self) -> Result<()> {
        let headroom = self.headroom_blocks;
        self.grow_while(FileSystemFloor::Reserve, |now| now.available_blocks() < 2 * headroom)?;
        if self.expects_runs.swap(false, Ordering::Relaxed) {
            self.grow_for_run(SLAB_BLOCKS / 2)?;
        }
        self.grow_while(FileSystemFloor::Metadata, |now| {
            now.free_blocks() + self.released_blocks.load(Ordering::Relaxed) < headroom
        })?;
        // Writing a contiguous run costs about a tenth as much as writing its pages separately. So
        // while disk space is plentiful, add empty slabs and let the gaps in old slabs widen, until
        // half of the pool is free.
        self.grow_while(FileSystemFloor::Plenty, |now| {
            now.empty_slabs() * SLAB_BLOCKS < headroom && now.free_blocks() < now.used_blocks()
        })?;
        Ok(())
    }

    /// Grows the pool for a request that cannot be refused, even if that uses the disk's space
    /// reserve. Does blocking IO.
    pub(crate) fn grow_for(&self, request: BlockRequest) -> Result<()> {
        let needed = self.needed_for(request);
        self.grow_while(FileSystemFloor::Metadata, |now| now.free_blocks() < needed).map(drop)
    }

    /// How many blocks new data can get without waiting for space.
    pub(crate) fn growth_blocks(&self) -> Result<u64> {
        let disk = self.dir.usage()?;
        let outside = disk.free_bytes.saturating_sub(self.floor(FileSystemFloor::Metadata, disk));
        let slabs = if self.is_refused.load(Ordering::Relaxed) { 0 } else { outside / SLAB_BYTES };
        let usage = self.usage();
        let inside = (usage.free_bytes + usage.released_bytes) / BLOCK_BYTES;
        let kept = self.needed_for(BlockRequest { blocks: 0, priority: Priority::Growth });
        Ok((inside + slabs * SLAB_BLOCKS).saturating_sub(kept))
    }

    /// Adds slabs while `is_short` holds and the file system has room above `floor`. Returns how
    /// many it added.
    fn grow_while(
        &self,
        floor: FileSystemFloor,
        is_short: impl Fn(&Allocator) -> bool,
    ) -> Result<u64> {
        let mut added = 0;
        while is_short(&self.allocator()) {
            let _exclusive = self.resizing.lock();
            let disk = self.dir.usage()?;
            let has_room = disk.free_bytes.saturating_sub(self.floor(floor, disk)) >= SLAB_BYTES;
            if !has_room || !is_short(&self.allocator()) {
                break;
            }
            let slab = self.allocator().next_slab();
            let is_reserved = unless_full(self.files.reserve(slab))?;
            self.is_refused.store(!is_reserved, Ordering::Relaxed);
            if !is_reserved {
                // The failed preallocation may have taken part of the slab's space, so give that
                // back.
                unless_full(self.files.punch(&(slab..slab + 1)))?;
                break;
            }
            // This record need not be flushed. If a crash loses it, the next start returns the slab
            // to the file system, unless the slab holds data.
            let mut batch = Batch::new();
            batch.put(TABLE_SLAB, &slab.to_be_bytes(), &[]);
            unless_full(self.meta.write(batch, Durability::Deferred).map_err(Into::into))?;
            self.allocator().add_slab(slab);
            added += 1;
        }
        Ok(added)
    }

    /// The number of empty slabs that can be returned to the file system without
    /// [`BlockPool::top_up`] adding them again.
    pub(crate) fn surplus_slabs(&self) -> u64 {
        let kept = (2 * self.headroom_blocks).div_ceil(SLAB_BLOCKS);
        self.allocator().empty_slabs().saturating_sub(kept)
    }

    /// Returns up to `slabs_max` empty slabs to the file system, but keeps the headroom. Does
    /// blocking IO.
    pub(crate) fn shrink(&self, slabs_max: u64) -> Result<()> {
        let _exclusive = self.resizing.lock();
        let mut allocator = self.allocator();
        let spare = allocator.free_blocks().saturating_sub(self.headroom_blocks) / SLAB_BLOCKS;
        let slabs: Vec<u64> =
            (0..spare.min(slabs_max)).map_while(|_| allocator.remove_empty_slab()).collect();
        drop(allocator);
        if slabs.is_empty() {
            return Ok(());
        }
        // Delete the records before punching the holes. Otherwise a restart could mistake a hole
        // for preallocated space.
        let mut batch = Batch::new();
        slabs.iter().for_each(|slab| batch.delete(TABLE_SLAB, &slab.to_be_bytes()));
        unless_full(self.meta.write(batch, Durability::Synced).map_err(Into::into))?;
        for slab in slabs {
            if unless_full(self.files.punch(&(slab..slab + 1)))? {
                self.is_refused.store(false, Ordering::Relaxed);
            } else {
                self.allocator().add_slab(slab);
            }
        }
        Ok(())
    }

    /// Frees blocks, none of which may still be in the write buffer. It yields to other tasks as it
    /// goes, because the blocks may lie in millions of slabs.
    pub(crate) async fn free(&self, blocks: &BlockSet) {
        let _freeing = self.freeing.try_read();
        for (slab, bits) in blocks.slabs() {
            self.allocator().free_in(slab, bits);
            tokio::task::consume_budget().await;
        }
    }

    /// Whether [`BlockPool::usage`] shows blocks as used that are being freed.
    pub(crate) fn is_freeing(&self) -> bool {
        self.freeing.try_write().is_err()
    }

    /// How many blocks the cleaner should regain so that large writes can stay contiguous. Such
    /// writes need empty slabs or free space in the file system. The result is 0 until those
    /// together fall below the midpoint between the `Reserve` and `Plenty` floors, and is then the
    /// distance to `Plenty`.
    pub(crate) fn shortage_blocks(&self) -> Result<u64> {
        let disk = self.dir.usage()?;
        let plenty = self.floor(FileSystemFloor::Plenty, disk);
        let outside = if self.is_refused.load(Ordering::Relaxed) { 0 } else { disk.free_bytes };
        let room = outside + self.allocator().empty_slabs() * SLAB_BYTES;
        let is_short = room < plenty.midpoint(self.floor(FileSystemFloor::Reserve, disk));
        Ok(if is_short { plenty.saturating_sub(room) / BLOCK_BYTES } else { 0 })
    }

    /// By how many slabs the file system's free space falls short of the space reserve.
    pub(crate) fn reserve_deficit_slabs(&self) -> Result<u64> {
        let disk = self.dir.usage()?;
        let floor = self.floor(FileSystemFloor::Reserve, disk);
        Ok(floor.saturating_sub(disk.free_bytes).div_ceil(SLAB_BYTES))
    }

    fn floor(&self, floor: FileSystemFloor, disk: DiskUsage) -> u64 {
        let reserve = self.reserve_bytes;
        match floor {
            FileSystemFloor::Metadata => (reserve / 2).min(METADATA_FLOOR_BYTES_MAX),
            FileSystemFloor::Reserve => reserve.saturating_add(self.index_growth_bytes()),
            FileSystemFloor::Plenty => {
                reserve.saturating_mul(BULK_RESERVE_FACTOR).saturating_add(disk.total_bytes / 16)
            }
        }
    }

    /// How many bytes the index could still grow without any new data, because random overwrites
    /// scatter pages and scattered pages need more index.
    fn index_growth_bytes(&self) -> u64 {
        let usage = self.usage();
        let all = usage.used_bytes + usage.released_bytes + usage.free_bytes;
        (all / BYTES_PER_INDEX_BYTE).saturating_sub(self.index_bytes.load(Ordering::Relaxed))
    }

    pub(crate) fn usage(&self) -> BlockUsage {
        let allocator = self.allocator();
        let released = self.released_blocks.load(Ordering::Relaxed).min(allocator.used_blocks());
        BlockUsage {
            used_bytes: (allocator.used_blocks() - released) * BLOCK_BYTES,
            released_bytes: released * BLOCK_BYTES,
            free_bytes: allocator.free_blocks() * BLOCK_BYTES,
        }
    }

    /// The size of the file system, and the space for new data in it and in the pool together.
    pub(crate) fn disk_usage(&self) -> Result<DiskUsage> {
        let disk = self.dir.usage()?;
        // Do not count the pool's free blocks if the file system has no room left for their index.
        if disk.free_bytes < self.floor(FileSystemFloor::Metadata, disk) / 2 {
            return Ok(disk);
        }
        let usage = self.usage();
        let outside = match self.is_refused.load(Ordering::Relaxed) {
            true => disk.free_bytes.min(self.reserve_bytes),
            false => disk.free_bytes,
        };
        let kept = self.headroom_blocks * BLOCK_BYTES + self.index_growth_bytes();
        let free_bytes = (outside + usage.free_bytes + usage.released_bytes).saturating_sub(kept);
        Ok(DiskUsage { free_bytes, ..disk })
    }
}

/// Turns the result of an optional operation into `true` for success and `false` for a full disk.
/// Other errors are passed on.
pub(crate) fn unless_full(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if error.kind() == ChunkStoreErrorKind::NoSpace => Ok(false),
        other => other.map(|()| true),
    }
}
