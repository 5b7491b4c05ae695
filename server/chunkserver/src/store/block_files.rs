//! [`BlockFiles`]: the few large files that hold all data blocks. Nothing else in the store knows
//! that blocks lie in files. Every method but [`BlockFiles::locate`] may wait for the device.
//!
//! Invariants: a file never gets shorter. After one failed flush all later ones fail, because the
//! kernel reports a write-back error only once.

use super::bad_sectors::BadSectors;
use super::error::{ChunkStoreError, Result};
use super::extent::{BLOCK_BYTES, SLAB_BLOCKS, SLAB_BYTES};
use ogee_common::checksum::PAGE;
use ogee_common::clock;
use ogee_disk::{DataDir, DataFile};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The folder of the block files in a data directory.
pub const BLOCKS_FOLDER: &str = "blocks";
/// Data blocks in a file: 1 TiB.
pub(crate) const FILE_BLOCKS: u64 = 1 << 28;
const FILE_SLABS: u64 = FILE_BLOCKS / SLAB_BLOCKS;

/// The file of a data block, relative to the data directory, and the block's byte offset in it.
#[must_use]
pub fn block_location(block: u64) -> (String, u64) {
    (file_name(block / FILE_BLOCKS), offset_of(block))
}

fn file_name(number: u64) -> String {
    format!("{BLOCKS_FOLDER}/{number:04}")
}

const fn offset_of(block: u64) -> u64 {
    block % FILE_BLOCKS * BLOCK_BYTES
}

#[derive(Debug)]
struct BlockFile {
    number: u64,
    data: Arc<DataFile>,
    /// The expected minimum size. A shorter file has been truncated by someone else.
    bytes: AtomicU64,
    /// Completed writes, and how many of them are durable.
    writes: AtomicU64,
    flushed_writes: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct BlockFiles {
    dir: DataDir,
    files: RwLock<BTreeMap<u64, Arc<BlockFile>>>,
    /// Whether a flush has failed. The lock is held during a flush, because the kernel reports an
    /// error to only one caller and a concurrent flush would appear to succeed.
    flush_failed: Mutex<bool>,
    pub(crate) bad_sectors: Mutex<BadSectors>,
}

impl BlockFiles {
    /// Opens the files that exist.
    pub(crate) fn open(dir: DataDir) -> Result<Self> {
        // Look for the folder in its parent's listing, so that an access error is not mistaken for
        // a missing folder. That mistake would make the disk look as if it had lost its data.
        let has_folder = dir.list("")?.iter().any(|name| name == BLOCKS_FOLDER);
        let names = if has_folder { dir.list(BLOCKS_FOLDER)? } else { vec![] };
        let files = Self {
            dir,
            files: RwLock::default(),
            flush_failed: Mutex::new(false),
            bad_sectors: Mutex::default(),
        };
        for number in names.iter().filter_map(|name| name.parse().ok()) {
            files.open_file(number)?;
        }
        Ok(files)
    }

    fn open_file(&self, number: u64) -> Result<()> {
        let data = Arc::new(self.dir.open_data(&file_name(number))?.with_direct_io());
        // The process that created the file may have crashed before it synced the directory.
        self.dir.sync_dir_of(&file_name(number))?;
        let bytes = data.size()?.into();
        let file = BlockFile { number, data, bytes, writes: 0.into(), flushed_writes: 0.into() };
        self.files.write().insert(number, Arc::new(file));
        Ok(())
    }

    fn all(&self) -> Vec<Arc<BlockFile>> {
        self.files.read().values().cloned().collect()
    }

    fn file_of(&self, block: u64) -> Result<Arc<BlockFile>> {
        let number = block / FILE_BLOCKS;
        self.files.read().get(&number).cloned().ok_or(ChunkStoreError::BlockFileLost { number })
    }

    /// The open file of a block, and the block's byte offset in it.
    pub(crate) fn locate(&self, block: u64) -> Result<(Arc<DataFile>, u64)> {
        Ok((Arc::clone(&self.file_of(block)?.data), offset_of(block)))
    }

    /// Reads one block with direct IO. Returns `None` if that fails or the block is being avoided.
    pub(crate) fn read_direct(&self, block: u64) -> Option<Vec<u8>> {
        let (file, offset) = self.locate(block).ok()?;
        let mut page = vec![0; PAGE];
        if self.bad_sectors.lock().avoids(block..block + 1) {
            return None;
        }
        let began = clock::now();
        if file.read_direct(&mut page, offset).is_err() {
            self.bad_sectors.lock().note_failure(block, began.elapsed());
            return None;
        }
        Some(page)
    }

    /// Fails unless a file reaches to the end of this slab.
    pub(crate) fn require(&self, slab: u64) -> Result<()> {
        let file = self.file_of(slab * SLAB_BLOCKS)?;
        if file.bytes.load(Ordering::SeqCst) < offset_of(slab * SLAB_BLOCKS) + SLAB_BYTES {
            return Err(ChunkStoreError::BlockFileLost { number: file.number });
        }
        Ok(())
    }

    /// Fails if somebody has deleted, replaced or shortened a file.
    pub(crate) fn verify(&self) -> Result<()> {
        for file in self.all() {
            let expected = file.bytes.load(Ordering::SeqCst);
            if !file.data.has_its_name() || file.data.size()? < expected {
                return Err(ChunkStoreError::BlockFileLost { number: file.number });
            }
        }
        Ok(())
    }

    /// Preallocates a slab in the file system. Each slab gets its own call, because btrfs frees the
    /// space of one call only as a whole. Must not be called concurrently.
    pub(crate) fn reserve(&self, slab: u64) -> Result<()> {
        self.extend_to(slab)?;
        let (file, offset) = self.locate(slab * SLAB_BLOCKS)?;
        Ok(file.reserve(offset, SLAB_BYTES)?)
    }

    /// Like [`BlockFiles::reserve`], for slabs of one file that are probably allocated already. Use
    /// it only at startup, because it trusts the sizes that the files had when they were opened.
    pub(crate) fn reserve_again(&self, slabs: &Range<u64>) -> Result<()> {
        if self.require(slabs.end - 1).is_err() {
            self.extend_to(slabs.end - 1)?;
        }
        let (file, offset) = self.locate(slabs.start * SLAB_BLOCKS)?;
        Ok(file.reserve(offset, (slabs.end - slabs.start) * SLAB_BYTES)?)
    }

    /// Creates or extends the file of a slab so that it covers the slab. Must not be called
    /// concurrently.
    fn extend_to(&self, slab: u64) -> Result<()> {
        // Verify first, because extending a file would hide that it had been truncated.
        self.verify()?;
        let first = slab * SLAB_BLOCKS;
        if self.file_of(first).is_err() {
            let name = file_name(slab / FILE_SLABS);
            if !self.dir.holds(&name) {
                self.dir.create_dir(BLOCKS_FOLDER)?;
                self.dir.create_data(&name)?;
            }
            self.open_file(slab / FILE_SLABS)?;
        }
        let file = self.file_of(first)?;
        let end = offset_of(first) + SLAB_BYTES;
        if file.data.size()? < end {
            file.data.set_size(end)?;
        }
        file.bytes.fetch_max(end, Ordering::SeqCst);
        Ok(())
    }

    /// Gives the space of these slabs back to the file system, as far as the files reach.
    pub(crate) fn punch(&self, slabs: &Range<u64>) -> Result<()> {
        for file in self.all() {
            let first = file.number * FILE_SLABS;
            let start = slabs.start.max(first);
            let end = slabs.end.min(first + file.data.size()?.div_ceil(SLAB_BYTES));
            if start < end {
                file.data.punch_hole((start - first) * SLAB_BYTES, (end - start) * SLAB_BYTES)?;
            }
        }
        Ok(())
    }

    /// Writes consecutive blocks of one file to the page cache.
    pub(crate) fn write(&self, first: u64, bytes: &[u8]) -> Result<()> {
        let file = self.file_of(first)?;
        file.data.write_at(bytes, offset_of(first))?;
        self.note_write(&file, first, bytes);
        Ok(())
    }

    /// Like [`BlockFiles::write`], but with direct IO where that is possible.
    pub(crate) fn write_direct(&self, first: u64, bytes: &[u8]) -> Result<()> {
        let file = self.file_of(first)?;
        file.data.write_direct(bytes, offset_of(first))?;
        self.note_write(&file, first, bytes);
        Ok(())
    }

    fn note_write(&self, file: &BlockFile, first: u64, bytes: &[u8]) {
        file.writes.fetch_add(1, Ordering::SeqCst);
        self.bad_sectors.lock().note_write(first..first + bytes.len() as u64 / BLOCK_BYTES);
    }

    /// Drops the clean cached pages of consecutive blocks in one file.
    pub(crate) fn drop_cached(&self, first: u64, bytes: usize) {
        if let Ok((file, offset)) = self.locate(first) {
            file.drop_cached(offset, bytes as u64);
        }
    }

    /// Like [`BlockFiles::drop_cached`], but widens the range to whole folios, because the kernel
    /// keeps a folio that lies only partly in the range.
    pub(crate) fn evict(&self, first: u64, bytes: usize) {
        if let Ok((file, offset)) = self.locate(first) {
            file.evict(offset, bytes as u64);
        }
    }

    /// Hands what was written to the device, without waiting for it.
    pub(crate) fn start_writeback(&self) -> Result<()> {
        for file in self.all() {
            if file.flushed_writes.load(Ordering::SeqCst) < file.writes.load(Ordering::SeqCst) {
                file.data.start_writeback(0, FILE_BLOCKS * BLOCK_BYTES)?;
            }
        }
        Ok(())
    }

    /// Makes all completed writes durable. Callers that wait here share one flush.
    pub(crate) fn flush(&self) -> Result<()> {
        let files = self.all();
        let needed: Vec<_> = files.iter().map(|file| file.writes.load(Ordering::SeqCst)).collect();
        let mut has_failed = self.flush_failed.lock();
        if *has_failed {
            return Err(ChunkStoreError::CheckpointFailed);
        }
        for (file, needed) in files.iter().zip(needed) {
            if file.flushed_writes.load(Ordering::SeqCst) < needed {
                let writes = file.writes.load(Ordering::SeqCst);
                if let Err(error) = file.data.sync_data() {
                    *has_failed = true;
                    return Err(ChunkStoreError::Flush(error));
                }
                file.flushed_writes.store(writes, Ordering::SeqCst);
            }
        }
        Ok(())
    }
}
