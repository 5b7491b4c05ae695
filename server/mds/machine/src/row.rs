//! The rows of the metadata store, one type per table. `docs/internals/formats/mds.md` has the byte
//! formats.
//!
//! The state machine accesses rows through [`super::tx::Tx`]. Invariants: a value is one version
//! byte followed by postcard; a new field needs a new version; table numbers are never reused;
//! golden bytes in `tests/golden/rows.txt` pin every row. Invariants that span rows are documented
//! in the modules that change them.

mod policies;
mod service_tasks;

pub use policies::{
    LastTurn, PolicyNameRow, PolicyProgressRow, PolicyRow, PolicyTimer, ProtectionRow, Run,
    RunFailure, RunPageRow, RunTask, SiteTasksRow, Track, TrackKind, VolumeGroup,
};
pub use service_tasks::{
    EndedServiceTaskRow, Lane, LaneRow, OpenServiceTaskRow, QueuedTaskRow, ServiceTaskKeyRow,
    ServiceTaskRow, ServiceTaskState, TaskTenantRow, TenantTasksRow,
};

use super::access::{MemberRow, SharedRow, UsedInvitationRow, VolumeAccessRow, WithdrawalRow};
use super::disks::DiskRow;
use super::encryption::FormerKeysRow;
use super::events::{EventRow, OpenProblemsRow};
use super::failover::FailoverRow;
use super::host_groups::HostGroupsRow;
use super::identity::NodeMarksRow;
use super::invitations::{InvitationRow, InvitersRow};
use super::key::KeyPart;
use super::maintenance::MaintenanceRow;
use super::mirrors::clock::MirrorClockRow;
use super::mirrors::{
    KeptSyncRow, MirrorGroupRow, MirrorPolicyRow, MirrorRow, MirrorSweepRow, MirroredDiskRow,
    OpenSyncRow, SecondarySettingsRow, SyncAliasRow, TemplateIdRow, TemplateRow,
};
use super::notify::{FailedBackupsRow, NotifyTargetRow};
use super::nvme::{ExportedRow, NvmeExportRow, NvmeGatewayRow};
use super::origins::{AdopterRow, OriginRow};
use super::peers::{PeerKeysRow, PeerRow};
use super::pool_moves::{MovePinRow, MoveTargetRow, PoolMoveRow, SnapshotCopyRow};
use super::pools::AcceptedRiskRow;
use super::repositories::{RepositoryRow, RepositorySecretsRow};
use super::scrubs::ScrubOrderRow;
use super::tenants::{FormerTenantRow, TenantRow};
use crate::refusal::CommandRefusal;
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, DirectoryId, LayerId, NvmeExportId, NvmeGatewayId,
    PeerId, PolicyId, PoolId, ReplicaId, SegmentIndex, ServiceTaskId, SnapshotGroupId, VolumeId,
    VolumeSeq, VolumeSnapshotId,
};
use ogee_common::limits::SECTOR_BYTES;
use ogee_common::name::Labels;
use ogee_common::owner::Owner;
use ogee_common::qos::VolumeLimits;
use ogee_disk::meta::Table;
use ogee_proto::mds;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A row of a table.
pub trait Row: Serialize + DeserializeOwned {
    type Key: KeyPart;
    const TABLE: Table;
    /// First byte of the value.
    const VERSION: u8 = 1;
}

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
}

/// How far the log is applied. Written in the batch of every entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedRow {
    /// Term and index of the last entry; `None` before the first.
    pub pos: Option<(u64, u64)>,
    /// The membership last applied, opaque.
    pub membership: Vec<u8>,
}

/// Whether all servers have metrics. Without the row, they do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsRow(pub bool);

/// The identity of the cluster, written once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRow {
    /// Random.
    pub cluster: [u8; 16],
    pub created_unix_ms: u64,
}

/// Kinds of counters; the number is the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Counter {
    /// [`DirectoryId`]; the root took 1.
    Directory = 1,
    Volume = 2,
    Layer = 3,
    Snapshot = 4,
    /// Layer tasks.
    Task = 5,
    Chunkserver = 6,
    Pool = 7,
    Copyset = 8,
    /// [`ogee_common::id::ReplicaId`]: never reused (INV).
    Replica = 9,
    /// Position in the order of deduplicated requests.
    Request = 10,
    SnapshotGroup = 11,
    ServiceTask = 16,
    Policy = 100,
    /// Position in the order in which items entered the trash.
    Trashed = 80,
    /// Numbers of MDS nodes: never reused (INV).
    MdsNode = 44,
    /// The revision of the last withdrawal.
    Withdrawal = 90,
    /// The tokens of `ogee setup` that expire by this time, in Unix milliseconds, are cancelled.
    SetupTokensVoid = 170,
    /// Raised whenever a salvage begins or ends.
    Salvage = 77,
    NvmeExport = 220,
    /// Revisions of NVMe exports, and the ids of their hosts.
    NvmeRevision = 221,
    NvmeGateway = 222,
}

/// The last id given out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterRow {
    /// 0: none yet.
    pub last: u64,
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
    /// Whole sectors.
    pub size_bytes: u64,
    pub pool: PoolId,
    /// The head layer.
    pub layer: LayerId,
    pub created_unix_ms: u64,
    /// Its first layer, which may be gone. Only a restore in place gives another one a parent in
    /// another volume.
    pub first_layer: LayerId,
    pub labels: Labels,
    /// Snapshots with a visible name.
    pub snapshots: u32,
    /// The last attach epoch given out; raised, never lowered.
    pub epoch: AttachEpoch,
    /// The epoch since which only one guest has written. Resumes and migrations keep it.
    pub boot: AttachEpoch,
    /// How often that guest had migrated at its last attach. A copy with fewer was left behind.
    pub migrations: u64,
    /// The current attach for writing.
    pub attached: Option<AttachRow>,
    /// A VM or a claim. A mapping is only in `attached`.
    pub owner: Option<Owner>,
    pub migration: Option<MigrationRow>,
}

impl VolumeRow {
    /// The boot epoch of an attach that a recovery has found.
    pub const UNKNOWN_BOOT: AttachEpoch = AttachEpoch(u64::MAX);

    pub fn attach_of(&self, holder: u64) -> Option<&AttachRow> {
        self.attached.as_ref().filter(|attached| attached.holder == holder)
    }

    pub fn migration_of(&self, holder: u64) -> Option<&MigrationRow> {
        self.migration.as_ref().filter(|record| record.holder == holder)
    }

    /// Uses up an epoch, so that no earlier guest can migrate or be restored.
    pub fn outdate_guests(&mut self) {
        self.epoch = AttachEpoch(self.epoch.0 + 1);
        self.boot = self.epoch;
        self.migration = None;
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachRow {
    pub epoch: AttachEpoch,
    /// The SDK process. 0, like `holder`, if a recovery has found the attach.
    pub client: u64,
    /// The client's description of itself, for display.
    pub description: String,
    /// Whoever knows this may resume the attach.
    pub holder: u64,
    /// Whom it is for; `None` for a tool.
    pub owner: Option<Owner>,
}

impl AttachRow {
    /// Whether it keeps the volume for an NVMe export, and no gateway has resumed it yet.
    pub const fn is_reserved(&self) -> bool {
        self.client == 0 && self.holder != 0
    }

    /// Who has the volume, for people.
    pub fn holder(&self) -> String {
        match &self.owner {
            Some(owner) => format!("{} for {owner}", self.description),
            None => self.description.clone(),
        }
    }

    /// Whether `wanted` may have the volume once this attach's client is gone.
    pub fn passes_to(&self, wanted: Option<&Owner>) -> bool {
        self.owner.as_ref().is_none_or(|owner| wanted.is_some_and(|wanted| owner.is(wanted)))
    }

    /// The refusal of a command that needs the volume detached.
    pub fn refusal(self) -> CommandRefusal {
        CommandRefusal::Attached { by: self.holder(), epoch: self.epoch }
    }
}

/// See [`crate::migration`]. All but `from` describe the destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRow {
    /// The source's attach when the migration began. The source may have resumed it since.
    pub from: AttachEpoch,
    pub holder: u64,
    pub client: u64,
    pub description: String,
    /// The name in its certificate.
    pub host: Option<String>,
}

/// Where a layer's unwritten blocks are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParentRef {
    pub layer: LayerId,
    /// The seq to read it at.
    pub seq: VolumeSeq,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRow {
    /// The volume it was made for.
    pub volume: VolumeId,
    /// Where its segments are allocated.
    pub pool: PoolId,
    /// The seq that writes carry now.
    pub seq: VolumeSeq,
    pub parent: Option<ParentRef>,
    /// Number of ancestors at creation.
    pub depth: u32,
    /// Whether it is a volume's head.
    pub head: bool,
    /// Snapshots on it, hidden ones included.
    pub snapshots: u32,
    /// Segments placed for this layer itself.
    pub segments: u32,
    /// Segments that its ancestors had placed when it was made.
    pub inherited: u32,
    /// An attach ended without a detach while this was the head: its client may still send writes.
    pub unclean: bool,
    /// Lower seqs are refused, or are being sealed, in every copyset of the layer; 0: never sealed.
    pub min_seq: VolumeSeq,
    /// Number of pending seal tasks for snapshots.
    pub seals: u32,
    /// Snapshots in state [`SnapshotState::Confirming`].
    pub confirming: u32,
    /// The layer is being deleted. Only the deletion task refers to it.
    pub dropping: bool,
    /// Its seq at the last salvage that may have changed its snapshots; 0 if there was none.
    /// A metadata recovery sets it above `seq`: see [`super::layers::skip_lost_seqs`].
    pub salvaged_at: VolumeSeq,
    /// The first of the heads that this one continues through pool moves.
    pub lineage: Option<LayerId>,
    pub hold: Option<super::holds::Hold>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRow {
    /// A copyset per chunk, in chunk order.
    pub copysets: Vec<CopysetId>,
    /// The layer's seq at placement. Children at this seq or later inherit the placement.
    pub seq: VolumeSeq,
    /// A seal task that must finish before the layer's writer may see this placement.
    pub sealing: Option<u64>,
}

impl SegmentRow {
    /// A placement with seq 0, which children at any seq inherit.
    pub const fn for_all_children(copysets: Vec<CopysetId>) -> Self {
        Self { copysets, seq: VolumeSeq(0), sealing: None }
    }
}

/// A span of layers that all their copysets have deleted. The key is its last id. Spans neither
/// overlap nor touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedLayersRow {
    pub first: LayerId,
}

/// How a snapshot was made exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// The client was quiesced.
    Quiesced,
    /// No client was attached.
    Detached,
    /// Older writes are refused by every copyset.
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
    /// This seal task must be done first.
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

/// Links a parent to a child. The key is `(parent layer, parent seq, child layer)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildRow;

/// A snapshot that the leader must settle: it is confirming, or hidden without a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsettledRow;

/// A snapshot that the leader deletes once its backup has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryRow {
    /// The task that makes the backup. Without one, a command renews the snapshot.
    pub task: Option<ServiceTaskId>,
}

/// What every copyset of a layer must do once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskKind {
    /// Refuse writes with a lower seq.
    Seal(VolumeSeq),
    DropLayer,
    /// Merge the versions in `(after, seq]` into the one in `(seq, next]`.
    DropVersion {
        /// The next older seq that is needed; 0 if none.
        after: VolumeSeq,
        /// The seq that is not needed any more.
        seq: VolumeSeq,
        /// The next newer seq that is needed.
        next: VolumeSeq,
    },
    /// Copy into the layer what it reads from its ancestors.
    Flatten {
        /// The lowest seq of the layer that is still read.
        needed: VolumeSeq,
    },
    /// Refuse clients with a lower attach epoch.
    Fence(AttachEpoch),
    /// Record that the layer has all of its restore or import.
    MarkFilled,
}

/// What happens when a task is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskEffect {
    None,
    /// The snapshot is ready.
    SnapshotReady(VolumeSnapshotId),
    /// The segment may be used.
    SegmentOpen(SegmentIndex),
    /// The layer's rows are deleted.
    LayerGone,
    /// The layer drops its parent.
    Flattened,
    /// Live reads of a former head are now refused. Only an attach after a pool move waits.
    ReadersRefused,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRow {
    pub layer: LayerId,
    pub kind: TaskKind,
    pub effect: TaskEffect,
    /// Number of copysets that have not finished.
    pub remaining: u32,
}

/// Marks a task as pending in one copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskTodoRow;

/// A layer's running flatten. See [`super::flatten`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlattenRow {
    pub task: u64,
    /// Number of copysets that the task started with.
    pub total: u32,
    pub started_unix_ms: u64,
}

/// The cached answer to a request, returned on a retry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRow {
    pub reply: Vec<u8>,
}

/// Request ids in arrival order, used to evict the oldest answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestOrderRow(pub [u8; 16]);

// Chunkservers, pools and copysets.

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkserverRow {
    /// From its superblock.
    pub uuid: [u8; 16],
    /// Its data address, `ip:port`.
    pub addr: String,
    /// Name of its pool, which may not exist yet.
    pub pool: String,
    /// Its failure domain.
    pub zone: String,
    pub host: String,
    /// Capacity at the last registration.
    pub capacity_bytes: u64,
    pub registered_unix_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkserverUuidRow(pub ChunkserverId);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRow {
    pub name: String,
    /// Replicas that each copyset should have. Moves bring the copysets there.
    pub replicas: u32,
    /// Number of copysets.
    pub copysets: u32,
    /// The number of copysets that the operator has asked for. 0: it grows with the disks.
    pub copysets_wanted: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolNameRow(pub PoolId);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRow {
    /// Its id, never reused.
    pub replica: ReplicaId,
    pub chunkserver: ChunkserverId,
    /// Whether its chunkserver has reported it. After that it is never created empty again (INV).
    pub created: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopysetRow {
    pub pool: PoolId,
    /// Counts membership changes.
    pub conf_epoch: u64,
    pub replicas: Vec<ReplicaRow>,
}

/// Marks that a chunkserver has a replica of a copyset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostedRow;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveState {
    /// The new replica is created, catches up and becomes a voter. The old one leaves.
    Adding,
    /// The new replica must be removed from the group again.
    Cancelling,
}

/// A move in progress: a copyset gains a replica, loses one, or both.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRow {
    pub removed: Option<ReplicaId>,
    pub added: Option<ReplicaRow>,
    pub state: MoveState,
    pub started_unix_ms: u64,
}

impl MoveRow {
    /// The replicas that the copyset has once the move is complete.
    pub fn members_after(&self, row: &CopysetRow) -> Vec<ReplicaRow> {
        let successor =
            |r: &ReplicaRow| if Some(r.replica) == self.removed { self.added } else { Some(*r) };
        let extra = self.added.filter(|_| self.removed.is_none());
        row.replicas.iter().filter_map(successor).chain(extra).collect()
    }

    /// The chunkserver of the new replica.
    pub fn target(&self) -> Option<ChunkserverId> {
        self.added.map(|added| added.chunkserver)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutReason {
    /// It was silent for too long. The MDS marks it in again when it reports.
    Silent,
    /// An operator marked it out.
    Asked,
    /// An operator declared it lost. It never comes back.
    Lost,
    /// Its drive keeps failing. Only an operator marks it in again.
    Failing,
    /// Its process keeps crashing. The MDS marks it in again when it has long been calm.
    Flapping,
}

impl OutReason {
    pub const fn to_wire(self) -> mds::OutReason {
        match self {
            Self::Silent => mds::OutReason::Silent,
            Self::Asked => mds::OutReason::Asked,
            Self::Lost => mds::OutReason::Lost,
            Self::Failing => mds::OutReason::Failing,
            Self::Flapping => mds::OutReason::Flapping,
        }
    }
}

/// Marks a chunkserver as out: its replicas move away, and it gets no new ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutRow {
    pub reason: OutReason,
    pub since_unix_ms: u64,
}

/// Present while rebalancing is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalancePausedRow {
    pub since_unix_ms: u64,
}

/// Which process holds a chunkserver's identity. See [`crate::identity`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IdentityRow {
    /// The process that registered last; 0 if none is known.
    pub incarnation: u64,
    /// The highest value that the disk has reported. Up to a minute stale while the process runs.
    pub high_water_mark: u64,
}

/// Bytes per second for all moves together, except rebuilds. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceLimitRow(pub u64);

// Losses. See `machine::salvage`.

/// A chunkserver that was declared lost. The row stays when the chunkserver is removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostChunkserverRow {
    /// The copysets that may have lost writes with it.
    pub copysets: Vec<CopysetId>,
    /// The newest volume at that time.
    pub last_volume: VolumeId,
}

/// Takes the place of the [`CopysetRow`] of a copyset without a survivor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCopysetRow;

/// A copyset that went back in time, and refuses clients until its leader has reported `task`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageRow {
    pub task: u64,
    /// `None` if the copyset goes on with all its members, from older copies.
    pub survivor: Option<Survivor>,
    /// The replicas from before, the survivor's old id among them.
    pub former: Vec<ReplicaRow>,
}

/// A replica from before a finished salvage. It is kept while the survivor is the only member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FallbackRow(pub ReplicaRow);

/// The replica that goes on alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    pub old: ReplicaId,
    pub new: ReplicaRow,
}

/// What a layer read through before it was flattened, nearest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerAncestryRow(pub Vec<ParentRef>);

/// A layer whose first content came from a restore or an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilledRow {
    /// The layer that has the mark: this one, or an ancestor from before a flatten.
    pub origin: LayerId,
    pub size_bytes: u64,
    /// Those that were told to record the mark.
    pub copysets: BTreeSet<CopysetId>,
    /// One of them may have lost entries since.
    pub went_back: bool,
}

// Group snapshots. See `machine::groups`.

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

// Volume options. See `machine::options`.

/// A volume's options. Volumes without a row use defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptionsRow {
    /// Bytes of a logical sector: 512 or 4,096. Never changes.
    pub sector_bytes: u32,
    pub limits: VolumeLimits,
    /// See [`crate::encryption`].
    pub key: Option<mds::WrappedKey>,
}

impl Default for VolumeOptionsRow {
    fn default() -> Self {
        Self { sector_bytes: SECTOR_BYTES, limits: VolumeLimits::NONE, key: None }
    }
}

// Layers based on a backup. See `machine::backups`.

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
    /// Clients read the repository as it was then, by its server's clock.
    pub as_of_unix_ms: Option<u64>,
}

// The metadata's version. See `machine::version`.

/// A lead: one period in which an MDS node was leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeadRow {
    /// Random, so that diverged copies of the metadata have different tags.
    pub tag: [u8; 16],
    /// The first revision that contains this row.
    pub revision: u64,
}

/// The metadata's version. Every command that changes a row raises it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRow {
    /// Number of the last lead; 0 before the first.
    pub lead: u64,
    /// Number of commands that changed something.
    pub revision: u64,
}

/// The feature level that every node must support. See [`crate::level`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelRow(pub u32);

/// Identifies a state of the metadata. Chunkservers store the newest version that they receive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataVersion {
    /// The lead that issued this version.
    pub lead: u64,
    pub tag: [u8; 16],
    pub revision: u64,
}

/// A recovery that this metadata knows of, by [`MetadataVersion::recovery`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryRow {
    /// It is part of this metadata's history.
    Own,
    /// Another MDS made it while this one went on. The disks that it has used are refused.
    Rival,
}

/// A chunkserver has seen newer metadata. The MDS refuses unsafe commands until an operator runs a
/// recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutdatedRow {
    pub chunkserver: ChunkserverId,
    pub seen: MetadataVersion,
    pub since_unix_ms: u64,
}

/// A replica that was replaced, or that an operator allowed to be deleted. The MDS orders the
/// deletion whenever a chunkserver reports the replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredRow {
    /// The replica's host. Informational.
    pub chunkserver: ChunkserverId,
}

/// A page of recovered metadata that awaits installation. See [`crate::recovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedRow {
    /// Rows in the page format of [`crate::dump`].
    pub page: Vec<u8>,
}

// Nodes of the MDS. See `machine::nodes`.

/// An MDS node, keyed by its number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MdsNodeRow {
    /// Where it listens, `ip:port`.
    pub addr: String,
    /// Random id of its data directory.
    pub instance: [u8; 16],
    /// Removal is permanent.
    pub removed: bool,
}

impl MdsNodeRow {
    /// Whether a message describes this node's data directory.
    pub fn is(&self, node: &ogee_proto::mds::MdsNode) -> bool {
        self.instance[..] == node.instance[..]
    }
}

// The trash. See `machine::trash`.

/// The trash clock: milliseconds that leaders have measured while the trash held something.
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
