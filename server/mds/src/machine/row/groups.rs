//! Rows of group snapshots. See [`crate::machine::groups`]; invariants and format as in [`super`].

use super::Hold;
use ogee_common::id::{AttachEpoch, SnapshotGroupId, VolumeSnapshotId};
use serde::{Deserialize, Serialize};

/// A committed group. Confirming or dropping the group deletes the row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotGroupRow {
    /// Its snapshots, in the order of the command.
    pub(crate) members: Vec<GroupMember>,
}

/// One snapshot of an unconfirmed group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupMember {
    pub(crate) snapshot: VolumeSnapshotId,
    /// Whether the volume's client held its writes during the commit.
    pub(crate) hold: Hold,
    /// The volume's last attach epoch at the commit.
    pub(crate) epoch: AttachEpoch,
    /// The task that seals the layer after the snapshot, if one is needed.
    pub(crate) sealing: Option<u64>,
}

/// The group that a snapshot belongs to. Lives as long as the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupedRow(pub(crate) SnapshotGroupId);
