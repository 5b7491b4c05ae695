//! [`CommandRefusal`]: why the state machine refused a command. It is serialized in the command's
//! answer.
//!
//! Invariants: a refused command changes nothing. Every refusal maps to one [`MdsErrorKind`] for
//! programs, and its message tells the user what to change. Raft and network failures are the
//! service's `CallError`.

use crate::access::refusal::PeerRefusal;
use crate::limits::{FLATTENS_MAX, HOSTS_PER_VOLUME_MAX, LABELS_MAX, SERVICE_TASKS_OPEN_MAX};
use crate::mirrors::refusal::MirrorRefusal;
use crate::notify::refusal::NotifyRefusal;
use crate::nvme::refusal::NvmeRefusal;
use crate::pool_moves::refusal::PoolMoveRefusal;
use crate::repositories::refusal::RepositoryRefusal;
use ogee_common::id::{
    AttachEpoch, ChunkserverId, CopysetId, LayerId, ReplicaId, SegmentIndex, ServiceTaskId,
    VolumeSeq,
};
use ogee_common::limits::{ANCESTRY_DEPTH_MAX, MDS_NODES_MAX};
use ogee_common::owner::{DiskId, Owner};
use ogee_common::size::ByteLen;
use ogee_proto::MdsErrorKind;
use serde::{Deserialize, Serialize};

/// Maximum snapshots per volume, including hidden ones. Bounds listings and the number of versions
/// that a read searches.
pub const SNAPSHOTS_PER_VOLUME_MAX: u32 = 4096;

/// Maximum names listed in an "in use" error.
pub const USERS_SHOWN_MAX: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRefusal {
    #[error("there is no volume {path:?}")]
    NoSuchVolume { path: String },
    #[error("the volume does not exist any more")]
    VolumeGone,
    #[error("there is no folder {path:?}")]
    NoSuchFolder { path: String },
    #[error("there is no snapshot {name:?} of volume {path:?}")]
    NoSuchSnapshot { path: String, name: String },
    #[error("the snapshot does not exist any more")]
    SnapshotGone,
    #[error("there is no {0}")]
    NoSuchLayer(LayerId),
    #[error("there is no {0}: ogee disk ls")]
    NoSuchChunkserver(ChunkserverId),
    #[error("there is no pool {name:?}")]
    NoSuchPool { name: String },
    #[error("there is no pool yet; create one first")]
    NoPool,
    #[error("{path:?} exists already")]
    PathTaken { path: String },
    #[error("volume {path:?} has a snapshot {name:?} already")]
    SnapshotTaken { path: String, name: String },
    #[error("pool {name:?} exists already")]
    PoolTaken { name: String },
    #[error("it has volumes: {}; see: ogee volume ls, ogee snapshot ls, ogee trash ls", list(volumes, *more))]
    PoolInUse { volumes: Vec<String>, more: bool },
    #[error("it has {present} copysets, and a pool cannot lose any; ask for {present} or more")]
    FewerCopysets { present: u32 },
    #[error("there are several pools; name one")]
    PoolNotNamed,
    #[error("{path:?} is a volume, not a folder")]
    NotAFolder { path: String },
    #[error("{path:?} is a folder, not a volume")]
    NotAVolume { path: String },
    #[error(
        "invalid size {size_bytes}: this volume needs a multiple of {sector_bytes} bytes, up to 64 TiB"
    )]
    BadSize { size_bytes: u64, sector_bytes: u32 },
    #[error("a volume cannot shrink from {} to {}", ByteLen(*from_bytes), ByteLen(*to_bytes))]
    Shrink { from_bytes: u64, to_bytes: u64 },
    #[error("{0} is beyond the end of the volume")]
    BehindEnd(SegmentIndex),
    #[error(
        "{id} holds replicas of pool {pool}, and cannot join another one before it is drained; \
         name its pool again: ogee setup --disk MOUNT-POINT --pool {pool} --start"
    )]
    PoolFixed { id: ChunkserverId, pool: String },
    #[error("attached by {by}")]
    Attached { by: String, epoch: AttachEpoch },
    #[error("attached by {by}, which was there a moment ago and may come back")]
    MaybeAttached { by: String },
    #[error("{given} is not the current attach (last: {current})")]
    Fenced { given: AttachEpoch, current: AttachEpoch },
    #[error("the cluster chooses ids; give the volume a name")]
    IdAsName,
    #[error("at most {LABELS_MAX} labels are allowed")]
    TooManyLabels,
    #[error("folder {path:?} is not empty")]
    FolderNotEmpty { path: String },
    #[error("{who} {why}")]
    Denied { who: String, why: String },
    #[error("tenant {tenant} would have {wanted}, and its quota is {limit}; see: ogee tenant ls")]
    OverQuota { tenant: String, wanted: String, limit: String },
    #[error("a volume cannot leave its tenant {0}; clone it, and flatten the clone")]
    LeavesTenant(String),
    #[error("it has volumes; see: ogee volume ls {0} -r, ogee snapshot ls, ogee trash ls")]
    TenantInUse(String),
    #[error("there is no tenant {0:?}; create it: ogee tenant create {0}")]
    NoSuchTenant(String),
    #[error("nobody has joined as {0}; see: ogee access ls")]
    NoSuchMember(String),
    #[error("a volume has at most {HOSTS_PER_VOLUME_MAX} hosts; see: ogee access group --help")]
    TooManyHosts,
    #[error(
        "{depth} layers would be below it, but at most {ANCESTRY_DEPTH_MAX} are allowed; the \
         cluster is flattening one of them automatically, so try again in a few minutes"
    )]
    TooDeep { depth: u32 },
    #[error("a volume has at most {SNAPSHOTS_PER_VOLUME_MAX} snapshots")]
    TooManySnapshots,
    #[error("snapshot {name:?} is not ready: copysets are still being sealed")]
    NotReady { name: String },
    #[error("the volume changed meanwhile ({layer}, {seq}); try again")]
    Moved { layer: LayerId, seq: VolumeSeq },
    #[error("a snapshot of the volume is being created; try again")]
    SnapshotInProgress,
    #[error("the chunkservers changed meanwhile; try again")]
    PlanOutdated,
    #[error("{0} is not in the volume's pool")]
    ForeignCopyset(CopysetId),
    #[error(
        "the disk belongs to another cluster than this MDS; keep its files, and let this host \
         join the disk's cluster: ogee setup --help"
    )]
    WrongCluster,
    #[error("the disk's identity and {0} do not belong together")]
    WrongIdentity(ChunkserverId),
    #[error("the cluster has no identity yet; try again")]
    NotFormed,
    #[error(
        "{id} has {copysets} copysets; drain it with ogee disk drain, then wait: ogee cluster moves --wait"
    )]
    ChunkserverInUse { id: ChunkserverId, copysets: u32 },
    #[error(
        "{FLATTENS_MAX} volumes are being flattened; wait for one of them, or cancel it: ogee volume flatten VOLUME --cancel"
    )]
    TooManyFlattens,
    #[error("there is no {0}; tasks that finished long ago are no longer recorded")]
    NoSuchServiceTask(ServiceTaskId),
    #[error("its key is already used by {0}, which is a different request")]
    ServiceTaskKeyTaken(ServiceTaskId),
    #[error(
        "{SERVICE_TASKS_OPEN_MAX} tasks are unfinished, which is the limit; is a snapclone running?"
    )]
    TooManyServiceTasks,
    #[error("{task} has ended or belongs to another instance (fence {fence})")]
    ServiceTaskFenced { task: ServiceTaskId, fence: u64 },
    #[error("{0} was claimed by a worker or finished in the meantime; try again")]
    ServiceTaskTaken(ServiceTaskId),
    #[error("nobody wished {0} to be cancelled")]
    ServiceTaskNotCancelled(ServiceTaskId),
    #[error("there is no policy {name:?}; see: ogee policy ls")]
    NoSuchPolicy { name: String },
    #[error("policy {name:?} exists already; choose another name, or see: ogee policy show {name}")]
    PolicyTaken { name: String },
    #[error("somebody else has changed the policy meanwhile; look at it, and try again")]
    PolicyChanged,
    #[error("a policy named TENANT/NAME keeps its tenant, and covers only that tenant's volumes")]
    PolicyChangesTenant,
    #[error(
        "it still depends on backup {backup:016x} of repository {repository:?}; wait until its hydrate task is done (ogee task ls), or start one (ogee volume hydrate)"
    )]
    Hydrating { repository: String, backup: u64 },
    #[error(
        "it has a backing backup in repository {repository:?}, which this client cannot read: \
         add the repository to the cluster (ogee repo add --help), or name a file that describes \
         it with --repo-config FILE or OGEE_REPO_CONFIG"
    )]
    NeedsBackup { repository: String },
    #[error(
        "the metadata is older than the cluster: {chunkserver} has seen newer; until it is \
         recovered nothing can be created, attached or deleted, and running guests continue: ogee \
         admin mds recover"
    )]
    Outdated { chunkserver: ChunkserverId },
    #[error("{replica} belongs to {copyset}, which needs it")]
    ReplicaNeeded { copyset: CopysetId, replica: ReplicaId },
    #[error("the recovery was given up or has another number; begin again: ogee admin mds recover")]
    RecoveryGone,
    #[error("the metadata is as new as the cluster: there is nothing to recover")]
    NotOutdated,
    #[error(
        "{addr} is the address of {id} (host {host}), but this chunkserver has an empty data \
         folder: is its disk mounted?"
    )]
    AddressTaken { id: ChunkserverId, addr: String, host: String },
    #[error("there is no MDS node {0}; see: ogee admin mds ls")]
    NoSuchMdsNode(u32),
    #[error("MDS node {0} was removed from the cluster")]
    MdsNodeRemoved(u32),
    #[error("MDS node {0} is the last one")]
    LastMdsNode(u32),
    #[error("there are {MDS_NODES_MAX} MDS nodes already; remove one first: ogee admin mds rm")]
    TooManyMdsNodes,
    #[error("it is not in the trash; see: ogee trash ls")]
    NotInTrash,
    #[error("{0} was declared lost; its disk can only come back empty, with --new-disk")]
    DeclaredLost(ChunkserverId),
    #[error(
        "the volume belongs to {owner}; use a clone of it, or if that owner no longer needs it: \
         ogee volume hand-over id:{volume} --to-nobody"
    )]
    Owned { owner: Owner, volume: u64 },
    #[error(
        "{guest} is migrating to {to}; wait until that has ended, or if the guest runs nowhere: \
         ogee volume detach VOLUME"
    )]
    Migrating { guest: String, to: String },
    #[error("no guest has the volume attached, so none can migrate here; boot the guest instead")]
    NoMigrationSource,
    #[error(
        "the volume was rolled back, taken or opened for writing since this guest had it, and \
         the guest's caches would damage it"
    )]
    StaleGuest,
    #[error("this client does not have the volume attached any more")]
    NotAttached,
    #[error(
        "the disk belongs to cluster {wanted:016x}, and this is cluster {found:016x}; check --mds, \
         or if it was restored here, see: ogee volume adopt --help"
    )]
    OtherCluster { wanted: u64, found: u64 },
    #[error("the new content in {path:?} {why}")]
    UnfitContent { path: String, why: String },
    #[error("there is no group {0:?}; see: ogee access group ls")]
    NoSuchGroup(String),
    #[error(
        "a guest on {host} uses {path}, or migrates there with it; move or stop that guest first, \
         or if the host is dead: ogee volume detach {path}"
    )]
    HostInUse { host: String, path: String },
    #[error(
        "the recovered metadata does not say which guest has the volume; on the guest's host, \
         run: systemctl reload ogee-host"
    )]
    UnknownBoot,
    #[error("the volume cannot get disk id {disk}: {why}")]
    CannotAdopt { disk: DiskId, why: String },
    #[error("tenant {tenant} {why}")]
    TenantLimit { tenant: String, why: String },
    #[error("there is no open invitation {0:?}; see: ogee access invitations, ogee access ls")]
    NoSuchInvitation(String),
    #[error("the volume is encrypted with key {key}, which this client has not used")]
    Encrypted { key: String },
    #[error("the volume does not have this data key")]
    OtherDataKey,
    #[error(
        "the volume has too many former keys; wait for its time in the trash to pass, or ask an \
         admin to add --now"
    )]
    TooManyRekeys,
    #[error("{0}")]
    NotHeld(HoldFailure),
    #[error(transparent)]
    Peer(PeerRefusal),
    #[error(transparent)]
    PoolMove(PoolMoveRefusal),
    #[error(transparent)]
    Mirror(MirrorRefusal),
    #[error(transparent)]
    Nvme(NvmeRefusal),
    #[error(transparent)]
    Notify(NotifyRefusal),
    #[error(transparent)]
    Repository(RepositoryRefusal),
}

/// Joins names, and marks that there are `more`.
pub fn list(names: &[String], more: bool) -> String {
    let dots = if more { ", ..." } else { "" };
    format!("{}{dots}", names.join(", "))
}

impl CommandRefusal {
    /// `why` continues a sentence that begins with `who`.
    pub fn denied(who: &impl ToString, why: &str) -> Self {
        Self::Denied { who: who.to_string(), why: why.to_owned() }
    }

    pub const fn kind(&self) -> MdsErrorKind {
        use MdsErrorKind as Kind;
        match self {
            Self::NoSuchVolume { .. }
            | Self::VolumeGone
            | Self::NoSuchFolder { .. }
            | Self::NoSuchSnapshot { .. }
            | Self::SnapshotGone
            | Self::NoSuchLayer(_)
            | Self::NoSuchChunkserver(_)
            | Self::NoSuchPool { .. }
            | Self::NoSuchServiceTask(_)
            | Self::NoSuchPolicy { .. }
            | Self::NoSuchMdsNode(_)
            | Self::NotInTrash
            | Self::OtherCluster { .. }
            | Self::NoSuchTenant(_)
            | Self::NoSuchMember(_)
            | Self::NoSuchInvitation(_)
            | Self::NoSuchGroup(_)
            | Self::NoPool => Kind::NotFound,
            Self::Encrypted { .. } | Self::OtherDataKey => Kind::NeedsKey,
            Self::TooManyRekeys => Kind::Limit,
            Self::PoolMove(refusal) => refusal.kind(),
            Self::Mirror(refusal) => refusal.kind(),
            Self::Nvme(refusal) => refusal.kind(),
            Self::Notify(refusal) => refusal.kind(),
            Self::Peer(why) => why.kind(),
            Self::Repository(why) => why.kind(),
            Self::PathTaken { .. }
            | Self::SnapshotTaken { .. }
            | Self::PoolTaken { .. }
            | Self::PolicyTaken { .. }
            | Self::ServiceTaskKeyTaken(_) => Kind::AlreadyExists,
            Self::PoolNotNamed
            | Self::IdAsName
            | Self::PolicyChangesTenant
            | Self::UnfitContent { .. }
            | Self::LeavesTenant(_)
            | Self::FewerCopysets { .. }
            | Self::NotAFolder { .. }
            | Self::NotAVolume { .. }
            | Self::BadSize { .. }
            | Self::Shrink { .. }
            | Self::BehindEnd(_)
            | Self::ServiceTaskNotCancelled(_)
            | Self::NeedsBackup { .. }
            | Self::RecoveryGone
            | Self::NotOutdated
            | Self::DeclaredLost(_)
            | Self::ForeignCopyset(_) => Kind::InvalidArgument,
            Self::Attached { .. } | Self::Migrating { .. } | Self::HostInUse { .. } => {
                Kind::Attached
            }
            Self::Fenced { .. }
            | Self::NoMigrationSource
            | Self::StaleGuest
            | Self::UnknownBoot
            | Self::NotAttached
            | Self::ServiceTaskFenced { .. } => Kind::Fenced,
            Self::PoolInUse { .. }
            | Self::FolderNotEmpty { .. }
            | Self::Hydrating { .. }
            | Self::ReplicaNeeded { .. }
            | Self::LastMdsNode(_)
            | Self::TenantInUse(_)
            | Self::PolicyChanged
            | Self::NotHeld(_)
            | Self::Owned { .. }
            | Self::CannotAdopt { .. }
            | Self::PoolFixed { .. }
            | Self::ChunkserverInUse { .. } => Kind::InUse,
            Self::Denied { .. } => Kind::Denied,
            Self::TooDeep { .. }
            | Self::TooManySnapshots
            | Self::TooManyLabels
            | Self::TooManyHosts
            | Self::OverQuota { .. }
            | Self::TenantLimit { .. }
            | Self::TooManyFlattens
            | Self::TooManyServiceTasks
            | Self::TooManyMdsNodes => Kind::Limit,
            Self::WrongCluster
            | Self::WrongIdentity(_)
            | Self::AddressTaken { .. }
            | Self::MdsNodeRemoved(_) => Kind::WrongCluster,
            Self::MaybeAttached { .. }
            | Self::NotReady { .. }
            | Self::Moved { .. }
            | Self::SnapshotInProgress
            | Self::PlanOutdated
            | Self::ServiceTaskTaken(_)
            | Self::NotFormed => Kind::Unavailable,
            Self::Outdated { .. } => Kind::Outdated,
        }
    }
}

/// Why a volume cannot switch now. A later hold may succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum HoldFailure {
    #[error(
        "the volume's client does not answer (if its guest is dead: ogee volume detach VOLUME)"
    )]
    Silent,
    #[error("the last changes could not be copied within a short pause")]
    Expired,
    #[error("the volume's client does not reach the chunkservers of both pools")]
    NoDataPath,
    #[error("the volume was attached, detached or rolled back during the last step")]
    Changed,
    #[error("the volume's guest is migrating to another host")]
    Migrating,
    #[error("some copysets have not fenced the volume's former client yet")]
    Unfenced,
}
