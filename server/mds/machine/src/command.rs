//! The commands in the MDS's Raft log, and their answers. Format: one version byte, then postcard.
//! See `docs/internals/formats/mds.md` and the golden bytes in `tests/golden/commands.txt`.
//!
//! Invariant: a command carries every nondeterministic input (time, random choices, client
//! liveness), so it produces the same rows on every replica. The service has validated all names.

use crate::access::commands::AccessCommand;
use crate::access::pairing::PeerCommand;
use crate::attach::{Applicant, AttachWay, ExpectedHead};
use crate::chunkservers::disks::DiskCommand;
use crate::chunkservers::identity::IdentityCommand;
use crate::chunkservers::maintenance::MaintenanceCommand;
use crate::chunkservers::rows::ScrubOrderRow;
use crate::cluster::events::{RecordedDeletion, RecordedProblem};
use crate::cluster::nodes::NodeCommand;
use crate::cluster::rows::MetadataVersion;
use crate::codec;
use crate::codec::DecodeError;
use crate::mirrors::commands::MirrorCommand;
use crate::notify::NotifyCommand;
use crate::nvme::commands::NvmeCommand;
use crate::outcome::CommandOutcome;
use crate::placement::failover::FailoverChange;
use crate::placement::pools::PoolCommand;
use crate::placement::rows::OutReason;
use crate::placement::salvage::SalvageCommand;
use crate::policies::commands::PolicyCommand;
use crate::pool_moves::commands::PoolMoveCommand;
use crate::recovery::RecoveryCommand;
use crate::refusal::CommandRefusal;
use crate::repositories::RepositoryCommand;
use crate::service_tasks::commands::ServiceTaskCommand;
use crate::snapshots::clones::RollbackPart;
use crate::snapshots::groups::GroupPart;
use crate::snapshots::rows::Consistency;
use crate::vms::VmCommand;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::replacement::{Replacement, StagedContent};
use crate::volumes::rows::{BackupRow, VolumeOptionsRow};
use crate::volumes::trash::TrashCommand;
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, LayerId, ReplicaId, SegmentIndex, SnapshotGroupId,
    VolumeId, VolumeSnapshotId,
};
use ogee_common::name::Labels;
use ogee_common::owner::{DiskId, Origin, Owner};
use ogee_common::qos::LimitChanges;
use serde::{Deserialize, Serialize};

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
        /// `None` means the size of the snapshot.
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
    /// See [`crate::placement::pools`].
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
    /// See [`crate::service_tasks`].
    ServiceTask(ServiceTaskCommand),
    /// See [`crate::policies`].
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
        /// The copysets for the volume's segments. The segments use these placements in rotation.
        placements: Vec<Vec<CopysetId>>,
        /// Makes it a clone, with this snapshot's pool and sector size.
        parent: Option<VolumeSnapshotId>,
    },
    /// Records that a lazily restored layer no longer needs its backup. Fails if the salvage
    /// counter no longer equals `salvages`.
    CompleteBackup { layer: LayerId, salvages: u64 },
    /// A node became leader. Its metadata versions carry this random tag; see
    /// [`crate::cluster::version`].
    BeginLead { tag: [u8; 16] },
    /// A chunkserver has seen newer metadata than this.
    NoteOutdated { chunkserver: ChunkserverId, seen: MetadataVersion },
    /// The operator allows an orphan replica to be deleted.
    DeleteOrphan { chunkserver: ChunkserverId, copyset: CopysetId, replica: ReplicaId },
    /// See [`crate::recovery`].
    Recovery(RecoveryCommand),
    /// See [`crate::chunkservers::identity`].
    Identity(IdentityCommand),
    /// Changes the MDS membership.
    MdsNode(NodeCommand),
    /// Flattens this layer to shorten a long chain, if [`crate::layers::flatten::is_due`].
    FlattenLayer { layer: LayerId },
    /// Raises the cluster's feature level. Older builds cannot apply this and stop.
    RaiseLevel { level: u32 },
    /// See [`crate::volumes::trash`].
    Trash(TrashCommand),
    /// Pauses or resumes rebalancing. Rebuilds continue.
    PauseRebalance { paused: bool },
    /// Limits the bandwidth of moves for rebalancing and draining. 0 removes the limit.
    LimitRebalance { bytes_per_second: u64 },
    /// These are the cluster's problems now; see [`crate::cluster::events`].
    RecordProblems { problems: Vec<RecordedProblem> },
    /// Starts a move that only removes a replica, or changes which replica such a move removes.
    StartRemoval { copyset: CopysetId, conf_epoch: u64, removed: ReplicaId },
    /// The Raft group has committed a membership without this replica.
    FinishRemoval { copyset: CopysetId, conf_epoch: u64, removed: ReplicaId },
    /// Ends the attach `ends` without its client, and fences that client.
    TakeVolume { volume: VolumeId, ends: Option<AttachEpoch>, cancels: Option<u64> },
    /// See [`crate::placement::salvage`].
    Salvage(SalvageCommand),
    /// Changes the labels of a volume, or of one of its snapshots.
    SetLabels { path: String, snapshot: Option<String>, set: Labels, remove: Vec<String> },
    /// See [`crate::access`].
    Access(AccessCommand),
    /// Records that a task has deleted something automatically; see [`crate::cluster::events`].
    RecordDeletion(RecordedDeletion),
    /// See [`crate::attach::migration::begin`].
    BeginMigration {
        volume: VolumeId,
        to: Applicant,
        boot: Option<AttachEpoch>,
        replaces: Option<u64>,
    },
    /// See [`crate::volumes::owners::hand_over`].
    HandOverVolume { path: String, to: Option<Owner>, only_if_free: bool },
    /// See [`crate::volumes::replacement`].
    ReplaceContent(Replacement),
    /// Creates the staging volume whose content will replace that of another volume.
    StageContent(StagedContent),
    /// See [`crate::volumes::adoption::set`].
    SetOrigin { volume: VolumeId, snapshot: VolumeSnapshotId, origin: Origin },
    /// See [`crate::volumes::adoption::adopt`].
    AdoptDisk { volume: VolumeId, disk: DiskId },
    /// Begins or ends the maintenance of a host.
    Maintenance(MaintenanceCommand),
    /// See [`crate::chunkservers::scrubs`].
    OrderScrub { chunkservers: Vec<ChunkserverId>, order: ScrubOrderRow },
    /// See [`crate::volumes::encryption`].
    Rekey { volume: VolumeId, key: ogee_proto::mds::WrappedKey, keep_ms: Option<u64> },
    /// See [`crate::chunkservers::disks`].
    Disk(DiskCommand),
    /// Switches the metrics of all servers on or off.
    SetMetrics { on: bool },
    /// Begins a write hold, which allows one switch to another pool. See [`crate::attach::holds`].
    BeginHold { volume: VolumeId, token: u64 },
    /// Ends a write hold, so that its switch is refused if it has not happened yet.
    EndHold { volume: VolumeId, token: u64 },
    /// See [`crate::access::peers`].
    Peer(Box<PeerCommand>),
    /// See [`crate::placement::failover`].
    Failover(Vec<FailoverChange>),
    /// See [`crate::pool_moves`].
    PoolMove(PoolMoveCommand),
    /// See [`crate::mirrors`].
    Mirror(Box<MirrorCommand>),
    /// See [`crate::nvme`].
    Nvme(Box<NvmeCommand>),
    /// See [`crate::notify`].
    Notify(Box<NotifyCommand>),
    /// See [`crate::repositories`].
    Repository(Box<RepositoryCommand>),
    /// See [`crate::vms`].
    Vm(Box<VmCommand>),
}

pub type Answer = Result<CommandOutcome, CommandRefusal>;

impl Envelope {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes a log entry. On failure, such as an entry from a newer build, the replica stops.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(bytes)
    }
}

pub(crate) fn encode_answer(answer: &Answer) -> Vec<u8> {
    codec::encode(answer)
}

pub fn decode_answer(bytes: &[u8]) -> Result<Answer, DecodeError> {
    codec::decode(bytes)
}
