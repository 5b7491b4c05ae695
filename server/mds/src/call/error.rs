//! [`CallError`]: why a call failed. This is the only mapping of [`MdsErrorKind`] to gRPC codes.
//!
//! | kind | code | | kind | code |
//! | --- | --- | --- | --- | --- |
//! | not-found | NOT_FOUND | | denied | PERMISSION_DENIED |
//! | already-exists | ALREADY_EXISTS | | no-space | RESOURCE_EXHAUSTED |
//! | invalid-argument | INVALID_ARGUMENT | | limit | OUT_OF_RANGE |
//! | attached | FAILED_PRECONDITION | | not-leader | FAILED_PRECONDITION |
//! | fenced | ABORTED | | wrong-cluster | UNAUTHENTICATED |
//! | in-use | FAILED_PRECONDITION | | unavailable | UNAVAILABLE |
//! | outdated | FAILED_PRECONDITION | | needs-confirmation | FAILED_PRECONDITION |
//! | needs-key | PERMISSION_DENIED | | | |
//!
//! Invariants: every error carries its machine-readable kind in [`ERROR_METADATA`]. A follower also
//! sends the leader's address, empty if unknown. The message is the human-readable chain of causes.

use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_common::name::NameError;
use ogee_common::size::ByteLen;
use ogee_mds_machine::Halt;
use ogee_mds_machine::codec::DecodeError;
use ogee_mds_machine::nvme::refusal::NvmeRefusal;
use ogee_mds_machine::recovery::dump::DumpError;
use ogee_mds_machine::refusal;
use ogee_mds_machine::refusal::{CommandRefusal, USERS_SHOWN_MAX};
use ogee_mds_machine::tx::RowError;
use ogee_mds_planners::placement::PlacementError;
use ogee_proto::{ERROR_METADATA, LEADER_METADATA, MdsErrorKind};
use ogee_raft::RaftError;
use std::error::Error;
use std::time::Duration;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

/// The result of a call, or of a part of it.
pub(crate) type Result<T, E = CallError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Refused(Box<CommandRefusal>),
    #[error("bad {what}")]
    Name {
        what: &'static str,
        #[source]
        source: NameError,
    },
    #[error("bad host NQN")]
    HostNqn(#[source] ogee_common::nvme::NqnError),
    #[error("bad {what}: {wanted}")]
    Argument { what: &'static str, wanted: &'static str },
    /// Holds what the change would cost, as [`crate::policies::losses::Losses`] has worded it.
    #[error("{0}")]
    NeedsConfirmation(String),
    #[error("volume {path:?} is named twice")]
    Twice { path: String },
    #[error("at most {max} {what} in one call")]
    TooMany { what: &'static str, max: usize },
    #[error("this cluster runs without certificates; see the guide: security.md")]
    NoTls,
    #[error("issue a certificate")]
    Issue(#[source] Box<ogee_network::net::TlsError>),
    #[error(
        "{0} is a running storage host; drain its disks and stop it first: ogee host drain --help"
    )]
    RevokesStorage(String),
    #[error("plan copysets")]
    Placement(#[source] PlacementError),
    #[error("the new replicas need {}, and the other zones lack the room; first run: ogee disk add DEVICE", ByteLen(*bytes))]
    NoRoomForReplicas { bytes: u64 },
    #[error("not all of its disks have reported their space; start any that are down, and retry")]
    RoomUnknown,
    /// Every copyset needs a disk that is full.
    #[error("no copyset has room for another segment")]
    NoRoom,
    /// No copyset has a majority of its chunkservers up.
    #[error("no copyset is reachable now")]
    NoCopyset,
    #[error("a replica is down or behind, so the volume keeps its backup")]
    ReplicaBehind,
    #[error("this MDS node does not lead")]
    NotLeader { leader: String },
    #[error(
        "the MDS has no majority: node {node} cannot reach {}; start them, or if they are lost \
         permanently, see: ogee admin mds recover --help",
        list(missing.iter())
    )]
    NoMajority { node: u32, missing: Vec<String> },
    /// Distinct from a plain loss of the majority: the other nodes are running, so advising a
    /// recovery would be wrong.
    #[error(
        "the MDS has no majority: the clocks of node {node} and {} differ by weeks or more, so \
         certificates are refused; on the host whose clock is wrong: timedatectl set-ntp true",
        list(others.iter())
    )]
    ClocksDiffer { node: u32, others: Vec<String> },
    /// Raft did not accept or finish the command.
    #[error("replicate the command")]
    Raft(#[source] RaftError),
    #[error("{what} took longer than {limit:?}; it may still happen")]
    TimedOut { what: &'static str, limit: Duration },
    /// Two or more clients of a group did not quiesce, so they have no consistency point.
    #[error(
        "the clients of {} do not answer; a group snapshot can bypass only one such client: stop or \
         restart the others, or leave their volumes out; for a client that is dead: ogee volume \
         detach VOLUME",
        list(volumes.iter().map(|path| format!("{path:?}")))
    )]
    Unreachable { volumes: Vec<String> },
    /// A quiesce in a group broke before the consistency point.
    #[error("a client connected or disconnected while writes were paused; try again")]
    QuiesceBroken,
    /// Nodes of an older build could not read the command.
    #[error(
        "this works once all daemons are upgraded and the upgrade is finalised; see: ogee cluster upgrade"
    )]
    NotFinalised,
    /// The upgrade cannot be finalised: these daemons run an older build.
    #[error("{} of an older version: upgrade {} first", all(daemons), if daemons.len() == 1 { "it" } else { "them" })]
    OlderDaemons { daemons: Vec<String> },
    /// The upgrade cannot be finalised: the builds of these daemons are unknown.
    #[error(
        "{} silent, so the version is unknown: start {} with the new version. To ignore daemons \
         that are permanently lost, add \
         --without-silent", all(daemons), if daemons.len() == 1 { "it" } else { "them" }
    )]
    SilentDaemons { daemons: Vec<String> },
    #[error(
        "the upgrade of this cluster is finalised, and this chunkserver is of an older version: start it with the new one"
    )]
    OlderBuild,
    #[error(
        "no MDS node that asks to join listens on {addr}: `listen`, or its entry in `peers`, must be an address that the other nodes can reach"
    )]
    UnreachableNode { addr: String },
    #[error(
        "without node {node} the MDS would have no majority: {} down or not caught up; start or remove {} first: ogee admin mds ls",
        numbers(missing), if missing.len() == 1 { "it" } else { "these" }
    )]
    NeedsMdsNode { node: u32, missing: Vec<u32> },
    #[error("no chunkserver found on {0}; see: ogee host ls")]
    NoSuchHost(String),
    #[error("do not stop {host} now: {refusal}")]
    NeedsHost { host: String, refusal: String },
    #[error(
        "it still runs; first stop it permanently, on {host}: ogee setup --remove-disk MOUNT-POINT"
    )]
    RemovalOfRunning { host: String },
    #[error("{0} is running; move its replicas away without loss: ogee disk drain --help")]
    NotLost(ChunkserverId),
    #[error("{0} serves its copysets and only cannot reach the MDS; see: ogee status")]
    OnlyCutOff(ChunkserverId),
    #[error(
        "{0} is down and may have the best replica of {1}; start it, or name it too if it is lost"
    )]
    SurvivorDown(ChunkserverId, CopysetId),
    /// The address of a daemon that still runs, although the operator assumes that it is lost.
    #[error(
        "nothing was changed: the daemon at {0} is not lost, but runs without this MDS; if `ogee \
         status` on its host shows a working cluster, let this host join that one (ogee setup \
         --help); otherwise its log says why it does not report"
    )]
    StillRuns(String),
    /// The chunkservers whose history has the newest version, and the others.
    #[error(
        "nothing was changed: chunkservers {} have served another MDS than chunkservers {}, so \
         their metadata cannot be merged; stop the group that has not served your guests, and \
         check the result first: ogee admin mds recover --dry-run --without IDS",
        list(.0.iter()), list(.1.iter())
    )]
    TwoHistories(Vec<u32>, Vec<u32>),
    #[error(
        "nothing was changed: {0} has the metadata of an MDS that the reporting chunkservers have \
         not served; try again without it"
    )]
    ForeignCopy(String),
    #[error(
        "chunkserver {} has served another MDS since an `ogee admin mds recover`, so this MDS refuses \
         it; the disk is set aside, and nothing on it is deleted; do not empty it: it may hold the \
         only current data, even if `ogee status` says OK; if hosts that were given up as lost run \
         again, turn them off and start this chunkserver again; otherwise see \"A second cluster \
         was made by mistake\" in docs/guide/lost-hosts.md",
        .0.get()
    )]
    RivalDisk(ChunkserverId),
    #[error("this disk is left to the MDS at {0}, which has run since before this one's recovery")]
    FormerMdsRuns(String),
    #[error("MDS node {node} not found; see: ogee admin mds ls")]
    NoSuchNode { node: u32 },
    #[error("this quiesce is not in progress")]
    NoSuchQuiesce,
    /// The command needs the volume detached.
    #[error("{}", ogee_proto::attached_text(path, by, *is_gone))]
    Attached { path: String, by: String, is_gone: bool },
    /// A detach without force has found that the client is alive.
    #[error("attached by {by}; it is connected: shut its guest down or stop that client first")]
    Connected { by: String },
    /// A detach without force has found a migration whose destination is not gone.
    #[error("its guest is migrating to {to}; wait until that has ended, or that host is gone")]
    DestinationLives { to: String },
    /// The client of an owner is silent, but not gone yet.
    #[error(
        "attached by {by}, which has been silent for {silent_s} s and may still run the guest; \
         if that host is dead, try again in {left_s} s"
    )]
    Held { by: String, silent_s: u64, left_s: u64 },
    /// The client may still be sending keep-alives to chunkservers that do not report to the MDS.
    #[error(
        "held by {by}, which may still be using chunkservers that are not reporting to the MDS; \
         try again when they are back: ogee status"
    )]
    MaybeHeard { by: String },
    #[error(
        "copyset {copyset} has no majority, so it cannot fence the previous client of {path}, and \
         no client could then attach the volume; try again when it is back: ogee status"
    )]
    CannotFence { path: String, copyset: u32 },
    #[error("read metadata")]
    Rows(#[source] Box<RowError>),
    /// The state machine's answer cannot be decoded. Mixed versions can cause this.
    #[error("read the answer of the log")]
    Answer(#[from] DecodeError),
    /// No chunkserver reports this replica, or it is not an orphan.
    #[error("{chunkserver} has no orphan {replica}; see: ogee admin orphans")]
    NoSuchOrphan { chunkserver: ChunkserverId, replica: ogee_common::id::ReplicaId },
    /// The leader is new, and too few chunkservers have reported.
    #[error(
        "it is not known yet whether this metadata is as new as the cluster; ask again in a moment"
    )]
    FreshnessUnknown,
    #[error("no snapclone has reported yet; see: systemctl status ogee-snapclone")]
    WorkersAwaited,
    #[error("this copy of the metadata is not there any more; begin again")]
    CopyGone,
    #[error("the MDS is receiving another copy of the metadata; try again")]
    CopyBusy,
    #[error("copy the metadata")]
    Copy(#[source] ogee_raft::StateMachineError),
    #[error("read the copy of the metadata")]
    BadCopy(#[source] ogee_proto::metadata_copy::MetadataCopyError),
    /// A copy holds something that this build does not know.
    #[error("read a page of the copy of the metadata")]
    BadPage(#[source] DumpError),
    /// A task of this process ended early: it is shutting down.
    #[error("the MDS is shutting down")]
    Ending,
}

impl From<CommandRefusal> for CallError {
    fn from(refusal: CommandRefusal) -> Self {
        Self::Refused(Box::new(refusal))
    }
}

impl From<NvmeRefusal> for CallError {
    fn from(refusal: NvmeRefusal) -> Self {
        CommandRefusal::Nvme(refusal).into()
    }
}

impl From<Halt> for CallError {
    fn from(halt: Halt) -> Self {
        match halt {
            Halt::Refused(refusal) => Self::Refused(refusal),
            Halt::Rows(error) => error.into(),
        }
    }
}

impl From<RowError> for CallError {
    fn from(error: RowError) -> Self {
        tracing::error!(target: "controlpath", error = &error as &dyn Error, "metadata rows cannot be read");
        Self::Rows(Box::new(error))
    }
}

impl CallError {
    /// A command had an outcome of another kind, because nodes of mixed versions disagree.
    pub(crate) const OTHER_OUTCOME: Self = Self::Answer(DecodeError::Trailing);

    pub(crate) fn kind(&self) -> MdsErrorKind {
        match self {
            Self::Refused(refusal) => refusal.kind(),
            Self::Name { .. }
            | Self::Argument { .. }
            | Self::HostNqn(_)
            | Self::Twice { .. }
            | Self::NoTls
            | Self::Issue(_)
            | Self::NotFinalised
            | Self::OlderBuild
            | Self::BadCopy(_)
            | Self::BadPage(_)
            | Self::Placement(PlacementError::Replicas(_)) => MdsErrorKind::InvalidArgument,
            Self::TooMany { .. } | Self::Placement(PlacementError::TooManyCopysets { .. }) => {
                MdsErrorKind::Limit
            }
            Self::Placement(PlacementError::TooFewZones { .. }) | Self::NoRoom => {
                MdsErrorKind::NoSpace
            }
            Self::NoRoomForReplicas { .. } => MdsErrorKind::NoSpace,
            Self::NotLeader { .. } => MdsErrorKind::NotLeader,
            Self::NoSuchQuiesce
            | Self::NoSuchNode { .. }
            | Self::NoSuchHost(_)
            | Self::NoSuchOrphan { .. } => MdsErrorKind::NotFound,
            Self::Attached { .. }
            | Self::Held { .. }
            | Self::Connected { .. }
            | Self::DestinationLives { .. } => MdsErrorKind::Attached,
            Self::NeedsConfirmation(_) => MdsErrorKind::NeedsConfirmation,
            Self::RivalDisk(_) => MdsErrorKind::WrongCluster,
            Self::MaybeHeard { .. } | Self::CannotFence { .. } => MdsErrorKind::Unavailable,
            Self::Unreachable { .. }
            | Self::NeedsMdsNode { .. }
            | Self::NeedsHost { .. }
            | Self::RemovalOfRunning { .. }
            | Self::NotLost(_)
            | Self::StillRuns(_)
            | Self::TwoHistories(..)
            | Self::ForeignCopy(_)
            | Self::RevokesStorage(_)
            | Self::OnlyCutOff(_)
            | Self::SurvivorDown(..)
            | Self::OlderDaemons { .. }
            | Self::ReplicaBehind
            | Self::CopyBusy
            | Self::SilentDaemons { .. } => MdsErrorKind::InUse,
            Self::NoCopyset
            | Self::RoomUnknown
            | Self::FormerMdsRuns(_)
            | Self::NoMajority { .. }
            | Self::ClocksDiffer { .. }
            | Self::UnreachableNode { .. }
            | Self::FreshnessUnknown
            | Self::WorkersAwaited
            | Self::CopyGone
            | Self::Copy(_)
            | Self::QuiesceBroken
            | Self::Raft(_)
            | Self::TimedOut { .. }
            | Self::Rows(_)
            | Self::Answer(_)
            | Self::Ending => MdsErrorKind::Unavailable,
        }
    }

    /// Whether the error only means that this node may not act for the cluster now. Such an error
    /// does not count as a failure of a leader's job.
    pub(crate) fn is_lack_of_lead(&self) -> bool {
        matches!(self.kind(), MdsErrorKind::NotLeader | MdsErrorKind::Outdated)
            || matches!(
                self,
                Self::NoMajority { .. }
                    | Self::ClocksDiffer { .. }
                    | Self::FreshnessUnknown
                    | Self::Raft(RaftError::NoQuorum)
            )
    }

    pub(crate) fn is_refusal(&self, test: impl FnOnce(&CommandRefusal) -> bool) -> bool {
        matches!(self, Self::Refused(refusal) if test(refusal))
    }
}

const fn code(kind: MdsErrorKind) -> Code {
    match kind {
        MdsErrorKind::NotFound => Code::NotFound,
        MdsErrorKind::AlreadyExists => Code::AlreadyExists,
        MdsErrorKind::InvalidArgument => Code::InvalidArgument,
        MdsErrorKind::Attached
        | MdsErrorKind::InUse
        | MdsErrorKind::NeedsConfirmation
        | MdsErrorKind::NotLeader
        | MdsErrorKind::Outdated => Code::FailedPrecondition,
        MdsErrorKind::Fenced => Code::Aborted,
        MdsErrorKind::Denied | MdsErrorKind::NeedsKey => Code::PermissionDenied,
        MdsErrorKind::NoSpace => Code::ResourceExhausted,
        MdsErrorKind::Limit => Code::OutOfRange,
        MdsErrorKind::WrongCluster => Code::Unauthenticated,
        MdsErrorKind::Unavailable => Code::Unavailable,
    }
}

/// Joins the first few items.
pub(crate) fn list(items: impl ExactSizeIterator<Item: ToString>) -> String {
    let more = items.len() > USERS_SHOWN_MAX;
    let shown: Vec<String> = items.take(USERS_SHOWN_MAX).map(|item| item.to_string()).collect();
    refusal::list(&shown, more)
}

fn all(names: &[String]) -> String {
    format!("{} {}", list(names.iter()), if names.len() == 1 { "is" } else { "are" })
}

fn numbers(nodes: &[u32]) -> String {
    let all: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    match &all[..] {
        [one] => format!("node {one} is"),
        _ => format!("nodes {} are", all.join(", ")),
    }
}

fn chain(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

impl From<CallError> for Status {
    fn from(error: CallError) -> Self {
        let kind = error.kind();
        let mut metadata = MetadataMap::new();
        metadata.insert(ERROR_METADATA, MetadataValue::from_static(kind.as_str()));
        if let CallError::NotLeader { leader } = &error {
            let addr = MetadataValue::try_from(leader.as_str());
            metadata.insert(LEADER_METADATA, addr.unwrap_or(MetadataValue::from_static("")));
        }
        Self::with_metadata(code(kind), chain(&error), metadata)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_says_kind_leader_and_causes() {
        let status = Status::from(CallError::NotLeader { leader: "10.0.0.1:7".into() });
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(
            status.metadata().get(LEADER_METADATA).and_then(|v| v.to_str().ok()),
            Some("10.0.0.1:7")
        );
        assert_eq!(
            status.metadata().get(ERROR_METADATA).and_then(|v| v.to_str().ok()),
            Some("not-leader")
        );
        let status = Status::from(CallError::Name { what: "path", source: NameError::Dots });
        assert_eq!(status.message(), "bad path: '.' and '..' are not names");
        assert_eq!(status.metadata().get(LEADER_METADATA), None);
        let refusal = CommandRefusal::NoPool;
        assert_eq!(Status::from(CallError::from(refusal)).code(), Code::NotFound);
    }

    #[test]
    fn the_outcome_of_what_may_still_happen_is_called_unavailable() {
        for error in [
            CallError::Raft(RaftError::Unknown),
            CallError::Raft(RaftError::NoQuorum),
            CallError::TimedOut { what: "x", limit: Duration::from_secs(1) },
            CallError::Ending,
        ] {
            assert_eq!(error.kind(), MdsErrorKind::Unavailable, "{error}");
        }
    }
}
