//! The disk of a simulated process: a thread-local fault plan and metadata store.
//!
//! The simulation sets the disk before it runs a process. The in-memory store outlives the process,
//! as a real disk does. Without a simulated disk, metadata is in RocksDB. Time and scheduling are
//! in [`ogee_common::sim`].

use crate::fault::FaultPlan;
use crate::fault_file;
use crate::meta::{MemStore, MetaStore, RocksStore, StoreError, StoreErrorKind};
use ogee_common::TEST_HOOKS;
use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;

/// The disk of a simulated process.
#[derive(Debug, Clone)]
pub struct SimulatedDisk {
    /// Injects faults and power cuts into its files.
    pub faults: Arc<FaultPlan>,
    /// Its metadata.
    pub meta: Arc<MemStore>,
}

thread_local! {
    static DISK: RefCell<Option<SimulatedDisk>> = const { RefCell::new(None) };
}

/// Sets the disk that this thread uses from now on. `None` selects the real disk.
pub fn simulate(disk: Option<SimulatedDisk>) {
    DISK.set(disk);
}

/// The plan of the current process: that of its simulated disk, or one from a file
/// ([`crate::fault_file`]).
pub(crate) fn faults() -> Option<Arc<FaultPlan>> {
    if !TEST_HOOKS {
        return None;
    }
    DISK.with_borrow(|disk| disk.as_ref().map(|d| d.faults.clone())).or_else(fault_file::of_process)
}

/// Opens the metadata store of a process. Blocks during recovery. Fails like [`RocksStore::open`].
pub fn open_meta(path: &Path) -> Result<Arc<dyn MetaStore>, StoreError> {
    match DISK.with_borrow(|disk| disk.as_ref().map(|d| d.meta.clone())) {
        Some(meta) if TEST_HOOKS => Ok(meta),
        _ => Ok(Arc::new(RocksStore::open(path)?)),
    }
}

/// Fails with `Corrupt` unless there is a metadata store at `path`. Call it before [`open_meta`] if
/// there was one: a new store would hide the loss.
pub fn require_meta(path: &Path) -> Result<(), StoreError> {
    if DISK.with_borrow(Option::is_some) || path.join(crate::watermark::FILE_NAME).exists() {
        return Ok(());
    }
    let why = format!("{} or its watermark is missing", path.display());
    Err(StoreError::new(StoreErrorKind::Corrupt, "open", why.into()))
}
