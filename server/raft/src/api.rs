//! The interface between the Raft layer and a replicated state machine, free of openraft types.
//!
//! The chunkserver's copyset and the MDS implement it. Calls to `&mut self` methods never overlap.
//!
//! Invariants: entries are applied in log order, and only once a majority holds them durably. Every
//! entry after the position that [`StateMachine::load`] reported is applied at least once. After a
//! crash, all entries since the last checkpoint are applied again.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{ReplicaId, Term};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A position of the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPos {
    /// The term of the leader that appended the entry.
    pub term: Term,
    /// The index of the entry, from 0.
    pub index: u64,
}

/// The Raft state that a checkpoint stores with the state machine's own rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// Last entry whose effect the state holds; `None` for a new replica.
    pub pos: Option<LogPos>,
    /// The membership last applied, opaque to the state machine; empty for none.
    pub membership: Bytes,
}

/// The content of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    /// Nothing (a new leader's first entry).
    Blank,
    /// A command of the state machine.
    Command(Bytes),
    /// A reference to a command whose data bypassed the log (see [`WalBypass`]). It replaces the
    /// command when the entry is read back from the log after a restart.
    Reference(Bytes),
    /// A new membership, opaque: keep it as [`Applied::membership`].
    Membership(Bytes),
}

/// A committed entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyEntry {
    /// Position in the log.
    pub pos: LogPos,
    /// The entry's content.
    pub kind: EntryKind,
}

/// A Raft snapshot as sent to a follower. It describes how to fetch the data pages but has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftSnapshot {
    /// Position and membership of the state.
    pub applied: Applied,
    /// The state machine's own description, of any length.
    pub manifest: Bytes,
}

/// Maximum size of the reply to a [`SnapshotSource::fetch`], which must fit in one frame.
pub const FETCH_REPLY_BYTES_MAX: usize = 7 << 20;

/// A fatal state machine failure. The replica stops and reports it without retrying.
#[derive(Debug, thiserror::Error)]
#[error("{verb}")]
pub struct StateMachineError {
    /// The failed operation, as "verb object".
    pub verb: &'static str,
    /// Why it failed.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

type Result<T, E = StateMachineError> = std::result::Result<T, E>;

/// Fetches parts of the sender's state during a snapshot install. The state machine defines the
/// formats. A request is at most 64 KiB, a reply at most [`FETCH_REPLY_BYTES_MAX`].
pub trait SnapshotSource: Send + Sync {
    /// Sends a request to the replica that sent the snapshot.
    ///
    /// # Errors
    /// If the sender is unreachable or refuses. The install fails and the leader retries.
    fn fetch(&self, request: Bytes) -> impl Future<Output = Result<Bytes>> + Send;
}

/// Serves the [`SnapshotSource`] of a replica that is installing this replica's snapshot. It runs
/// while the state machine applies entries, so it needs its own handle to the store.
pub trait FetchHandler: Send + Sync + 'static {
    /// Answers one [`SnapshotSource::fetch`] request.
    ///
    /// # Errors
    /// If the request is invalid or the data is unreadable. The install fails and is retried.
    fn fetch(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes>>;
}

/// Writes the data of large commands to its final location before commit, so that it is written
/// only once. The local log then keeps a reference. Each replica decides independently;
/// replicas always send each other whole commands.
///
/// An implementation must keep these invariants, whether or not the entry commits:
/// - The data stays until a checkpoint at or above its index is durable. Until then, other
///   replicas may need the entry from this log.
/// - A bypass write never touches data that another entry reads or writes, either in the state
///   machine or in a replay from its last checkpoint. After a restart,
///   [`crate::Wal::references_after`] tells which data that is.
pub trait WalBypass: Send + Sync + 'static {
    /// Decides, without blocking, whether a command that is being appended bypasses the log. If so,
    /// a call to [`WalBypass::write_data`] follows, and applying the entry may wait for it.
    fn expect(&self, pos: LogPos, command: &Bytes) -> bool;

    /// Durably writes the data of `commands`, in log order. Returns a reference for each, or `None`
    /// if the command must stay in the log. Calls never overlap and are never cancelled.
    fn write_data(&self, commands: Vec<(LogPos, Bytes)>) -> BoxFuture<'_, Vec<Option<Bytes>>>;

    /// Called before each [`WalBypass::write_data`] to say whether this replica is the leader. A
    /// leader serves reads, so it may be worth caching the data there.
    fn leads(&self, _is_leader: bool) {}

    /// Extends the CRC32C `before` to cover a command, using the checksums that the command carries
    /// instead of reading its data. Returns `None` if it carries none, or is too small to bypass
    /// the log.
    ///
    /// This lets a leader send the command without reading the data. A follower refuses the command
    /// unless its bytes match this checksum, so its state machine need not verify them again.
    fn checksum(&self, _before: u32, _command: &Bytes) -> Option<u32> {
        None
    }

    /// Called when a follower has rejected a frame with this command because of a checksum
    /// mismatch. The frame ends at log index `index`. If the command is corrupt here, the owner
    /// must stop this replica. Otherwise it would resend the command forever, and its group could
    /// commit nothing.
    fn refused(&self, _index: u64, _command: &Bytes) {}

    /// Bytes of the command that a reference stands for.
    fn command_bytes(&self, reference: &Bytes) -> usize;

    /// Reads back the command for a reference. Returns `None` if its data has been overwritten.
    fn read_back(&self, reference: Bytes) -> BoxFuture<'_, Option<Bytes>>;
}

/// Lets a follower refuse entries for which its disk has no room. Once an entry is in the log it
/// must be applied, and one that waits for space would keep the shared log of all groups from being
/// trimmed. The leader treats a refusal like a lost request, so any answer is safe.
pub trait RoomCheck: Send + Sync + 'static {
    /// Whether the follower should append these commands, which come with their log indexes.
    /// `committed` is the group's commit index. `is_needed` means that the leader cannot commit
    /// without this replica, and has stopped accepting new data
    /// ([`crate::RaftGroup::needs_full_follower`]).
    fn takes_entries(
        &self,
        commands: &mut dyn Iterator<Item = (u64, &Bytes)>,
        committed: u64,
        is_needed: bool,
    ) -> bool;

    /// Whether the disk has no room for new data. Every reply reports this, so it must be cheap.
    fn is_full(&self) -> bool;

    /// Whether to begin the install of a Raft snapshot, or to continue with it.
    fn takes_snapshot(&self) -> bool;
}

/// A replicated state machine. Calls are never cancelled unless the process exits.
pub trait StateMachine: Send + Sync + 'static {
    /// Whether an install fetches only what has changed since the previous one. A leader can then
    /// follow a long install with a short one, and need not keep its log during the first.
    const INSTALLS_CHANGES_ONLY: bool = false;

    /// The position of the last durable checkpoint. Called once, before anything else.
    /// If the checkpoint cannot be read, this fails and the replica does not start.
    fn load(&mut self) -> impl Future<Output = Result<Applied>> + Send;

    /// Applies entries in order and returns one reply per entry (empty for blanks and memberships).
    /// A refused command (stale epoch, malformed) gets a normal reply. Errors (disk failure) stop
    /// the replica.
    fn apply(
        &mut self,
        entries: Vec<ApplyEntry>,
    ) -> impl Future<Output = Result<Vec<Bytes>>> + Send;

    /// Makes all applied entries durable and returns the position up to which the log may now be
    /// purged. An error stops the replica.
    fn checkpoint(&mut self) -> impl Future<Output = Result<Applied>> + Send;

    /// Like [`StateMachine::checkpoint`], but the future runs while further entries are applied. It
    /// covers at least the entries that are applied now. Returns `None` (the default) if that is
    /// not possible; apply then waits for the checkpoint. A machine without
    /// [`StateMachine::term_ends`] may also resolve to [`Applied::default`] to say that nothing
    /// more can be purged yet, for example because its disk is full.
    fn background_checkpoint(&self) -> Option<BoxFuture<'static, Result<Applied>>> {
        None
    }

    /// The check for free space on a follower. With `None` (the default), a follower accepts
    /// everything that fits into its log. Called once.
    fn room_check(&self) -> Option<Arc<dyn RoomCheck>> {
        None
    }

    /// The WAL bypass for large commands, or `None` (the default) to keep them in the log. Called
    /// once, before [`StateMachine::load`].
    fn wal_bypass(&self) -> Option<Arc<dyn WalBypass>> {
        None
    }

    /// Describes the state of the last checkpoint (or a later one) for a replica that fell behind
    /// the log. An error stops the replica.
    fn snapshot(&mut self) -> impl Future<Output = Result<RaftSnapshot>> + Send;

    /// Like [`StateMachine::snapshot`], but the future runs while further entries are applied. This
    /// requires that the manifest holds the whole state and that the store has point-in-time reads.
    /// With `None` (the default), apply waits for the snapshot.
    fn background_snapshot(&self) -> Option<BoxFuture<'static, Result<RaftSnapshot>>> {
        None
    }

    /// The last committed entry of each recent term in the snapshot's history, oldest first and
    /// without skipping a term. From this list a follower learns which entries of its own log are
    /// committed, and applies them before it installs the snapshot.
    fn term_ends(&self, _snapshot: &RaftSnapshot) -> Vec<LogPos> {
        vec![]
    }

    /// The newest entry whose effects an unfinished install has already fetched, if that is beyond
    /// the applied position. A replica that becomes its group's only member may skip to this
    /// position with a blank entry.
    fn ahead(&self) -> Option<LogPos> {
        None
    }

    /// Replaces the state with the snapshot's and makes it durable before returning.
    ///
    /// # Errors
    /// If the source fails; the leader then retries. The position stays the old one, but parts of
    /// the state may be [ahead](StateMachine::ahead).
    fn install(
        &mut self,
        snapshot: RaftSnapshot,
        source: &(impl SnapshotSource + 'static),
    ) -> impl Future<Output = Result<()>> + Send;
}

/// The addresses of the cluster's processes. They come from the MDS or, on the MDS itself, from the
/// configuration.
pub trait AddressBook: Send + Sync + 'static {
    /// The data address of a process (chunkserver id or MDS node number), if known.
    fn addr(&self, process: u32) -> Option<std::net::SocketAddr>;

    /// The value to send instead of the cluster id in the hello to `process`, if any. It ensures
    /// that only the intended process accepts the connection, and not a new process that has reused
    /// its number.
    fn identity(&self, _process: u32) -> Option<[u8; 16]> {
        None
    }
}

/// Members of a new group: replica id and the process that hosts it.
pub type Members = BTreeMap<ReplicaId, u32>;

/// A proposal that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed {
    /// Position in the log.
    pub pos: LogPos,
    /// The state machine's reply.
    pub reply: Bytes,
}

/// A possibly stale view of who leads.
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
    /// This replica is not the leader, or not in the expected term. Nothing was proposed.
    #[error("not the leader (leader hint: process {}, {})", .0.process, .0.term)]
    NotLeader(LeaderHint),
    /// The replica leads but has no majority now, or its lease ran out. Nothing was proposed.
    #[error("no majority")]
    NoQuorum,
    /// Leadership was lost while the proposal was in flight. Its outcome is unknown.
    #[error("outcome unknown: leadership was lost")]
    Unknown,
    /// Too many proposals are in flight. Nothing was proposed.
    #[error("too many proposals")]
    Overloaded,
    /// The command is longer than `RAFT_COMMAND_BYTES_MAX`. Nothing was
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
