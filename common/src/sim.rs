//! Thread-local hooks for the deterministic simulation: wall clock, blocking work, Raft events and
//! injected bugs.
//!
//! A simulation runs all processes of a cluster in turn on one thread, each on its own runtime with
//! a paused clock. Invariants: on any other thread the hooks change nothing. Without the feature
//! `test-hooks`, [`running`] and [`injected`] are constant `false` and nothing can switch them on.
//! The network (`ogee_network::net`) and the disk (`ogee_disk`) have similar seams of their own.

use crate::TEST_HOOKS;
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::task::JoinHandle;

/// A bug that can be injected to check that the simulation detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InjectedBug {
    /// The log reports a batch as durable before it is written.
    AckBeforeFlush,
    /// A copyset accepts writes whose attach epoch is below its fence.
    SkipFence,
    /// A checkpoint leaves out a row of the page map.
    ForgetRow,
    /// A data block is used again before the checkpoint that frees it.
    EarlyBlockReuse,
    /// A leader serves reads without checking its lease.
    IgnoreLease,
    /// A quiesce is acknowledged before the writes in flight are done.
    EarlyQuiesceAck,
    /// The MDS ignores that chunkservers have seen newer metadata than its own.
    IgnoreNewerMetadata,
    /// An MDS node that lost its data votes under its old number.
    EmptyVoter,
    /// A second process with the same chunkserver identity is accepted.
    ClonedIdentity,
    /// A follower votes before its Raft core has seen all entries that it acknowledged.
    StaleVote,
    /// A leader counts its own copy of an entry before it has flushed it.
    UnflushedCopy,
    /// Status leaves out what clients report, and that they are silent.
    StatusIgnoresClients,
    /// `ok-to-stop` counts replicas, but does not check whether they are reachable.
    StopIgnoresLinks,
    /// Installing a Raft snapshot discards a good page although the sender has no good copy of it.
    InstallDropsGoodPages,
    /// A leader trims the entries that a replica needs after the Raft snapshot that it installs.
    TrimDuringInstall,
    /// The MDS ignores the client keep-alives that chunkservers relay.
    IgnoreKeepAlives,
    /// The MDS lets other clients attach a volume during its live migration.
    IgnoreMigration,
    /// A fence does not wait for a follower that has a read lease and does not answer.
    SkipLeaseWait,
    /// A follower serves a read without having applied the index that it names.
    IgnoreReadIndex,
    /// The client of a lazy clone compares blocks with a parent that is still lazy.
    TrustLazyParent,
    /// A partial write to a lazy clone does not hide the parent where the backup has zeros.
    ShowParentUnderZeros,
    /// The MDS lets a stale replica take over when the sole copy dies.
    StaleFailover,
    /// Both replicas of a pair may take over when the link between them is cut.
    DoubleFailover,
    /// The MDS overlooks that one of its nodes was started from an older image.
    TrustOlderNode,
    /// A mirror treats a sync whose connection broke as complete.
    CommitHalfSync,
    /// A forced promotion keeps what an unfinished sync has written.
    PromoteHalfSync,
    /// A client lets a pool move switch to the new pool, although it has written since it began to
    /// hold its writes.
    BrokenHold,
    /// The next owner of an NVMe export writes with the attach epoch of the last one.
    NvmeSharedEpoch,
    /// A host's new NVMe controller does not end its old one.
    NvmeNoSuccession,
    /// A gateway that becomes the owner runs commands from connections of an earlier holder.
    NvmeOldConnections,
    /// All exports of a volume get the same subsystem NQN.
    NvmeReusedNqn,
    /// A passive gateway reports its last known size of the volume, which may be stale.
    NvmeStaleSize,
    /// A gateway that does not know a subsystem yet refuses with "do not retry".
    NvmeFinalRefusal,
    /// The removal of a host from an export does not wait for the owner.
    NvmeEarlyRemoval,
    /// A gateway answers reads without knowing that it is still the owner.
    NvmeStaleReads,
    /// A new owner serves hosts after it has fenced the old one in only one copyset.
    NvmeLazyFence,
    /// A pool move copies a smaller snapshot over a larger one in the same layer.
    MoveShrinksLayer,
    /// A pool move copies the head although a hidden snapshot is newer than its base.
    MoveIgnoresHiddenSnapshot,
    /// A mirror's worker attaches its volume like an ordinary writer, so an outdated worker is not
    /// refused.
    LateMirrorWorker,
    /// A restart boots its guest as soon as it has fenced the disks.
    RestartWithoutWait,
    /// The MDS gives a guest a whole lease although its host daemon has been silent.
    LeaseIgnoresSilence,
    /// The start of a protected guest does not wait until the MDS has heard of it.
    StartWithoutReport,
    /// The MDS does not record the host to which a protected guest is migrating.
    ForgetDestination,
    /// An overwritten compressed page releases its blocks although other pages share them.
    ReleaseSharedBlock,
}

/// The replica ids of a membership's voters. Only a joint membership uses the second set. Unused
/// slots are 0.
pub type VoterSets = [[u64; 8]; 2];

/// An event on one replica, recorded to check invariants across replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimEvent {
    /// The replica leads the group in a term.
    Leads {
        /// The group.
        group: u64,
        /// The term.
        term: u64,
        /// Its replica id.
        replica: u64,
    },
    /// The replica has flushed its entries up to this one.
    Flushed {
        /// The group.
        group: u64,
        /// Its replica id.
        replica: u64,
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
    },
    /// The replica appended a membership entry, which may never be committed.
    MembersAppended {
        /// The group.
        group: u64,
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
        /// The new voters.
        voters: VoterSets,
    },
    /// The replica treats an entry as committed.
    Committed {
        /// The group.
        group: u64,
        /// The entry's term.
        term: u64,
        /// The entry's index.
        index: u64,
        /// Whether it is a membership entry.
        is_membership: bool,
        /// The voters of the last membership up to and including the entry.
        voters: VoterSets,
    },
    /// The replica applied an entry.
    Applied {
        /// The group.
        group: u64,
        /// The entry's index.
        index: u64,
        /// The entry's term.
        term: u64,
        /// CRC32C of the command.
        crc: u32,
        /// Its replica id.
        replica: u64,
    },
    /// The replica applied a membership entry.
    Members {
        /// The group.
        group: u64,
        /// The entry's index.
        index: u64,
        /// The new voters.
        voters: VoterSets,
    },
    /// A follower has served a client's read.
    FollowerRead {
        /// The group.
        group: u64,
    },
    /// The replica is about to be deleted with its data.
    Deleted {
        /// The group.
        group: u64,
        /// Its replica id.
        replica: u64,
        /// Whether the replica had become unusable.
        damaged: bool,
    },
    /// A client holds its writes for a pool move. The simulation times its faults to hit this
    /// moment.
    Hold {
        /// Whether the client has confirmed the hold, and so can no longer abandon it.
        is_confirmed: bool,
    },
}

thread_local! {
    static NOW: Cell<Option<u64>> = const { Cell::new(None) };
    static BUG: Cell<Option<InjectedBug>> = const { Cell::new(None) };
    static HAS_REAL_SIZES: Cell<bool> = const { Cell::new(false) };
    static STALL_SHARE: Cell<f64> = const { Cell::new(0.0) };
    static BLOCKED_FOR: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static EVENTS: RefCell<Vec<SimEvent>> = const { RefCell::new(vec![]) };
}

/// Whether this thread runs a simulation.
#[must_use]
#[inline]
pub fn running() -> bool {
    TEST_HOOKS && NOW.get().is_some()
}

/// Whether logs and thresholds are shrunk, so that a simulation takes every path with little data.
#[must_use]
#[inline]
pub fn is_scaled_down() -> bool {
    running() && !HAS_REAL_SIZES.get()
}

/// Gives this thread's simulation the sizes of a real cluster. Call it before any process starts.
#[cfg(feature = "test-hooks")]
pub fn use_real_sizes() {
    HAS_REAL_SIZES.set(true);
}

/// Simulated time in nanoseconds, or `None` outside a simulation. Each call returns a later value,
/// so that events can be ordered.
#[must_use]
pub fn tick_ns() -> Option<u64> {
    let now = NOW.get().filter(|_| TEST_HOOKS)?;
    NOW.set(Some(now + 1));
    Some(now)
}

/// Advances simulated time, never backwards. The first call marks this thread as a simulation.
#[cfg(feature = "test-hooks")]
pub fn set_ns(now: u64) {
    NOW.set(Some(NOW.get().unwrap_or(0).max(now)));
}

/// Injects a bug on this thread, in a simulation only.
#[cfg(feature = "test-hooks")]
pub fn inject(bug: InjectedBug) {
    BUG.set(Some(bug));
}

/// Whether this bug is injected: never outside a simulation.
#[must_use]
#[inline]
pub fn injected(bug: InjectedBug) -> bool {
    running() && BUG.get() == Some(bug)
}

/// Makes this share of the calls of [`maybe_stall`] wait, from 0 (the default) to 1.
#[cfg(feature = "test-hooks")]
pub fn set_stall_share(share: f64) {
    STALL_SHARE.set(share);
}

/// In a simulation that asks for it, sometimes delays the calling task by up to a second while all
/// other tasks continue. Between two steps of an operation, this exposes races with other
/// operations that a slow disk or network cannot, because those delay every task alike.
pub async fn maybe_stall() {
    if running() && STALL_SHARE.get() > 0.0 && crate::rng::share() < STALL_SHARE.get() {
        tokio::time::sleep(Duration::from_secs_f64(crate::rng::share().powi(2))).await;
    }
}

/// Records a replica event. Does nothing outside a simulation.
pub fn record(event: impl FnOnce() -> SimEvent) {
    if running() {
        EVENTS.with_borrow_mut(|all| all.push(event()));
    }
}

/// Takes the events recorded since the last call.
#[must_use]
pub fn take_events() -> Vec<SimEvent> {
    EVENTS.take()
}

/// Runs work that may wait for a device: on tokio's blocking pool, or in a simulation on a task of
/// the same thread, so that the order of events does not depend on the machine.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if !running() {
        return tokio::task::spawn_blocking(work);
    }
    tokio::spawn(async move {
        BLOCKED_FOR.take();
        let result = work();
        let time = BLOCKED_FOR.take();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
        result
    })
}

/// Called from a closure that [`spawn_blocking`] runs. In a simulation, it delays that closure's
/// result until at least `time` from now, as if the closure had blocked.
pub fn block_for(time: Duration) {
    BLOCKED_FOR.set(BLOCKED_FOR.get().max(time));
}

/// Draws a random duration for a simulated log write, and the fraction that reaches the disk if the
/// write is interrupted.
#[must_use]
pub fn log_write() -> (Duration, f64) {
    (crate::rng::jitter(Duration::from_micros(1500)), crate::rng::share())
}
