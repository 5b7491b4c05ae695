//! The table of attachments, and saving it for the next daemon.
//!
//! The daemon and the attachment tasks share it. Invariants: writes are serialized and each uses
//! the current table, so the last write is never stale; a successful save includes the caller's
//! change; no lock is held while waiting for anything except the file.

use crate::error::{CliError, ErrorKind};
use parking_lot::{Mutex, MutexGuard};
use std::sync::{Arc};
use std::sync::atomic::{AtomicU64, Ordering};
use super::protocol::{ControlRefusal};
use super::single::{SingleVolumeState};
use super::state::{SavedAttachment, StateFile};
use super::table::{AttachmentTable};

/// Where the table is saved for the next daemon.
pub(super) enum TableStore {
    /// Any number of volumes.
    State(StateFile),
    /// One volume, beside its socket.
    Claim(Arc<SingleVolumeState>),
}

impl TableStore {
    fn save(&self, volumes: Vec<SavedAttachment>) -> Result<(), CliError> {
        match self {
            Self::State(file) => file.save(volumes),
            Self::Claim(alone) => {
                alone.claim.lock().attached(volumes.first().and_then(|kept| kept.attach?.attaches()))
            }
        }
    }
}

/// Serializes and batches writes to the store.
struct TableWriter {
    file: TableStore,
    /// The number of saves requested so far.
    asked: AtomicU64,
    /// The last request that has been written. A writer holds this lock.
    written: Mutex<u64>,
}

pub(super) struct PersistentTable {
    table: Arc<Mutex<AttachmentTable>>,
    record: Option<Arc<TableWriter>>,
}

impl PersistentTable {
    pub(super) fn new(state: Option<TableStore>) -> Self {
        let record = state.map(|file| {
            Arc::new(TableWriter { file, asked: AtomicU64::new(0), written: Mutex::new(0) })
        });
        Self { table: Arc::default(), record }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, AttachmentTable> {
        self.table.lock()
    }

    /// Removes a pending detach that has completed, and saves the table.
    pub(super) async fn forget(&self, kept: &SavedAttachment) {
        self.table().forget(kept);
        self.save_or_warn().await;
    }

    /// Saves the table. A failure is only logged.
    pub(super) async fn save_or_warn(&self) {
        if let Err(error) = self.save().await {
            tracing::warn!(target: "controlpath", error = error.message, "state not written");
        }
    }

    /// Saves the table, if there is a store. Calls that arrive during a write share the next write.
    pub(super) async fn save(&self) -> Result<(), ControlRefusal> {
        let Some(record) = self.record.clone() else { return Ok(()) };
        let table = Arc::clone(&self.table);
        let number = record.asked.fetch_add(1, Ordering::SeqCst) + 1;
        let write = move || -> Result<(), CliError> {
            let mut written = record.written.lock();
            if *written >= number {
                return Ok(());
            }
            // Every request counted so far changed the table first, so this write covers it.
            let asked = record.asked.load(Ordering::SeqCst);
            let volumes = table.lock().kept();
            record.file.save(volumes)?;
            *written = asked;
            Ok(())
        };
        let why = "the state was not written; see the daemon's log";
        let written = tokio::task::spawn_blocking(write).await;
        Ok(written.map_err(|_| ControlRefusal::new(ErrorKind::Failure, why))??)
    }
}
