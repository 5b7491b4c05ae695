//! The rows of pool moves. `docs/internals/formats/mds.md` has their byte formats.

use crate::layers::rows::ParentRef;
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId, VolumeSnapshotId};
use serde::{Deserialize, Serialize};

/// The move of the volume in the key. All snapshots here are that volume's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolMoveRow {
    pub task: ServiceTaskId,
    pub target: VolumeId,
    /// The layer that the target's head stands for.
    pub layer: Option<LayerId>,
    /// What the target's head holds; `None` for nothing. Pinned.
    pub base: Option<VolumeSnapshotId>,
    /// What the worker is writing over it. Pinned.
    pub copying: Option<VolumeSnapshotId>,
    /// Snapshots up to this one are copied, or need no copy.
    pub last: VolumeSnapshotId,
    /// The snapshot of another volume that the worker copies before `copying`. It is not pinned.
    pub template: Option<ParentRef>,
}

/// The volume that moves into the one in the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTargetRow(pub VolumeId);

/// The target's snapshot that equals the one in the key. It is pinned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCopyRow(pub VolumeSnapshotId);

/// A snapshot that a move needs. Deleting it only hides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePinRow;
