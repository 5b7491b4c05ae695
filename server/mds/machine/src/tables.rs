//! The table of every row type. Table numbers are never reused, and the golden bytes in
//! `tests/golden/rows.txt` pin every row.

use crate::access::rows::{
    FormerTenantRow, HostGroupsRow, InvitationRow, InvitersRow, MemberRow, PeerKeysRow, PeerRow,
    SharedRow, TenantRow, UsedInvitationRow, VolumeAccessRow, WithdrawalRow,
};
use crate::chunkservers::rows::{
    ChunkserverRow, ChunkserverUuidRow, DiskRow, IdentityRow, MaintenanceRow, NodeMarksRow,
    ScrubOrderRow,
};
use crate::cluster::events::{EventRow, OpenProblemsRow};
use crate::cluster::rows::{
    ClusterRow, LeadRow, LevelRow, MdsNodeRow, MetricsRow, OutdatedRow, RecoveryRow, VersionRow,
};
use crate::layers::rows::{
    ChildRow, CounterpartRow, DeletedLayersRow, FilledRow, FlattenRow, FormerAncestryRow, LayerRow,
    SegmentRow, TaskRow, TaskTodoRow,
};
use crate::mirrors::clock::MirrorClockRow;
use crate::mirrors::rows::{
    KeptSyncRow, MirrorGroupRow, MirrorPolicyRow, MirrorRow, MirrorSweepRow, MirroredDiskRow,
    OpenSyncRow, SecondarySettingsRow, SyncAliasRow, TemplateIdRow, TemplateRow,
};
use crate::notify::rows::{FailedBackupsRow, NotifyTargetRow};
use crate::nvme::rows::{ExportedRow, NvmeExportRow, NvmeGatewayRow};
use crate::placement::rows::{
    AcceptedRiskRow, CompressionRow, CopysetRow, FailoverRow, FallbackRow, HostedRow,
    LostChunkserverRow, LostCopysetRow, MoveRow, OutRow, PoolNameRow, PoolRow, RebalanceLimitRow,
    RebalancePausedRow, RetiredRow, SalvageRow,
};
use crate::policies::rows::{
    PolicyNameRow, PolicyProgressRow, PolicyRow, ProtectionRow, RunPageRow, SiteTasksRow, Track,
};
use crate::pool_moves::rows::{MovePinRow, MoveTargetRow, PoolMoveRow, SnapshotCopyRow};
use crate::recovery::rows::StagedRow;
use crate::repositories::rows::{RepositoryRow, RepositorySecretsRow};
use crate::row::{AppliedRow, CounterRow, RequestOrderRow, RequestRow, Row};
use crate::service_tasks::rows::{
    EndedServiceTaskRow, LaneRow, OpenServiceTaskRow, QueuedTaskRow, ServiceTaskKeyRow,
    ServiceTaskRow, TaskTenantRow, TenantTasksRow,
};
use crate::snapshots::rows::{
    GroupedRow, LayerSnapshotRow, SnapshotGroupRow, SnapshotNameRow, SnapshotRow, TemporaryRow,
    UnsettledRow,
};
use crate::vms::rows::VmRestartRow;
use crate::volumes::rows::{
    AdopterRow, BackupRow, DeletedSnapshotRow, DeletedVolumeRow, DirectoryRow, EntryRow,
    FormerKeysRow, OriginRow, PurgedVolumeRow, TrashClockRow, TrashTimeRow, VolumeOptionsRow,
    VolumeRow,
};
use ogee_common::id::{
    ChunkserverId, CopysetId, DirectoryId, LayerId, NvmeExportId, NvmeGatewayId, PeerId, PolicyId,
    PoolId, ReplicaId, SegmentIndex, ServiceTaskId, SnapshotGroupId, VolumeId, VolumeSeq,
    VolumeSnapshotId,
};
use ogee_disk::meta::Table;

macro_rules! tables {
    ($($row:ident = $number:literal $name:literal key $key:ty),+ $(,)?) => {
        $(impl Row for $row {
            type Key = $key;
            const TABLE: Table = Table::new($number, $name);
        })+

        /// Every table of the MDS.
        pub const TABLES: &[Table] = &[$(Table::new($number, $name)),+];
    };
}

tables! {
    AppliedRow = 1 "applied" key (),
    ClusterRow = 2 "cluster" key (),
    CounterRow = 3 "counters" key u8,
    EntryRow = 4 "entries" key (DirectoryId, String),
    DirectoryRow = 5 "directories" key DirectoryId,
    VolumeRow = 6 "volumes" key VolumeId,
    LayerRow = 7 "layers" key LayerId,
    SegmentRow = 8 "segments" key (LayerId, SegmentIndex),
    SnapshotRow = 9 "snapshots" key VolumeSnapshotId,
    SnapshotNameRow = 10 "snapshot names" key (VolumeId, String),
    LayerSnapshotRow = 11 "snapshots of layers" key (LayerId, VolumeSeq),
    ChildRow = 12 "children" key (LayerId, VolumeSeq, LayerId),
    UnsettledRow = 13 "unsettled snapshots" key VolumeSnapshotId,
    TaskRow = 14 "tasks" key u64,
    TaskTodoRow = 15 "tasks by copyset" key (CopysetId, u64),
    ChunkserverRow = 16 "chunkservers" key ChunkserverId,
    ChunkserverUuidRow = 17 "chunkservers by uuid" key [u8; 16],
    PoolRow = 18 "pools" key PoolId,
    PoolNameRow = 19 "pools by name" key String,
    CopysetRow = 20 "copysets" key CopysetId,
    HostedRow = 21 "copysets by chunkserver" key (ChunkserverId, CopysetId),
    RequestRow = 22 "requests" key [u8; 16],
    RequestOrderRow = 23 "requests in order" key u64,
    SnapshotGroupRow = 24 "snapshot groups in progress" key SnapshotGroupId,
    GroupedRow = 25 "groups of snapshots" key VolumeSnapshotId,
    MoveRow = 26 "moves" key CopysetId,
    OutRow = 27 "chunkservers out" key ChunkserverId,
    FlattenRow = 28 "flattens" key LayerId,
    VolumeOptionsRow = 29 "volume options" key VolumeId,
    ServiceTaskRow = 32 "service tasks" key ServiceTaskId,
    OpenServiceTaskRow = 33 "open service tasks" key ServiceTaskId,
    EndedServiceTaskRow = 34 "ended service tasks" key (u8, u64),
    ServiceTaskKeyRow = 35 "service tasks by key" key [u8; 16],
    BackupRow = 37 "backups below layers" key LayerId,
    LeadRow = 38 "leads" key u64,
    VersionRow = 39 "version" key (),
    OutdatedRow = 40 "outdated" key (),
    RetiredRow = 41 "retired replicas" key (CopysetId, ReplicaId),
    StagedRow = 42 "staged metadata" key (u64, u32),
    RecoveryRow = 43 "recoveries" key u64,
    IdentityRow = 48 "identities of chunkservers" key ChunkserverId,
    MdsNodeRow = 44 "mds nodes" key u32,
    LevelRow = 47 "level" key (),
    DeletedVolumeRow = 45 "deleted volumes" key VolumeId,
    DeletedSnapshotRow = 46 "deleted snapshots" key VolumeSnapshotId,
    RebalancePausedRow = 49 "rebalance paused" key (),
    PurgedVolumeRow = 52 "purged volumes" key VolumeId,
    TrashTimeRow = 50 "trash times" key VolumeId,
    TrashClockRow = 80 "trash clock" key (),
    RebalanceLimitRow = 51 "rebalance limit" key (),
    LostChunkserverRow = 70 "lost chunkservers" key ChunkserverId,
    LostCopysetRow = 71 "lost copysets" key CopysetId,
    SalvageRow = 72 "salvages" key CopysetId,
    FormerAncestryRow = 73 "former ancestries" key LayerId,
    FallbackRow = 74 "fallback replicas" key (CopysetId, ReplicaId),
    FilledRow = 77 "filled layers" key LayerId,
    EventRow = 58 "events" key u64,
    OpenProblemsRow = 59 "open problems" key (),
    DeletedLayersRow = 65 "deleted layers" key LayerId,
    TenantRow = 90 "tenants" key String,
    VolumeAccessRow = 91 "access to volumes" key VolumeId,
    SharedRow = 92 "shared snapshots" key VolumeSnapshotId,
    MemberRow = 93 "members" key String,
    UsedInvitationRow = 94 "used invitations" key String,
    WithdrawalRow = 95 "withdrawals" key String,
    HostGroupsRow = 96 "groups of hosts" key String,
    FormerTenantRow = 97 "former tenants" key String,
    LaneRow = 100 "lanes of service tasks" key u8,
    QueuedTaskRow = 101 "queues of service tasks" key String,
    PolicyRow = 102 "policies" key PolicyId,
    PolicyNameRow = 103 "policies by name" key String,
    PolicyProgressRow = 104 "progress of policies" key Track,
    RunPageRow = 105 "groups of runs" key (Track, u32),
    SiteTasksRow = 106 "site tasks" key String,
    ProtectionRow = 107 "protection of volumes" key VolumeId,
    OriginRow = 110 "origins" key (VolumeId, VolumeSnapshotId),
    AdopterRow = 111 "adopted disk ids" key String,
    TemporaryRow = 112 "temporary snapshots" key VolumeSnapshotId,
    DiskRow = 113 "disks" key ChunkserverId,
    InvitationRow = 170 "open invitations" key String,
    InvitersRow = 171 "inviters of members" key String,
    TaskTenantRow = 172 "tenants of service tasks" key ServiceTaskId,
    TenantTasksRow = 173 "service tasks of tenants" key String,
    MaintenanceRow = 150 "hosts in maintenance" key String,
    FailoverRow = 210 "failovers" key CopysetId,
    NodeMarksRow = 211 "node marks" key (),
    NotifyTargetRow = 212 "notification targets" key String,
    FailedBackupsRow = 213 "failed backups" key (),
    ScrubOrderRow = 160 "scrub orders" key ChunkserverId,
    MetricsRow = 151 "metrics" key (),
    FormerKeysRow = 130 "former keys" key VolumeId,
    PeerRow = 180 "peers" key PeerId,
    PeerKeysRow = 181 "keys of peers" key PeerId,
    MirrorRow = 185 "mirrors" key VolumeId,
    MirroredDiskRow = 186 "mirrors by disk id" key (PeerId, String),
    MirrorGroupRow = 187 "mirrors by group" key (PeerId, u64, VolumeId),
    MirrorPolicyRow = 188 "mirror policies" key String,
    MirrorSweepRow = 189 "sweep of mirror policies" key (),
    SecondarySettingsRow = 190 "secondary settings" key PeerId,
    OpenSyncRow = 191 "open mirror syncs" key u64,
    KeptSyncRow = 192 "kept mirror syncs" key (VolumeId, VolumeSnapshotId),
    TemplateRow = 193 "templates" key (VolumeSnapshotId, PeerId),
    TemplateIdRow = 194 "templates by id" key (PeerId, String),
    SyncAliasRow = 195 "snapshots of secondaries" key VolumeSnapshotId,
    MirrorClockRow = 196 "clock of mirrors" key (),
    PoolMoveRow = 200 "pool moves" key VolumeId,
    MoveTargetRow = 201 "targets of pool moves" key VolumeId,
    SnapshotCopyRow = 202 "copies of snapshots" key VolumeSnapshotId,
    MovePinRow = 203 "snapshots of pool moves" key VolumeSnapshotId,
    RepositoryRow = 204 "repositories" key String,
    RepositorySecretsRow = 205 "secrets of repositories" key String,
    NvmeExportRow = 220 "nvme exports" key NvmeExportId,
    ExportedRow = 221 "nvme exports by content" key (VolumeId, VolumeSnapshotId),
    NvmeGatewayRow = 222 "nvme gateways" key NvmeGatewayId,
    AcceptedRiskRow = 223 "accepted risks of pools" key PoolId,
    VmRestartRow = 224 "restarts of VMs" key VolumeId,
    CompressionRow = 225 "compression of pools" key PoolId,
    CounterpartRow = 226 "counterparts" key (LayerId, PoolId, VolumeSeq),
}
