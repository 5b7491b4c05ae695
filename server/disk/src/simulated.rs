//! The disk of a simulated process: a thread-local fault plan and metadata store.
//!
//! The simulation sets the disk before it runs a process. The in-memory store outlives the process,
//! as a real disk does. Without a simulated disk, metadata is in RocksDB. Time and scheduling are
//! in [`ogee_common::sim`].

use crate::fault::FaultPlan;
use crate::fault_file;
use crate::meta::{MemStore, MetaStore, RocksStore, Row, StoreError, StoreErrorKind, Table};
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

/// Replaces a closed metadata store with a new one, which `copy` fills from the old one. After an
/// error or a crash, [`require_meta`] finds the old store or the whole new one. Blocks.
pub fn rewrite_meta<E: From<StoreError>>(
    path: &Path,
    copy: impl FnOnce(&dyn MetaStore, &dyn MetaStore) -> Result<(), E>,
) -> Result<(), E> {
    let simulated = DISK.with_borrow(|disk| disk.as_ref().map(|d| d.meta.clone()));
    let Some(old) = simulated.filter(|_| TEST_HOOKS) else {
        return RocksStore::rewrite(path, copy);
    };
    let new = MemStore::new();
    copy(&*old, &new)?;
    let tables: Vec<_> = (0..=u8::MAX).map(|number| Table::new(number, "any")).collect();
    let mut rows = vec![];
    new.dump(&tables, &mut |table, key, value| {
        rows.push(Row { table, key: key.to_vec(), value: value.to_vec() });
        true
    })?;
    Ok(old.replace_all(&tables, rows)?)
}

/// Fails with `Corrupt` unless there is a metadata store at `path`. Call it before [`open_meta`] if
/// there was one: a new store would hide the loss.
pub fn require_meta(path: &Path) -> Result<(), StoreError> {
    RocksStore::finish_rewrite(path)?;
    if DISK.with_borrow(Option::is_some) || path.join(crate::watermark::FILE_NAME).exists() {
        return Ok(());
    }
    let why = format!("{} or its watermark is missing", path.display());
    Err(StoreError::new(StoreErrorKind::Corrupt, "open", why.into()))
}
