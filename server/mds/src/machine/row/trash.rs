//! Rows of volumes and snapshots in the trash. See [`crate::machine::trash`].

use serde::{Deserialize, Serialize};

/// A volume in the trash. Its volume row and layers still exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedVolumeRow {
    /// Its path before the deletion.
    pub(crate) path: String,
    pub(crate) deleted_unix_ms: u64,
    /// When it will be purged.
    pub(crate) until_unix_ms: u64,
}

/// Why a snapshot is in the trash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeletedWhy {
    /// It was deleted.
    Deleted,
    /// It holds the volume's contents from before a rollback.
    RolledBack {
        /// Name of the rollback's target snapshot at that time.
        to: String,
    },
}

/// A snapshot in the trash. Its snapshot row and data still exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedSnapshotRow {
    /// The name that it gets by default when it is recovered.
    pub(crate) name: String,
    pub(crate) why: DeletedWhy,
    pub(crate) deleted_unix_ms: u64,
    /// When it will be purged.
    pub(crate) until_unix_ms: u64,
}

/// How long the trash keeps one volume and its snapshots. Overrides the cluster's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrashTimeRow {
    /// At least 1.
    pub(crate) hours: u32,
}
