//! [`OfflineStore`]: the data directory of a stopped chunkserver, for `ogee admin check-disk`.
//!
//! Invariant: it never creates a missing part of a data directory, because that would hide the
//! loss.

use super::disk::damage::{self, Rescuer};
use super::disk::superblock::Superblock;
use super::error::{Cause, DaemonError, DaemonErrorKind as Kind, DaemonErrorReason, Result};
use super::run::require_stores;
use crate::store::check::{self, CheckReport};
use ogee_disk::{DataDir, DiskErrorKind, RocksStore};
use std::path::Path;

/// A locked data directory. No chunkserver can start on it meanwhile. All methods block.
#[derive(Debug)]
pub struct OfflineStore {
    meta: RocksStore,
    dir: DataDir,
}

impl OfflineStore {
    /// Opens a complete data directory of this format for reading, which needs no free space.
    /// With `rescues`, it first replaces the metadata store with a copy of all that is readable.
    pub fn open(path: &Path, rescues: bool) -> Result<Self> {
        let verb = "use data directory";
        let superblock = Superblock::peek(path).map_err(DaemonError::with_advice)?;
        if superblock.is_none_or(|superblock| superblock.id.0 == 0) {
            return Err(Kind::NoData.error(verb, path, DaemonErrorReason::NoData));
        }
        let dir = DataDir::open(path).map_err(|error| match error.kind() {
            DiskErrorKind::Locked => Kind::InUse.error(verb, path, DaemonErrorReason::InUse),
            _ => Kind::DataDir.error(verb, path, error),
        })?;
        require_stores(&dir).map_err(|e| failed(verb, &dir, e))?;
        if rescues {
            let rescued = damage::rescue(&dir, Rescuer::Operator);
            rescued.map_err(|e| failed("rescue the index of", &dir, e))?;
        } else if RocksStore::damaged_tables(&dir.path("meta")) > 0 {
            return Err(failed(verb, &dir, DaemonErrorReason::DamagedTable));
        }
        let meta =
            RocksStore::open_read_only(&dir.path("meta")).map_err(|e| failed(verb, &dir, e))?;
        if damage::needs_rescue(&dir, &meta).map_err(|e| failed(verb, &dir, e))? {
            return Err(failed(verb, &dir, DaemonErrorReason::DamagedTable));
        }
        check::require_files(&meta, &dir).map_err(|e| failed(verb, &dir, e))?;
        Ok(Self { meta, dir })
    }

    /// See [`check::check`].
    pub fn check(&self, reads_data: bool, progress: impl FnMut(u64, u64)) -> Result<CheckReport> {
        check::check(&self.meta, reads_data.then_some(&self.dir), progress)
            .map_err(|e| failed("read the index of", &self.dir, e))
    }

    /// See [`check::rebuild_bitmap`]. The metadata store first recovers as at a start.
    pub fn rebuild_bitmap(&mut self) -> Result<()> {
        let verb = "rebuild the bitmap of";
        let dir = &self.dir;
        self.meta = RocksStore::open(&dir.path("meta")).map_err(|e| failed(verb, dir, e))?;
        check::rebuild_bitmap(&self.meta).map_err(|e| failed(verb, dir, e))
    }
}

fn failed(verb: &'static str, dir: &DataDir, cause: impl Into<Cause>) -> DaemonError {
    Kind::DataDir.error(verb, &dir.path(""), cause).with_advice()
}
