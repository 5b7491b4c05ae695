//! The backup that a layer is based on. See [`crate::machine::backups`]; format rules in [`super`].

use serde::{Deserialize, Serialize};

/// The backup from which clients read pages that no version of the layer has. Layers without a
/// backup, which include all from older builds, have no row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupRow {
    /// The repository's name in the clients' configuration.
    pub(crate) repository: String,
    /// The backup's identity: the number of its run.
    pub(crate) backup: u64,
    /// Its Merkle root.
    pub(crate) root: [u8; 32],
    /// SHA-256 over the locations of its leaves. Verifies on-demand reads before all leaves are
    /// known.
    pub(crate) leaves: [u8; 32],
    /// Bytes that the backup covers, from the start of the volume.
    pub(crate) size_bytes: u64,
    /// The backup's block size.
    pub(crate) block_bytes: u32,
}
