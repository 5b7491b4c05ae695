//! What the Raft layer wants from a replicated state machine, and the words both sides share.
//!
//! Implemented by the copyset (chunkserver) and by the MDS; called by one task per group, so
//! `&mut self` methods never overlap. Nothing here names openraft. Invariants: entries are applied
//! in log order, each at least once after the position that [`StateMachine::load`] reported, and
//! never before a majority holds them durably; whatever was applied after the last checkpoint is
//! applied again after a crash.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{ReplicaId, Term};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

/// A position of the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPos {
    /// The term of the leader that appended the entry.
    pub term: Term,
    /// The index of the entry, from 0.
    pub index: u64,
}

/// What a checkpoint holds besides the state machine's own rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// Last entry whose effect the state holds; `None` for a new replica.
    pub pos: Option<LogPos>,
    /// The membership last applied, opaque to the state machine; empty for none.
    pub membership: Bytes,
}

/// What an entry asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    /// Nothing (a new leader's first entry).
    Blank,
    /// A command of the state machine.
    Command(Bytes),
    /// A command whose data its [`Placer`] keeps, found in the log after a restart: the reference
    /// that it gave.
    Placed(Bytes),
    /// A new membership, opaque: keep it as [`Applied::membership`].
    Membership(Bytes),
}

/// A committed entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyEntry {
    /// Where it stands in the log.
    pub pos: LogPos,
    /// What it asks for.
    pub kind: EntryKind,
}

/// A Raft snapshot as it travels: never data pages, only what is needed to fetch them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftSnapshot {
    /// Position and membership of the state.
    pub applied: Applied,
    /// The state machine's own description; at most [`MANIFEST_BYTES_MAX`] bytes.
    pub manifest: Bytes,
}

/// Bytes of a manifest: it travels in one frame.
pub const MANIFEST_BYTES_MAX: usize = 7 << 20;

/// A state machine that can go on no more. The replica stops and says so; nothing is retried.
#[derive(Debug, thiserror::Error)]
#[error("{verb}")]
pub struct StateMachineError {
    /// What was tried, as "verb object".
    pub verb: &'static str,
    /// Why it failed.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

/// Fetches parts of the sender's state while a snapshot is installed. The request and the answer's
/// form belong to the state machine; a request is at most 64 KiB, an answer at most
/// [`MANIFEST_BYTES_MAX`].
pub trait SnapshotSource: Send + Sync {
    /// Asks the replica that sent the snapshot.
    ///
    /// # Errors
    /// When the sender cannot be reached or refuses; the install fails and is tried again by the
    /// leader.
    fn fetch(
        &self,
        request: Bytes,
    ) -> impl Future<Output = Result<Bytes, StateMachineError>> + Send;
}

/// The other side of [`SnapshotSource`]: answers a replica that installs a snapshot of this one. It
/// is called while the state machine goes on applying, so it works on its own handle of the store.
pub trait FetchHandler: Send + Sync + 'static {
    /// Answers one request of a [`SnapshotSource::fetch`].
    ///
    /// # Errors
    /// When the request makes no sense or the data cannot be read; the asker's install fails and is
    /// tried again.
    fn fetch(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, StateMachineError>>;
}

/// Puts the data of large commands where the state machine will have them, before they are
/// committed, so that they are written once: the log of this replica then keeps a reference. Every
/// replica does so by itself; what travels between them are whole commands.
///
/// Invariants it must keep, whatever happens to the entry: data that were placed stay until a
/// checkpoint at or above their index is durable, because until then others may need the entry from
/// this log; and what placing writes is nothing that the state machine, or a replay from its last
/// checkpoint, reads or writes by another entry.
pub trait Placer: Send + Sync + 'static {
    /// Says, once and before anything is placed, which entry the log ended with when the replica
    /// was opened: nothing is known of the places of what is in it, so nothing is placed before all
    /// of it was applied.
    fn opened(&self, log_end: u64);

    /// Whether the command of an entry that is being appended is to be placed: [`Placer::place`] is
    /// then called with it, and applying the entry may wait for that. Returns at once.
    fn expect(&self, pos: LogPos, command: &Bytes) -> bool;

    /// Places the data of commands, durably, in the order of the log. For each the reference, or
    /// `None`: the log keeps the command. It never fails: what cannot be placed stays in the log.
    /// Awaited to its end; not called again before.
    fn place(&self, commands: Vec<(LogPos, Bytes)>) -> BoxFuture<'_, Vec<Option<Bytes>>>;

    /// Bytes of the command that a reference stands for.
    fn command_bytes(&self, reference: &Bytes) -> usize;

    /// The command that a reference stands for, or `None` when its data were written over since.
    fn recall(&self, reference: Bytes) -> BoxFuture<'_, Option<Bytes>>;
}

/// A replicated state machine. A call that has begun is awaited to its end, unless the process
/// ends.
pub trait StateMachine: Send + Sync + 'static {
    /// The position of the last durable checkpoint. Called once, before anything else.
    ///
    /// # Errors
    /// When the checkpoint cannot be read; the replica does not start.
    fn load(&mut self) -> impl Future<Output = Result<Applied, StateMachineError>> + Send;

    /// Applies entries in order and returns one reply per entry (empty for blanks and memberships).
    /// A command that is refused (stale epoch, malformed) is a normal reply, not an error.
    ///
    /// # Errors
    /// Only when the replica cannot go on (disk failure); it stops.
    fn apply(
        &mut self,
        entries: Vec<ApplyEntry>,
    ) -> impl Future<Output = Result<Vec<Bytes>, StateMachineError>> + Send;

    /// Makes everything applied so far durable and returns its position: from then on the log up to
    /// there may be purged.
    ///
    /// # Errors
    /// Only when the replica cannot go on.
    fn checkpoint(&mut self) -> impl Future<Output = Result<Applied, StateMachineError>> + Send;

    /// As [`StateMachine::checkpoint`], for a machine that need not stand still for it: what is
    /// applied now is settled during this call, and the work is awaited while entries are applied.
    /// `None`, the default: it cannot, or not now, and apply waits for its checkpoints.
    fn checkpoint_aside(&self) -> Option<BoxFuture<'static, Result<Applied, StateMachineError>>> {
        None
    }

    /// Who places the data of large commands; `None`, the default: the log keeps them. Asked once,
    /// before [`StateMachine::load`].
    fn placer(&self) -> Option<Arc<dyn Placer>> {
        None
    }

    /// Describes the state of the last checkpoint (or a later one) for a replica that fell behind
    /// the log.
    ///
    /// # Errors
    /// Only when the replica cannot go on.
    fn snapshot(&mut self) -> impl Future<Output = Result<RaftSnapshot, StateMachineError>> + Send;

    /// As [`StateMachine::snapshot`], for a machine whose whole state is in the manifest and whose
    /// store can be read as it was at one moment: the work is awaited while the machine goes on
    /// applying. `None`, the default: it cannot, and apply waits for its snapshots.
    fn snapshot_aside(
        &self,
    ) -> Option<BoxFuture<'static, Result<RaftSnapshot, StateMachineError>>> {
        None
    }

    /// Replaces the state by the snapshot's and makes it durable before returning.
    ///
    /// # Errors
    /// When the source fails, the old state (or a partly fetched one that is marked as not servable
    /// and will be fetched again) remains and the leader tries again.
    fn install(
        &mut self,
        snapshot: RaftSnapshot,
        source: &(impl SnapshotSource + 'static),
    ) -> impl Future<Output = Result<(), StateMachineError>> + Send;
}

/// Where processes of the cluster listen. Filled by the MDS's answers, or from configuration for
/// the MDS itself.
pub trait AddressBook: Send + Sync + 'static {
    /// The data address of a process (chunkserver id or MDS node number), if known.
    fn addr(&self, process: u32) -> Option<std::net::SocketAddr>;

    /// What the hello to this process names as the cluster, if that is not the same for all
    /// processes: it must be the very process that is meant, not a new one under its number.
    fn identity(&self, _process: u32) -> Option<[u8; 16]> {
        None
    }
}

/// Members of a new group: replica id and the process that hosts it.
pub type Members = BTreeMap<ReplicaId, u32>;

/// A proposal that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed {
    /// Where it stands in the log.
    pub pos: LogPos,
    /// What the state machine answered.
    pub reply: Bytes,
}

/// What is known of the leader: a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaderHint {
    /// The process that hosts the leader; 0 unknown.
    pub process: u32,
    /// The term this replica is in.
    pub term: Term,
}

/// Why a proposal or a read barrier failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RaftError {
    /// This replica does not lead, or leads in another term than the one expected. Nothing was
    /// proposed.
    #[error("not the leader (leader hint: process {}, {})", .0.process, .0.term)]
    NotLeader(LeaderHint),
    /// The replica leads but has no majority now, or its lease ran out. Nothing was proposed.
    #[error("no majority")]
    NoQuorum,
    /// Leadership was lost while the proposal was under way: its outcome is unknown.
    #[error("outcome unknown: leadership was lost")]
    Unknown,
    /// Too much is proposed already. Nothing was proposed.
    #[error("too many proposals")]
    Overloaded,
    /// The command is longer than [`ogee_common::limits::RAFT_COMMAND_BYTES_MAX`]. Nothing was
    /// proposed.
    #[error("command too long")]
    TooLong,
    /// The disk of the leader's log is full. Nothing was proposed.
    #[error("no space for the log")]
    NoSpace,
    /// The replica has stopped (disk failure or shutdown).
    #[error("the replica has stopped")]
    Stopped,
}
