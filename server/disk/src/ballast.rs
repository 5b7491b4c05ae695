//! [`Ballast`]: placeholder files that reserve bytes and inodes. They are deleted to let the daemon
//! continue when other files fill the file system (`docs/internals/full-disks.md`).
//!
//! Invariant: [`DataDir::usage`] does not count released ballast as free, so new data never takes
//! it. Nothing here needs to be durable.

use crate::data_dir::DataDir;
use crate::error::{DiskError, Result};
use ogee_common::limits::{METADATA_ROOM_BYTES, WAL_SEGMENT_BYTES};
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// The minimum size of each of the two parts of the ballast.
const PART_BYTES: u64 = WAL_SEGMENT_BYTES + METADATA_ROOM_BYTES;
/// The number of files in a part. The first holds all its bytes; the others only reserve inodes.
const PART_FILES: u64 = 32;
/// Upper limit of the extra ballast that reserves space for RocksDB to compact a large metadata
/// store.
const COMPACTION_BYTES_MAX: u64 = 256 << 20;

/// The ballast of a data directory. All methods block.
#[derive(Debug)]
pub struct Ballast {
    dir: DataDir,
    /// The part of the ballast that is deleted only at startup. It lets the daemon restart even if
    /// another program has taken all the space that deleting `run` freed.
    start: BallastPart,
    run: BallastPart,
    compaction_bytes: u64,
}

impl Ballast {
    /// The folders of the ballast's two parts, in the data directory. A missing folder means that
    /// its part has been released.
    pub const FOLDERS: [&str; 2] = ["ballast-start", "ballast-run"];

    /// Finds the existing ballast files, and deletes them if the file system has too little free
    /// space for the daemon to start.
    pub fn open(dir: DataDir) -> Result<Self> {
        let [start, run] = Self::FOLDERS.map(|n| BallastPart::find(dir.path(n)));
        let mut ballast = Self { dir, start, run, compaction_bytes: 0 };
        if !ballast.has_room(PART_BYTES, PART_FILES)? {
            ballast.start.release()?;
            ballast.run.release()?;
        }
        ballast.account();
        Ok(ballast)
    }

    /// Sizes the ballast for a metadata store of this many bytes.
    pub fn fit_metadata(&mut self, bytes: u64) {
        self.compaction_bytes = (bytes - bytes % METADATA_ROOM_BYTES).min(COMPACTION_BYTES_MAX);
        self.account();
    }

    /// Whether the file system says that it is about to run out of bytes or inodes.
    pub fn is_needed(&self) -> Result<bool> {
        Ok(!self.has_room(METADATA_ROOM_BYTES / 2 + self.compaction_bytes, PART_FILES / 2)?)
    }

    /// The bytes that [`Ballast::release`] would free.
    pub const fn releasable_bytes(&self) -> u64 {
        self.run.bytes
    }

    /// Deletes the part of the ballast that a running daemon may use, if it exists. The part for
    /// the next startup is kept.
    pub fn release(&mut self) -> Result<()> {
        if self.run.bytes == 0 {
            return Ok(());
        }
        self.dir.withhold(self.missing_bytes() + self.run.bytes);
        let released = self.run.release();
        self.account();
        released
    }

    /// Recreates each missing part, if that leaves the file system well above the threshold of
    /// [`Ballast::is_needed`].
    pub fn take(&mut self) -> Result<()> {
        if self.can_take(&self.start, PART_BYTES)? {
            self.start.take(PART_BYTES)?;
            self.account();
        }
        if self.can_take(&self.run, self.run_bytes())? {
            self.run.take(self.run_bytes())?;
            self.account();
        }
        Ok(())
    }

    fn can_take(&self, part: &BallastPart, bytes: u64) -> Result<bool> {
        let margin = METADATA_ROOM_BYTES + self.compaction_bytes;
        Ok(part.bytes < bytes && self.has_room(bytes - part.bytes + margin, 2 * PART_FILES)?)
    }

    const fn run_bytes(&self) -> u64 {
        PART_BYTES + self.compaction_bytes
    }

    const fn missing_bytes(&self) -> u64 {
        PART_BYTES.saturating_sub(self.start.bytes)
            + self.run_bytes().saturating_sub(self.run.bytes)
    }

    fn account(&self) {
        self.dir.withhold(self.missing_bytes());
    }

    fn has_room(&self, bytes: u64, inodes: u64) -> Result<bool> {
        let stat = self.dir.stat()?;
        // btrfs has no fixed number of inodes, and reports none.
        let has_inodes = stat.f_files == 0 || stat.f_favail >= inodes;
        Ok(has_inodes && stat.f_bavail.saturating_mul(stat.f_frsize) >= bytes)
    }
}

/// One part of the ballast: a folder of placeholder files that is created and deleted as a whole.
#[derive(Debug)]
struct BallastPart {
    folder: PathBuf,
    bytes: u64,
}

impl BallastPart {
    fn find(folder: PathBuf) -> Self {
        let bytes = folder.join("0").metadata().map_or(0, |file| file.blocks() * 512);
        Self { folder, bytes }
    }

    fn take(&mut self, bytes: u64) -> Result<()> {
        if let Err(error) = self.create_files(bytes) {
            // A failed allocation may still have taken all free space, so give it back.
            self.release()?;
            return Err(DiskError::new("take ballast", &self.folder, error));
        }
        self.bytes = bytes;
        Ok(())
    }

    fn create_files(&self, bytes: u64) -> io::Result<()> {
        if !self.folder.exists() {
            fs::create_dir(&self.folder)?;
        }
        for number in 1..PART_FILES {
            File::create(self.folder.join(number.to_string()))?;
        }
        let file = File::create(self.folder.join("0"))?;
        match rustix::io::retry_on_intr(|| fallocate(&file, FallocateFlags::empty(), 0, bytes)) {
            Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn release(&mut self) -> Result<()> {
        if self.folder.exists() {
            tracing::warn!(path = %self.folder.display(), "the disk is full: releasing ballast");
            // Truncate the file first, which frees its bytes at once. XFS frees those of a removed
            // file only later.
            let _ = File::create(self.folder.join("0"));
            fs::remove_dir_all(&self.folder)
                .map_err(|e| DiskError::new("release ballast", &self.folder, e))?;
        }
        self.bytes = 0;
        Ok(())
    }
}
