//! Rows of what was deleted and can be brought back. See [`crate::machine::trash`].

use serde::{Deserialize, Serialize};

/// A volume that was deleted: its row and everything below it are still there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedVolumeRow {
    /// Where it was.
    pub(crate) path: String,
    /// When it was deleted.
    pub(crate) deleted_unix_ms: u64,
    /// When it goes for good.
    pub(crate) until_unix_ms: u64,
}

/// Why there is a snapshot that nobody sees.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeletedWhy {
    /// It was deleted.
    Deleted,
    /// It is what the volume held before it was rolled back to this snapshot.
    RolledBack {
        /// Its name, then.
        to: String,
    },
}

/// A snapshot that was deleted: its row and what it needs are still there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedSnapshotRow {
    /// What it was called, or shall be called when it is brought back.
    pub(crate) name: String,
    /// Why it is here.
    pub(crate) why: DeletedWhy,
    /// Since when.
    pub(crate) deleted_unix_ms: u64,
    /// When it goes for good.
    pub(crate) until_unix_ms: u64,
}

/// How long the trash keeps one volume and its snapshots. Without a row the cluster's time holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrashTimeRow {
    /// At least 1.
    pub(crate) hours: u32,
}
