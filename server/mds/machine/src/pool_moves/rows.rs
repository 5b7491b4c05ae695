//! The rows of pool moves. `docs/internals/formats/mds.md` has their byte formats.

use crate::layers::rows::ParentRef;
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId, VolumeSnapshotId};
use serde::{Deserialize, Serialize};

/// A pool move in progress, keyed by the volume that moves. The snapshot ids in this row refer to
/// that volume, not to the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolMoveRow {
    pub task: ServiceTaskId,
    pub target: VolumeId,
    /// The layer of the volume that corresponds to the target's head.
    pub layer: Option<LayerId>,
    /// The snapshot whose content the target's head has, or `None` if the head started empty. The
    /// move pins this snapshot.
    pub base: Option<VolumeSnapshotId>,
    /// The snapshot that the worker is copying on top of `base`. The move pins this snapshot.
    pub copying: Option<VolumeSnapshotId>,
    /// Snapshots up to this one are copied, or need no copy.
    pub last: VolumeSnapshotId,
    /// The snapshot of another volume that the worker copies before `copying`. It is not pinned.
    pub template: Option<ParentRef>,
}

/// The volume that is being moved, keyed by the target of its move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTargetRow(pub VolumeId);

/// The target's copy of a snapshot, keyed by the original. The move pins the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCopyRow(pub VolumeSnapshotId);

/// Pins a snapshot that a move needs. Deleting a pinned snapshot only hides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePinRow;
