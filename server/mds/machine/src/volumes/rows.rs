//! The rows of folders, volumes and the trash. `docs/internals/formats/mds.md` has their byte
//! formats.

use crate::attach::rows::{AttachRow, MigrationRow};
use ogee_common::id::{AttachEpoch, DirectoryId, LayerId, PoolId, VolumeId, VolumeSnapshotId};
use ogee_common::limits::SECTOR_BYTES;
use ogee_common::name::Labels;
use ogee_common::owner::{DiskId, Origin, Owner};
use ogee_common::qos::VolumeLimits;
use ogee_proto::mds;
use ogee_proto::mds::WrappedKey;
use serde::{Deserialize, Serialize};

/// A volume's wrapped keys from before its rekeys, oldest first. The list is never empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerKeysRow(pub Vec<FormerKey>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerKey {
    pub key: WrappedKey,
    /// The key is kept at least until this time on the trash clock.
    pub until_ms: u64,
    /// The key is also kept while the volume retains a mirror sync with this snapshot id or a lower
    /// one.
    pub last_sync: Option<VolumeSnapshotId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginRow {
    pub origin: Origin,
    pub adopted: Option<DiskId>,
}

/// The volume or snapshot that has adopted the disk id in the row's key. The row outlives the
/// adopter, so that the id is then recognised as a deleted disk instead of a disk of another
/// cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdopterRow {
    pub volume: VolumeId,
    pub snapshot: Option<VolumeSnapshotId>,
}

/// The target of a name in a folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryRow {
    Directory(DirectoryId),
    Volume(VolumeId),
}

/// A folder; the root has no row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryRow {
    pub parent: DirectoryId,
    pub name: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRow {
    pub directory: DirectoryId,
    pub name: String,
    /// The size, which is a multiple of the logical sector size.
    pub size_bytes: u64,
    pub pool: PoolId,
    /// The head layer.
    pub layer: LayerId,
    pub created_unix_ms: u64,
    /// The volume's first layer, which may have been deleted. Later layers have a parent in another
    /// volume only after a restore in place.
    pub first_layer: LayerId,
    pub labels: Labels,
    /// Snapshots with a visible name.
    pub snapshots: u32,
    /// The last attach epoch that was issued for this volume. It never decreases.
    pub epoch: AttachEpoch,
    /// The boot epoch: the attach epoch since which only one guest has written to the volume. It
    /// does not change when that guest resumes its attach or migrates.
    pub boot: AttachEpoch,
    /// How many live migrations the current guest had completed at its last attach. A copy of the
    /// guest with a lower count was left behind by a migration, and must not get the volume.
    pub migrations: u64,
    /// The current attach for writing.
    pub attached: Option<AttachRow>,
    /// The VM or Kubernetes claim that the volume belongs to, even while it is detached. A mapping
    /// to a block device owns a volume only while attached, so it is recorded only in `attached`.
    pub owner: Option<Owner>,
    pub migration: Option<MigrationRow>,
}

impl VolumeRow {
    /// The value of `boot` when a metadata recovery has reconstructed the attach and cannot tell
    /// when its guest started.
    pub const UNKNOWN_BOOT: AttachEpoch = AttachEpoch(u64::MAX);

    pub fn attach_of(&self, holder: u64) -> Option<&AttachRow> {
        self.attached.as_ref().filter(|attached| attached.holder == holder)
    }

    pub fn migration_of(&self, holder: u64) -> Option<&MigrationRow> {
        self.migration.as_ref().filter(|record| record.holder == holder)
    }

    /// Raises the attach and boot epochs and cancels any migration, so that no earlier guest can
    /// migrate or resume from a saved state.
    pub fn outdate_guests(&mut self) {
        self.epoch = AttachEpoch(self.epoch.0 + 1);
        self.boot = self.epoch;
        self.migration = None;
    }
}

/// A volume's options. Volumes without a row use defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptionsRow {
    /// Bytes of a logical sector: 512 or 4,096. Never changes.
    pub sector_bytes: u32,
    pub limits: VolumeLimits,
    /// See [`crate::volumes::encryption`].
    pub key: Option<mds::WrappedKey>,
}

impl Default for VolumeOptionsRow {
    fn default() -> Self {
        Self { sector_bytes: SECTOR_BYTES, limits: VolumeLimits::NONE, key: None }
    }
}

/// The backup from which clients read pages that no version of the layer has. Layers without a
/// backup have no row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRow {
    /// The repository's name in the clients' configuration.
    pub repository: String,
    /// The backup's identity: the number of its run.
    pub backup: u64,
    /// Its Merkle root.
    pub root: [u8; 32],
    /// SHA-256 over the locations of its leaves. Verifies on-demand reads before all leaves are
    /// known.
    pub leaves: [u8; 32],
    /// Bytes that the backup covers, from the start of the volume.
    pub size_bytes: u64,
    pub block_bytes: u32,
    /// If set, clients read the repository as it was at this time, by the clock of the repository's
    /// server.
    pub as_of_unix_ms: Option<u64>,
}

/// The trash clock, in milliseconds. It advances only by the time that MDS leaders have measured
/// while the trash was not empty or a volume had a former wrapped key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashClockRow(pub u64);

/// When an item entered the trash, and how long it stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Later deletions have higher numbers.
    pub order: u64,
    /// The leader's wall clock at the deletion. For display only.
    pub deleted_unix_ms: u64,
    /// The trash clock at the deletion.
    pub since_ms: u64,
    pub keep_ms: u64,
}

/// A volume in the trash. Its volume row and layers still exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedVolumeRow {
    /// Its path before the deletion.
    pub path: String,
    pub retention: Retention,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeletedWhy {
    Deleted,
    /// It holds the volume's contents from before a rollback.
    RolledBack {
        /// Name of the rollback's target snapshot at that time.
        to: String,
    },
}

/// A snapshot in the trash. Its snapshot row and data still exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedSnapshotRow {
    /// The name that it gets by default when it is recovered.
    pub name: String,
    pub why: DeletedWhy,
    pub retention: Retention,
}

/// How long the trash keeps one volume and its snapshots. Overrides the cluster's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashTimeRow {
    /// At least 1.
    pub hours: u32,
}

/// A volume that is deleted permanently. Its row stays until its last snapshot is gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgedVolumeRow;
