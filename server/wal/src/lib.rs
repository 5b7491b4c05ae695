//! The write-ahead log, shared by all Raft groups of a process.
//!
//! ```text
//!  append, vote, purge ──> WalCore (mutex): queue ───────> writer task ──> batch ──> segment file
//!  (any group)                    ^                            |  one write in flight
//!                                 └──── callbacks, freeing <───┘
//! ```
//! The writer puts all queued records into one batch with one flush, and never waits for more. Live
//! entries are never moved out of old segments. Instead, the owner checkpoints and purges the
//! groups that [`Wal::outside`] returns. Invariants:
//! - A callback gets `Ok` only after its records and the group's earlier records are durable.
//! - A failed or short write ends the log permanently ([`Wal::ended`]); every later call fails.
//! - A full disk is not fatal. The log waits for space, and [`Wal::admit`] refuses entries early.
//! - The `WAL_*` limits bound memory use.

mod cache;
mod core;
mod error;
mod format;
#[doc(hidden)]
pub mod fuzzing;
mod group;
pub mod limits;
mod read;
mod recovery;
mod replay;
mod segments;
mod stats;
#[cfg(test)]
mod tests;
mod view;
mod writer;

pub use error::{WalError, WalErrorKind};
pub use format::{EntryKind, LogPoint, SavedVote};
pub use stats::WalStats;
pub use view::{GroupView, WalOptions, WalPressure};

use self::core::{WalCore, WalPhase};
use self::error::Result;
use self::group::GroupLog;
use crate::limits::WAL_ENTRY_BYTES_MAX;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::limits::WAL_QUEUE_BYTES_MAX;
use ogee_disk::{ALIGN, DataDir};
use parking_lot::{Mutex, MutexGuard};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// Called once, when its records are durable or have failed. Runs on the writer's task and must not
/// block.
pub type Completion = Box<dyn FnOnce(Result<()>) + Send>;

/// One entry of a group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// Position in the group's log, from 0.
    pub index: u64,
    /// Term of the leader that appended it.
    pub term: u64,
    /// What the payload is.
    pub kind: EntryKind,
    /// Opaque bytes; empty for a blank entry.
    pub payload: Bytes,
}

impl LogEntry {
    /// Its position.
    pub const fn point(&self) -> LogPoint {
        LogPoint { term: self.term, index: self.index }
    }
}

const SEGMENT_BYTES_SIMULATED: u64 = 512 << 10;

/// State shared by the handles and the writer.
struct WalShared {
    core: Mutex<WalCore>,
    /// Tells the writer that there is work or that the log closes.
    work: Notify,
    /// Tells appends that the queue became shorter.
    drained: Notify,
    /// Tells the writer that disk space has become scarce, so that it deletes spare segments.
    less_space: Notify,
    /// Why the log has ended, if it has.
    ended: watch::Sender<Option<WalError>>,
    counters: stats::WalCounters,
    segment_bytes: u64,
}

impl WalShared {
    fn lock(&self) -> MutexGuard<'_, WalCore> {
        self.core.lock()
    }

    fn start_closing(&self) {
        let mut core = self.lock();
        if matches!(core.phase, WalPhase::Open) {
            core.phase = WalPhase::Closing;
        }
        drop(core);
        self.work.notify_one();
    }
}

/// Closes the log when the last handle is gone.
struct WalHandle {
    shared: Arc<WalShared>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

impl Drop for WalHandle {
    fn drop(&mut self) {
        self.shared.start_closing();
    }
}

/// A handle to the log; clones share it. The log closes when the last one is dropped, after writing
/// what is queued.
#[derive(Clone)]
pub struct Wal {
    handle: Arc<WalHandle>,
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("pressure", &self.pressure()).finish()
    }
}

impl Wal {
    /// Opens or creates the log in the subdirectory `sub`. Recovers it on the blocking pool and
    /// starts the writer on the calling tokio runtime. Fails with `Corrupt` if the log is damaged,
    /// `Unsupported` if a newer version wrote it, `NoSpace` if the next segment cannot be created,
    /// `TooBig` for invalid options, or `Io`.
    pub fn open<'a>(
        dir: &'a DataDir,
        sub: &'a str,
        mut options: WalOptions,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            if ogee_common::sim::is_scaled_down() {
                // Small segments roll often and let hundreds of simulated disks fit in memory.
                options.segment_bytes = options.segment_bytes.min(SEGMENT_BYTES_SIMULATED);
            }
            if options.segment_bytes < 64 << 10
                || !options.segment_bytes.is_multiple_of(ALIGN as u64)
            {
                return Err(WalError::new(WalErrorKind::TooBig, "choose segment size"));
            }
            let segments = segments::SegmentDir { dir: dir.clone(), sub: sub.to_owned() };
            let segment_bytes = options.segment_bytes;
            let (core, writer) = writer::WalWriter::prepare(segments, options).await?;
            let shared = Arc::new(WalShared {
                core: Mutex::new(core),
                work: Notify::new(),
                drained: Notify::new(),
                less_space: Notify::new(),
                ended: watch::Sender::new(None),
                counters: stats::WalCounters::default(),
                segment_bytes,
            });
            let task = tokio::spawn(writer.run(Arc::clone(&shared)));
            Ok(Self { handle: Arc::new(WalHandle { shared, writer: Mutex::new(Some(task)) }) })
        })
    }

    /// Fails with `Corrupt` unless there is a log in `sub`. Call it before [`Wal::open`] if other
    /// state shows that there was one: a new log would forget votes and acknowledged entries.
    pub fn require(dir: &DataDir, sub: &str) -> Result<()> {
        if dir.holds(&format!("{sub}/{}", segments::IDENTITY_NAME)) {
            return Ok(());
        }
        Err(WalError::new(WalErrorKind::Corrupt, "find the log"))
    }

    fn shared(&self) -> &WalShared {
        &self.handle.shared
    }

    /// Runs a change of the state and wakes the writer if there is now something to write.
    fn change<T>(&self, f: impl FnOnce(&mut WalCore) -> Result<T>) -> Result<T> {
        let mut core = self.shared().lock();
        let idle = !core.has_work();
        let out = f(&mut core);
        let wake = idle && core.has_work();
        drop(core);
        if wake {
            self.shared().work.notify_one();
        }
        out
    }

    /// Drains the queue and stops. Later calls fail with `Closed`.
    /// Returns the failure that ended the log, if any.
    pub async fn close(&self) -> Result<()> {
        self.shared().start_closing();
        let why = self.ended().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        let task = self.handle.writer.lock().take();
        if let Some(task) = task {
            // A panic of the writer has already ended the log with an error.
            let _ = task.await;
        }
        match why {
            Some(e) if e.kind() != WalErrorKind::Closed => Err(e),
            _ => Ok(()),
        }
    }

    /// Becomes `Some` when the log closes or fails. On failure, the process must stop all its
    /// replicas.
    pub fn ended(&self) -> watch::Receiver<Option<WalError>> {
        self.shared().ended.subscribe()
    }

    /// The groups the log knows, in order.
    pub fn groups(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.shared().lock().groups.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    /// Creates a group if it is new. Fails with `TooBig` above
    /// `WAL_GROUPS_MAX` groups.
    pub fn open_group(&self, group: u64) -> Result<()> {
        self.shared().lock().open_group(group)
    }

    /// Reports the group's flushes to the simulation as those of `replica`, starting with what is
    /// durable now. Does nothing outside a simulation.
    pub fn report_flushes_as(&self, group: u64, replica: u64) {
        if ogee_common::sim::running() {
            let mut core = self.shared().lock();
            core.simulated_replicas.insert(group, replica);
            core.observe();
        }
    }

    /// Durably removes a group with its entries and vote. The caller must stop the replica first.
    /// Fails with `Poisoned`, `Closed` or `Io`.
    pub async fn remove_group(&self, group: u64) -> Result<()> {
        let (done, durable) = completion();
        self.change(|core| core.remove_group(group, done))?;
        durable.wait("remove group").await
    }

    /// The state of a group; empty if it is unknown.
    #[must_use]
    pub fn group(&self, group: u64) -> GroupView {
        let core = self.shared().lock();
        core.groups.get(&group).map_or_else(GroupView::default, |g| GroupView {
            vote: g.vote,
            purged: g.purged,
            last: g.last(),
            damaged: g.damaged,
        })
    }

    /// The first of `points` that is known to conflict with the log of `group`.
    pub fn first_other(
        &self,
        group: u64,
        points: impl Iterator<Item = LogPoint>,
    ) -> Option<LogPoint> {
        let mut points = points.peekable();
        points.peek()?;
        let core = self.shared().lock();
        let group = core.groups.get(&group)?;
        points.find(|point| group.differs(*point))
    }

    /// Checks whether an entry with `bytes` of payload may be proposed or accepted from a leader.
    /// On a full disk, the log reserves space for votes, purges and writes in flight. An entry
    /// smaller than a page carries no data and may free space (a deletion), so it may use half the
    /// reserve. Fails with `NoSpace`, or with `Poisoned` once the log has ended.
    pub fn admit(&self, bytes: usize) -> Result<()> {
        let core = self.shared().lock();
        if let WalPhase::Ended(e) = &core.phase {
            return Err(e.poisoned());
        }
        let kept = self.shared().segment_bytes / if bytes < ALIGN { 8 } else { 4 };
        let need = (bytes + core.queue_bytes) as u64 + kept;
        if core.no_space && room_bytes(&core) < need {
            return Err(WalError::new(WalErrorKind::NoSpace, "admit entry"));
        }
        Ok(())
    }

    /// Tells the log whether disk space is plentiful. If so, a segment may refer to eight times as
    /// much bypassed data before a new one is started, so large writes use fewer segments. The log
    /// then also keeps twice as many freed segments for reuse, because later small writes may make
    /// it grow again, and a new segment must first be filled with zeros.
    pub fn set_plenty_of_space(&self, has_plenty: bool) {
        let had = std::mem::replace(&mut self.shared().lock().has_plenty_of_space, has_plenty);
        if had && !has_plenty {
            self.shared().less_space.notify_one();
        }
    }

    /// Tells the log the size to which its owner trims it, in bytes. Above that size, bypassed data
    /// no longer starts new segments. Otherwise large writes would outrun the trimming, and fill a
    /// small disk with almost empty files.
    pub fn set_budget(&self, bytes: u64) {
        self.shared().lock().budget_bytes = Some(bytes);
    }

    /// Sets whether freed segments are deleted instead of being kept for reuse. The log always
    /// keeps its next segment.
    pub fn set_returns_spares(&self, returns: bool) {
        if !std::mem::replace(&mut self.shared().lock().returns_spares, returns) && returns {
            self.shared().less_space.notify_one();
        }
    }

    /// Waits until the queue has room for more appends. Fails with `Poisoned` or `Closed`.
    pub async fn queue_room(&self) -> Result<()> {
        loop {
            let drained = self.shared().drained.notified();
            tokio::pin!(drained);
            drained.as_mut().enable();
            {
                let core = self.shared().lock();
                if let WalPhase::Ended(e) = &core.phase {
                    return Err(e.poisoned());
                }
                if core.queue_bytes <= WAL_QUEUE_BYTES_MAX {
                    return Ok(());
                }
            }
            drained.await;
        }
    }

    /// Appends entries that directly follow the group's last one. They are readable on return.
    /// `done` runs when all are durable, after the group's earlier callbacks. Fails with `Gap`,
    /// `TooBig`, `Poisoned` or `Closed`. Then nothing is appended and `done` is never called.
    pub fn append(&self, group: u64, entries: Vec<LogEntry>, done: Completion) -> Result<()> {
        self.change(|core| core.append(group, entries, &[], done)).map(drop)
    }

    /// Whether the group's log ends at `last` and an append need not wait for room.
    pub fn takes_after(&self, group: u64, last: LogPoint) -> bool {
        let core = self.shared().lock();
        matches!(core.phase, WalPhase::Open)
            && core.queue_bytes <= WAL_QUEUE_BYTES_MAX
            && core.groups.get(&group).is_some_and(|log| log.last() == Some(last))
    }

    /// Whether the group's log has a live entry at `point`.
    pub fn holds(&self, group: u64, point: LogPoint) -> bool {
        let core = self.shared().lock();
        let slot = core.groups.get(&group).and_then(|log| log.slot(point.index));
        slot.is_some_and(|slot| slot.term == point.term)
    }

    /// The index of the group's last entry of `term`, if that is live or the last purged one.
    pub fn last_of_term(&self, group: u64, term: u64) -> Option<u64> {
        let core = self.shared().lock();
        let log = core.groups.get(&group)?;
        let last = match log.slots.partition_point(|slot| slot.term <= term).checked_sub(1) {
            Some(nth) => LogPoint { term: log.slots[nth].term, index: log.base? + nth as u64 },
            None => log.purged?,
        };
        (last.term == term).then_some(last.index)
    }

    /// Runs `done` once the group's entries up to `index` are durable, or at once if they already
    /// are.
    pub fn when_durable(&self, group: u64, index: u64, done: Completion) -> Result<()> {
        if !self.shared().lock().is_durable(group, index) {
            return self.append(group, vec![], done);
        }
        done(Ok(()));
        Ok(())
    }

    /// Tells the log that the group's entries up to `index` will probably not be read again. They
    /// are then evicted from the cache earlier, but can still be read from the disk.
    pub fn set_consumed(&self, group: u64, index: u64) {
        let core = &mut *self.shared().lock();
        if let Some(log) = core.groups.get_mut(&group) {
            core.cache.consumed(log, index, core.durable_stamp);
        }
    }

    /// Like [`Wal::append`], but the entries with an index in `held` are not written until
    /// [`Wal::release_held`] is called, because their data is being stored outside the log. Returns
    /// the stamps that identify them, in order.
    pub fn append_held(
        &self,
        group: u64,
        entries: Vec<LogEntry>,
        held: &[u64],
        done: Completion,
    ) -> Result<Vec<u64>> {
        self.change(|core| core.append(group, entries, held, done))
    }

    /// Lets entries from [`Wal::append_held`] be written, identified by their stamps. For each, the
    /// log stores the given reference, or the whole payload if that is `None`.
    pub fn release_held(&self, group: u64, bypassed: Vec<(u64, Option<Bytes>)>) {
        let saved = self.change(|core| {
            let saved = bypassed
                .into_iter()
                .map(|(stamp, bypassed)| core.release_held(group, stamp, bypassed));
            Ok(saved.sum::<usize>())
        });
        stats::WalCounters::add(&self.shared().counters.bypassed_bytes, saved.unwrap_or(0) as u64);
    }

    /// Saves a vote after the group's earlier records. `done` runs when it is durable. Fails with
    /// `Poisoned` or `Closed`.
    pub fn save_vote(&self, group: u64, vote: SavedVote, done: Completion) -> Result<()> {
        self.change(|core| core.save_vote(group, vote, done))
    }

    /// Removes the entries at and after `from`. This is durable before the group's later records.
    /// Fails with `Poisoned` or `Closed`.
    pub fn truncate_from(&self, group: u64, from: u64) -> Result<()> {
        self.change(|core| core.truncate_from(group, from))
    }

    /// Removes the entries up to `point`, which may be past the last one. This is durable before
    /// the group's later records. Fails with `Poisoned` or `Closed`.
    pub fn purge(&self, group: u64, point: LogPoint) -> Result<()> {
        self.change(|core| core.purge(group, point))
    }

    /// The live entries of a range: at least one if there is any, then up to `max_bytes` of
    /// payload. Reads files on the blocking pool when an entry is not cached. Fails with `Corrupt`
    /// when a stored entry is not what was written, or with `Io`.
    pub async fn read(
        &self,
        group: u64,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>> {
        self.shared().read(group, range, max_bytes).await
    }

    /// The references to bypassed data in a group's entries above `index`. Call it before the first
    /// append. Fails like [`Wal::read`].
    pub async fn references_after(&self, group: u64, index: u64) -> Result<Vec<Bytes>> {
        let indexes: Vec<u64> = self.shared().lock().groups.get(&group).map_or(vec![], |log| {
            let slots = (log.base.unwrap_or(0)..).zip(&log.slots);
            let found = slots.filter(|(at, slot)| *at > index && slot.kind == EntryKind::Reference);
            found.map(|(at, _)| at).collect()
        });
        let mut references = vec![];
        for run in indexes.chunk_by(|at, next| at + 1 == *next) {
            let entries = self.read(group, run[0]..run[0] + run.len() as u64, usize::MAX).await?;
            references.extend(entries.into_iter().map(|entry| entry.payload));
        }
        Ok(references)
    }

    /// Returns each group with live entries outside the newest `keep_bytes` of segments, and the
    /// index of its last such entry. Purging up to these indexes frees the older segments. The tail
    /// segment always counts as inside. Bypassed data counts for the segment that refers to it.
    #[must_use]
    pub fn outside(&self, keep_bytes: u64) -> Vec<(u64, u64)> {
        let core = self.shared().lock();
        let mut bytes = 0;
        let inside = core.segments.iter().rev().take_while(|segment| {
            bytes += segment.file.bytes() + segment.excess;
            bytes <= keep_bytes
        });
        let Some(first) = inside.last().or(core.segments.back()) else { return vec![] };
        let last = |(id, log): (&u64, &GroupLog)| Some((*id, log.last_before(first.number)?));
        let mut outside: Vec<(u64, u64)> = core.groups.iter().filter_map(last).collect();
        outside.sort_unstable();
        outside
    }

    /// Sequence of the last durable batch, or 0 if there is none. It covers every acknowledged
    /// entry and vote. It never decreases unless the disk was restored from an older copy.
    pub fn durable_batches(&self) -> u64 {
        self.shared().lock().durable_sequence
    }

    /// How full the log is.
    pub fn pressure(&self) -> WalPressure {
        let core = self.shared().lock();
        WalPressure {
            segments: core.segments.len(),
            bytes: core.segments.iter().map(|s| s.file.bytes()).sum(),
            excess_bytes: core.segments.iter().map(|s| s.excess).sum(),
            room_bytes: room_bytes(&core),
            queued_bytes: core.queue_bytes,
            cached_bytes: core.cache.bytes(),
            no_space: core.no_space,
        }
    }

    /// For how long the log has had records to write without completing any. Waiting for space on
    /// a full disk does not count.
    pub fn disk_wait(&self) -> Duration {
        let core = self.shared().lock();
        let can_write = matches!(core.phase, WalPhase::Open) && (!core.no_space || core.fits());
        core.waits_since.filter(|_| can_write).map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Queues an empty record for `group` if the log is idle, so that [`Wal::disk_wait`] shows
    /// whether the disk works. Does nothing on a full disk, to save the reserve.
    pub fn probe(&self, group: u64) {
        // Ignore errors, because the owner learns of a failed log through `ended`.
        let _ = self.change(|core| {
            if core.waits_since.is_none() && !core.no_space && core.groups.contains_key(&group) {
                core.append(group, vec![], &[], Box::new(drop))?;
            }
            Ok(())
        });
    }

    /// Counters since the log was opened.
    pub fn stats(&self) -> WalStats {
        self.shared().counters.snapshot()
    }

    /// Maximum payload of an entry, in bytes.
    pub fn entry_bytes_max(&self) -> usize {
        self.shared().lock().entry_bytes_max
    }
}

/// Whether an entry of this many bytes is sent to followers in a frame of its own. The follower
/// then receives the data aligned for direct IO, and can free the buffer as soon as that entry is
/// applied.
pub fn is_large_entry(bytes: usize) -> bool {
    bytes >= if ogee_common::sim::is_scaled_down() { 16 << 10 } else { 256 << 10 }
}

fn room_bytes(core: &WalCore) -> u64 {
    let tail = core.tail.as_ref().map_or(0, |t| t.file.bytes() - t.offset);
    tail + core.prepared_bytes + core.freed.iter().map(|(_, f)| f.bytes()).sum::<u64>()
}

/// The largest payload of an entry: at most half a segment, which leaves room for the segment's
/// head.
fn entry_bytes_max(segment_bytes: u64) -> usize {
    usize::try_from(segment_bytes / 2).unwrap_or(usize::MAX).min(WAL_ENTRY_BYTES_MAX)
}

/// Waits for the [`Completion`] that [`completion`] made with it.
pub struct CompletionWaiter(tokio::sync::oneshot::Receiver<Result<()>>);

/// A callback, and a way to await it.
pub fn completion() -> (Completion, CompletionWaiter) {
    let (tx, rx) = tokio::sync::oneshot::channel();
    // The waiter may have been dropped.
    (Box::new(move |result| drop(tx.send(result))), CompletionWaiter(rx))
}

impl CompletionWaiter {
    /// The outcome. If the log dropped the callback, fails with `Closed` and names `op`.
    pub async fn wait(self, op: &'static str) -> Result<()> {
        self.0.await.unwrap_or_else(|_| Err(WalError::new(WalErrorKind::Closed, op)))
    }
}
