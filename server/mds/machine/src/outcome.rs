//! The results of commands. The results of recent requests are stored for retries, so these types
//! are part of the persistent row format.

use crate::mirrors::rows::MirrorRole;
use crate::service_tasks::rows::ServiceTaskRow;
use crate::snapshots::rows::Consistency;
use crate::volumes::rows::{BackupRow, OriginRow};
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, LayerId, NvmeExportId, PolicyId, PoolId, ServiceTaskId,
    SnapshotGroupId, VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::name::Labels;
use ogee_common::owner::{DiskId, Owner};
use ogee_common::qos::VolumeLimits;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// There is nothing to return.
    Done,
    /// The volume as it is now.
    Volume(Box<VolumeInfo>),
    /// The snapshot as it is now.
    Snapshot(Box<SnapshotInfo>),
    /// The new attach.
    Attached(Box<Grant>),
    /// The placement of the segment, and the seal that must be done before it is used.
    Segment {
        copysets: Vec<CopysetId>,
        sealing: Option<u64>,
    },
    /// The new pool.
    Pool(PoolId),
    /// The snapshots of the group as they are now.
    Group {
        group: SnapshotGroupId,
        snapshots: Vec<SnapshotInfo>,
    },
    /// The service task as it is now.
    ServiceTask(Box<(ServiceTaskId, ServiceTaskRow)>),
    /// The chunkserver and its cluster. If the disk was restored from an older copy, `older_than`
    /// is the high-water mark that it had reached; otherwise 0.
    Claimed {
        id: ChunkserverId,
        cluster: [u8; 16],
        older_than: u64,
    },
    /// The number of the MDS node.
    MdsNode(u32),
    /// Each volume as it is now, and the name that its former content has in the trash.
    RolledBack(Vec<(VolumeInfo, Option<String>)>),
    /// The policy that was made or changed.
    Policy(PolicyId),
    MirrorSync(BegunSync),
    /// The export that was made or changed.
    NvmeExport(NvmeExportId),
}

/// A volume as callers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    pub id: VolumeId,
    pub path: String,
    pub tenant: Option<String>,
    /// The IO limits that an admin has set for the volume's tenant.
    pub ceiling: VolumeLimits,
    pub hosts: Vec<String>,
    pub size_bytes: u64,
    pub layer: LayerId,
    pub seq: VolumeSeq,
    pub created_unix_ms: u64,
    pub parent: String,
    pub parent_ids: Option<(VolumeId, VolumeSnapshotId)>,
    pub labels: Labels,
    pub pool_name: String,
    pub allocated_segments: u64,
    pub snapshots: u32,
    pub epoch: AttachEpoch,
    pub boot: AttachEpoch,
    /// The cluster's id, shortened to the form that disk ids contain.
    pub cluster: u64,
    pub owner: Option<Owner>,
    /// During a live migration, the source's attach epoch and the description of the destination.
    pub migration: Option<(AttachEpoch, String)>,
    pub attached_by: Option<String>,
    pub depth: u32,
    pub pool: PoolId,
    pub origin: Option<OriginRow>,
    /// The head layer before any pool move.
    pub lineage: LayerId,
    /// The task that moves it, and the name of its new pool.
    pub pool_move: Option<(ServiceTaskId, String)>,
    pub mirror_role: Option<MirrorRole>,
    pub nvme_export: Option<NvmeExportId>,
}

/// A snapshot as callers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    pub id: VolumeSnapshotId,
    pub name: String,
    pub volume: VolumeId,
    pub volume_path: String,
    pub layer: LayerId,
    pub seq: VolumeSeq,
    pub size_bytes: u64,
    pub created_unix_ms: u64,
    pub ready: bool,
    pub confirming: bool,
    pub clones: u32,
    pub consistency: Consistency,
    /// The group snapshot that it belongs to.
    pub group: Option<SnapshotGroupId>,
    pub group_size: u32,
    pub shared: bool,
    pub nvme_export: Option<NvmeExportId>,
    pub labels: Labels,
    /// The last path of its volume, if that is deleted.
    pub deleted_volume: Option<String>,
    pub origin: Option<OriginRow>,
    /// The disk id that its volume has adopted.
    pub volume_adopted: Option<DiskId>,
    /// The cluster's id, shortened to the form that disk ids contain.
    pub cluster: u64,
}

/// What a client needs to use an attached volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub volume: VolumeInfo,
    pub snapshot: Option<VolumeSnapshotId>,
    pub layer: LayerId,
    pub seq: VolumeSeq,
    pub epoch: AttachEpoch,
    pub size_bytes: u64,
    pub ancestry: Vec<(LayerId, VolumeSeq)>,
    pub cluster: [u8; 16],
    /// The nearest layer that still reads from a backup, among the granted layer and its ancestors,
    /// together with that backup.
    pub backup: Option<(LayerId, BackupRow)>,
}

/// What the worker must copy for one volume. `snapshot` and `base` are ids at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncCopy {
    pub volume: VolumeId,
    pub snapshot: u64,
    pub base: u64,
    pub size_bytes: u64,
    pub data_key: u64,
    pub offset: u64,
    /// The volume may differ from the base, so the source must send all data.
    pub is_full: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BegunSync {
    /// No data had changed, so the sync is already committed.
    Unchanged(Vec<VolumeId>),
    Copy {
        holder: u64,
        copies: Vec<SyncCopy>,
        is_template: bool,
    },
    /// Another group is copying a template that this one needs.
    Waits,
}

/// A snapshot that both sites have, with its id on each.
#[derive(Clone, Copy)]
pub(crate) struct CommonBase {
    pub(crate) local: VolumeSnapshotId,
    pub(crate) at_source: u64,
}
