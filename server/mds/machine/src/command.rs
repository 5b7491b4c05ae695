//! The commands in the MDS's Raft log, and their answers. Format: one version byte, then postcard.
//! See `docs/internals/formats/mds.md` and the golden bytes in `tests/golden/commands.txt`.
//!
//! Invariant: a command carries every nondeterministic input (time, random choices, client
//! liveness), so it produces the same rows on every replica. The service has validated all names.

use super::attach::{Applicant, AttachWay};
use super::identity::IdentityCommand;
use super::maintenance::MaintenanceCommand;
use super::namespace::VolumeSelector;
use super::nodes::NodeCommand;
use super::origins::OriginRow;
use super::policies::PolicyCommand;
use super::pools::PoolCommand;
use super::recovery::RecoveryCommand;
use super::row::{
    BackupRow, Consistency, MetadataVersion, OutReason, ServiceTaskRow, VolumeOptionsRow,
};
use super::salvage::SalvageCommand;
use super::service_tasks::ServiceTaskCommand;
use super::trash::TrashCommand;
use crate::refusal::CommandRefusal;
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, LayerId, NvmeExportId, PolicyId, PoolId, ReplicaId,
    SegmentIndex, ServiceTaskId, SnapshotGroupId, VolumeId, VolumeSeq, VolumeSnapshotId,
};
use ogee_common::name::Labels;
use ogee_common::owner::{DiskId, Origin, Owner};
use ogee_common::qos::{LimitChanges, VolumeLimits};
use serde::{Deserialize, Serialize};

pub(crate) const COMMAND_VERSION: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The leader's wall clock.
    pub now_unix_ms: u64,
    /// Request id chosen by the client. A retry gets the original answer.
    pub request: Option<[u8; 16]>,
    /// Who has asked for it; `None` for the MDS itself, and without TLS.
    pub caller: Option<ogee_proto::access::Principal>,
    pub command: Command,
}

/// The state that the leader saw when it proposed a snapshot. The command fails if it has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedHead {
    /// The head layer.
    pub layer: LayerId,
    pub seq: VolumeSeq,
    /// The attach that was quiesced or bypassed; `None` if the volume is detached.
    pub attached: Option<AttachEpoch>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPart {
    pub volume: VolumeId,
    /// Empty: hidden.
    pub name: String,
    pub expected: ExpectedHead,
    pub consistency: Consistency,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackPart {
    pub path: String,
    pub snapshot: String,
    /// The attach that the caller agreed to end.
    pub ends: Option<AttachEpoch>,
    /// For how long the trash keeps the volume's former content, if at all.
    pub keep_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// From its superblock.
    pub uuid: [u8; 16],
    /// From its superblock; 0 on a new disk.
    pub id: ChunkserverId,
    /// From its superblock; `None` on a new disk.
    pub cluster: Option<[u8; 16]>,
    /// Data address.
    pub addr: String,
    pub pool: String,
    /// Failure domain.
    pub zone: String,
    pub host: String,
    pub capacity_bytes: u64,
}

/// A state machine command. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Gives the cluster its identity, once.
    FormCluster { cluster: [u8; 16] },
    /// Creates an empty volume.
    CreateVolume {
        path: String,
        size_bytes: u64,
        create_parents: bool,
        pool: String,
        options: VolumeOptionsRow,
        labels: Labels,
    },
    /// Deletes a volume or an empty folder. With `takes`, even an attached volume.
    DeleteVolume { takes: bool, path: String },
    /// Moves a volume.
    RenameVolume { path: String, new_path: String, create_parents: bool },
    /// Grows a volume.
    ExtendVolume { path: String, size_bytes: u64 },
    /// Creates a snapshot. Without a name it is a hidden snapshot for a clone.
    CreateSnapshot {
        volume: VolumeId,
        name: Option<String>,
        expected: ExpectedHead,
        consistency: Consistency,
    },
    /// The quiesce lasted until the snapshot was committed.
    ConfirmSnapshot { snapshot: VolumeSnapshotId },
    /// The quiesce may have broken, so seal the layer instead.
    SealSnapshot { snapshot: VolumeSnapshotId },
    /// Deletes a snapshot by name.
    DeleteSnapshot { path: String, name: String },
    /// Removes a hidden snapshot that nothing refers to.
    ReapSnapshot { snapshot: VolumeSnapshotId },
    /// Creates a volume from a snapshot.
    CloneVolume {
        snapshot: VolumeSnapshotId,
        new_path: String,
        create_parents: bool,
        /// `None`: that of the snapshot.
        size_bytes: Option<u64>,
        labels: Labels,
    },
    /// Rolls each volume back to one of its snapshots: all of them or none.
    RollbackVolumes { parts: Vec<RollbackPart> },
    /// Attaches for writing.
    AttachVolume { volume: VolumeSelector, applicant: Applicant, way: AttachWay },
    /// Ends the attach or the migration of a holder.
    ReleaseVolume { volume: VolumeId, holder: u64 },
    /// Ends an attach. With `unclean`, its client abandoned writes with an unknown outcome.
    DetachVolume { volume: VolumeId, epoch: AttachEpoch, unclean: bool },
    /// Places a segment.
    AllocateSegment {
        volume: VolumeId,
        epoch: AttachEpoch,
        layer: LayerId,
        index: SegmentIndex,
        copysets: Vec<CopysetId>,
    },
    /// These replicas exist on their disks.
    ReplicasCreated { replicas: Vec<(CopysetId, ReplicaId)> },
    /// These copysets have done these tasks.
    TasksDone { done: Vec<(u64, CopysetId)> },
    /// See [`super::pools`].
    Pool(PoolCommand),
    /// Atomically snapshots several volumes at one consistency point.
    CreateGroup { parts: Vec<GroupPart> },
    /// Confirms that a group snapshot is exact.
    ConfirmGroup { group: SnapshotGroupId },
    /// Deletes a group snapshot that may not be exact. A no-op for a confirmed group.
    DropGroup { group: SnapshotGroupId },
    /// Marks a chunkserver out, or back in with `None`.
    SetOut { chunkserver: ChunkserverId, reason: Option<OutReason> },
    /// Starts to add a replica on `to`, in the place of `removed` if there is one.
    StartMove { copyset: CopysetId, conf_epoch: u64, removed: Option<ReplicaId>, to: ChunkserverId },
    /// Starts to cancel a move.
    CancelMove { copyset: CopysetId, added: ReplicaId },
    /// The Raft group has committed the new membership.
    FinishMove { copyset: CopysetId, added: ReplicaId },
    /// The Raft group is back to its old membership.
    EndMove { copyset: CopysetId, added: ReplicaId },
    /// Forgets a chunkserver that is out and has no replicas.
    RemoveChunkserver { chunkserver: ChunkserverId },
    /// Starts or cancels flattening a volume's head.
    FlattenVolume { path: String, cancels: bool },
    /// Sets some limits of a volume.
    SetLimits { path: String, changes: LimitChanges },
    /// See [`super::service_tasks`].
    ServiceTask(ServiceTaskCommand),
    /// See [`super::policies`].
    Policy(PolicyCommand),
    /// Creates a volume based on a backup.
    CreateLazyVolume {
        path: String,
        size_bytes: u64,
        create_parents: bool,
        pool: String,
        options: VolumeOptionsRow,
        labels: Labels,
        backup: BackupRow,
        /// The volume's segments cycle through these placements.
        placements: Vec<Vec<CopysetId>>,
        /// Makes it a clone, with this snapshot's pool and sector size.
        parent: Option<VolumeSnapshotId>,
    },
    /// A layer no longer needs its backup, if the counter of `salvages` still has this value.
    CompleteBackup { layer: LayerId, salvages: u64 },
    /// A node became leader. Its metadata versions carry this random tag; see [`super::version`].
    BeginLead { tag: [u8; 16] },
    /// A chunkserver has seen newer metadata than this.
    NoteOutdated { chunkserver: ChunkserverId, seen: MetadataVersion },
    /// The operator allows an orphan replica to be deleted.
    DeleteOrphan { chunkserver: ChunkserverId, copyset: CopysetId, replica: ReplicaId },
    /// See [`super::recovery`].
    Recovery(RecoveryCommand),
    /// See [`super::identity`].
    Identity(IdentityCommand),
    /// Changes the MDS membership.
    MdsNode(NodeCommand),
    /// Flattens this layer to shorten a long chain, if [`super::flatten::is_due`].
    FlattenLayer { layer: LayerId },
    /// Raises the cluster's feature level. Older builds cannot apply this and stop.
    RaiseLevel { level: u32 },
    /// See [`super::trash`].
    Trash(TrashCommand),
    /// Pauses or resumes rebalancing. Rebuilds continue.
    PauseRebalance { paused: bool },
    /// Limits moves for balance and drains. 0 lifts the limit.
    LimitRebalance { bytes_per_second: u64 },
    /// These are the cluster's problems now; see [`super::events`].
    RecordProblems { problems: Vec<super::events::RecordedProblem> },
    /// Starts a move that only removes a replica, or names another replica for it.
    StartRemoval { copyset: CopysetId, conf_epoch: u64, removed: ReplicaId },
    /// The Raft group has committed a membership without this replica.
    FinishRemoval { copyset: CopysetId, conf_epoch: u64, removed: ReplicaId },
    /// Ends the attach `ends` without its client, and fences that client.
    TakeVolume { volume: VolumeId, ends: Option<AttachEpoch>, cancels: Option<u64> },
    /// See [`super::salvage`].
    Salvage(SalvageCommand),
    /// Changes the labels of a volume, or of one of its snapshots.
    SetLabels { path: String, snapshot: Option<String>, set: Labels, remove: Vec<String> },
    /// See [`super::access`].
    Access(super::access::AccessCommand),
    /// A task deletes something by itself; see [`super::events`].
    RecordDeletion(super::events::RecordedDeletion),
    /// See [`super::migration::begin`].
    BeginMigration {
        volume: VolumeId,
        to: Applicant,
        boot: Option<AttachEpoch>,
        replaces: Option<u64>,
    },
    /// See [`super::owners::hand_over`].
    HandOverVolume { path: String, to: Option<Owner>, only_if_free: bool },
    /// See [`super::replacement`].
    ReplaceContent(super::replacement::Replacement),
    /// Makes the source of a replacement.
    StageContent(super::replacement::StagedContent),
    /// See [`super::origins::set`].
    SetOrigin { volume: VolumeId, snapshot: VolumeSnapshotId, origin: Origin },
    /// See [`super::origins::adopt`].
    AdoptDisk { volume: VolumeId, disk: DiskId },
    /// Begins or ends the maintenance of a host.
    Maintenance(MaintenanceCommand),
    /// See [`super::scrubs`].
    OrderScrub { chunkservers: Vec<ChunkserverId>, order: super::scrubs::ScrubOrderRow },
    /// See [`super::encryption`].
    Rekey { volume: VolumeId, key: ogee_proto::mds::WrappedKey, keep_ms: Option<u64> },
    /// See [`super::disks`].
    Disk(super::disks::DiskCommand),
    /// Switches the metrics of all servers on or off.
    SetMetrics { on: bool },
    /// Allows one switch to another pool. See [`super::holds`].
    BeginHold { volume: VolumeId, token: u64 },
    /// Forbids that switch, unless it has happened.
    EndHold { volume: VolumeId, token: u64 },
    /// See [`super::peers`].
    Peer(Box<super::peers::PeerCommand>),
    /// See [`super::failover`].
    Failover(Vec<super::failover::FailoverChange>),
    /// See [`super::pool_moves`].
    PoolMove(super::pool_moves::PoolMoveCommand),
    /// See [`super::mirrors`].
    Mirror(Box<super::mirrors::MirrorCommand>),
    /// See [`super::nvme`].
    Nvme(Box<super::nvme::NvmeCommand>),
    /// See [`super::notify`].
    Notify(Box<super::notify::NotifyCommand>),
    /// See [`super::repositories`].
    Repository(Box<super::repositories::RepositoryCommand>),
}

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
    MirrorSync(super::mirrors::syncs::BegunSync),
    /// The export that was made or changed.
    NvmeExport(NvmeExportId),
}

/// A volume as callers see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeInfo {
    pub id: VolumeId,
    pub path: String,
    pub tenant: Option<String>,
    /// Its tenant's.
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
    /// As in a disk id.
    pub cluster: u64,
    pub owner: Option<Owner>,
    /// The source's epoch, and the destination's description.
    pub migration: Option<(AttachEpoch, String)>,
    pub attached_by: Option<String>,
    pub depth: u32,
    pub pool: PoolId,
    pub origin: Option<OriginRow>,
    /// The head layer before any pool move.
    pub lineage: LayerId,
    /// The task that moves it, and the name of its new pool.
    pub pool_move: Option<(ServiceTaskId, String)>,
    pub mirror_role: Option<super::mirrors::MirrorRole>,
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
    /// As in a disk id.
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
    /// The bottom layer and its backup, if it has one. Grants are never stored, so their format may
    /// change.
    pub backup: Option<(LayerId, BackupRow)>,
}

pub type Answer = Result<CommandOutcome, CommandRefusal>;

#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("empty")]
    Empty,
    /// Written in another format.
    #[error("version {0}, this build knows {COMMAND_VERSION}")]
    Version(u8),
    #[error("malformed")]
    Malformed(#[from] postcard::Error),
    #[error("trailing bytes")]
    Trailing,
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(value, vec![COMMAND_VERSION]).expect("plain data always encodes")
}

fn decode<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    let (version, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    if *version != COMMAND_VERSION {
        return Err(DecodeError::Version(*version));
    }
    let (value, rest) = postcard::take_from_bytes(body)?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing) }
}

impl Envelope {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Decodes a log entry. On failure, such as an entry from a newer build, the replica stops.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode(bytes)
    }
}

pub(crate) fn encode_answer(answer: &Answer) -> Vec<u8> {
    encode(answer)
}

pub fn decode_answer(bytes: &[u8]) -> Result<Answer, DecodeError> {
    decode(bytes)
}
