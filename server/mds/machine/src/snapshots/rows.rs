//! The rows of snapshots and group snapshots. `docs/internals/formats/mds.md` has their byte
//! formats.

use crate::layers::rows::ParentRef;
use ogee_common::id::{
    AttachEpoch, LayerId, ServiceTaskId, SnapshotGroupId, VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::name::Labels;
use serde::{Deserialize, Serialize};

/// How a snapshot was made exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// The client was quiesced.
    Quiesced,
    /// No client was attached.
    Detached,
    /// The client could not be quiesced. The snapshot is exact because every copyset is sealed
    /// against writes with its seq.
    Bypassed,
}

/// Whether a snapshot may be read.
///
/// ```text
///            CreateSnapshot             ConfirmSnapshot
///   (none) ── quiesced ──> Confirming ───────────────────> Ready
///      ├─── detached ──────────│───────────────────────────> ^
///      └─── bypassed ──> Sealing <─ SealSnapshot             │
///                           └──────── seal task done ────────┘
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotState {
    /// Committed, but the leader has not yet confirmed the quiesce or the group.
    Confirming,
    /// The snapshot becomes ready when the seal task with this id is done.
    Sealing(u64),
    /// Immutable.
    Ready,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRow {
    pub volume: VolumeId,
    /// Its name in the volume; hidden ones begin with a dot.
    pub name: String,
    pub layer: LayerId,
    /// The seq to read at.
    pub seq: VolumeSeq,
    /// Size of the volume when the snapshot was taken.
    pub size_bytes: u64,
    /// Segments placed when the snapshot was taken, including inherited ones.
    pub segments: u32,
    pub created_unix_ms: u64,
    pub state: SnapshotState,
    pub consistency: Consistency,
    /// Not listed; removed when nothing refers to it.
    pub hidden: bool,
    /// Number of child layers in other volumes.
    pub clones: u32,
    /// Number of child layers in the same volume.
    pub rollbacks: u32,
    pub labels: Labels,
}

impl SnapshotRow {
    /// Where a child layer reads this snapshot.
    pub const fn as_parent(&self) -> ParentRef {
        ParentRef { layer: self.layer, seq: self.seq }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotNameRow(pub VolumeSnapshotId);

/// The snapshot at a seq of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerSnapshotRow(pub VolumeSnapshotId);

/// Marks a snapshot that the leader must finish or clean up, because it awaits confirmation, or is
/// hidden and has no child.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsettledRow;

/// A snapshot that the leader deletes once its backup has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryRow {
    /// The backup's task. If there is none, the backup command must keep renewing the snapshot.
    pub task: Option<ServiceTaskId>,
}

/// A committed group. Confirming or dropping the group deletes the row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotGroupRow {
    /// Its snapshots, in the order of the command.
    pub members: Vec<GroupMember>,
}

/// One snapshot of an unconfirmed group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupMember {
    pub snapshot: VolumeSnapshotId,
    /// Whether the volume's client was quiesced during the commit.
    pub consistency: Consistency,
    /// The volume's last attach epoch at the commit.
    pub epoch: AttachEpoch,
    /// The task that seals the layer after the snapshot, if one is needed.
    pub sealing: Option<u64>,
}

/// The group that a snapshot belongs to. Lives as long as the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupedRow {
    pub group: SnapshotGroupId,
    /// The number of snapshots that the group began with.
    pub size: u32,
}
