//! The in-memory state of the log: groups, write queue, segments and entry cache. It does no IO and
//! never waits. The handles and the writer use it under one mutex. Invariants:
//! - Records reach the disk in queue order. A group that writes bypassed data delays only its own
//!   records, which stay in order.
//! - A purge, truncation or removal releases space only once its record is durable. This includes
//!   the space of entries that were still queued when they were removed.
//! - Segments are freed and reused oldest first, and only once the newest has a durable head.
//! - An entry leaves the cache only when it is durable.
//! - `logged` is each group's state as of the last encoded record, which a segment's head must
//!   store. `groups` also includes the queued records.

use super::cache::{PayloadCache, to_cached};
use super::error::{Result, WalError, WalErrorKind};
use super::format::{
    BATCH_HEADER, BatchEncoder, BatchId, EntryKind, GROUP_STATE, GroupState, LogPoint, SavedVote,
    WalRecord, record_bytes,
};
use super::group::{GroupLog, Location, Releases, RemovedEntries, Slot};
use super::replay::note_logged;
use super::{Completion, LogEntry};
use crate::limits::WAL_GROUPS_MAX;
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::sim;
use ogee_disk::{ALIGN, AlignedBuf, LogFile};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

/// Record bytes at which a log batch is closed. Flushing a batch of this size takes about 10 ms.
const WAL_BATCH_BYTES_MAX: usize = 4 << 20;

/// A record that waits for the writer.
struct QueuedRecord {
    group: u64,
    record: WalRecord,
    payload: Bytes,
    /// For an entry record, the entry's number in the log-wide order of appends. Other records do
    /// not use it.
    stamp: u64,
    releases: Releases,
    done: Option<Completion>,
    /// The entry's data is being written outside the log. This record and the group's later ones
    /// must wait.
    held: bool,
}

/// A segment that may hold live entries.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) file: Arc<LogFile>,
    /// The number of entries in this segment whose purge, truncation or removal is not durable yet.
    pub(super) live: u64,
    /// Bytes that this segment's entries wrote outside the log, beyond those counted in
    /// [`Tail::outside`]. Trimming adds them to the segment's size. It is 0 after a restart.
    pub(super) excess: u64,
}

/// Data that bypasses the log counts towards filling the segment that refers to it. When disk space
/// is plentiful, only one in this many bytes counts, because large writes would otherwise create
/// many segments that stay almost empty.
const BYPASSED_PER_BYTE: u64 = 8;

/// Whether the log accepts work.
#[derive(Debug, Clone, Default)]
pub(super) enum WalPhase {
    #[default]
    Open,
    /// The log drains its queue, then stops.
    Closing,
    /// The log refuses all work, for this reason.
    Ended(WalError),
}

/// The work to finish once a batch is durable.
#[derive(Default)]
pub(super) struct InFlightBatch {
    releases: Releases,
    done: Vec<Completion>,
    stamp: u64,
    pub(super) records: u64,
    pub(super) entries: u64,
}

/// Where the next batch goes.
#[derive(Debug)]
pub(super) struct Tail {
    pub(super) number: u64,
    pub(super) file: Arc<LogFile>,
    pub(super) offset: u64,
    /// Bytes written outside the log that count towards filling this segment, so that large writes
    /// also lead to a new segment and old ones can be trimmed.
    pub(super) outside: u64,
}

impl Tail {
    /// Whether the segment's content and its bypassed data add up to at least `bytes`.
    pub(super) fn covers(&self, bytes: u64) -> bool {
        self.offset + self.outside >= bytes
    }
}

#[derive(Default)]
pub(super) struct WalCore {
    pub(super) log: u64,
    pub(super) entry_bytes_max: usize,
    pub(super) phase: WalPhase,
    pub(super) groups: HashMap<u64, GroupLog>,
    pub(super) logged: BTreeMap<u64, GroupState>,
    queue: VecDeque<QueuedRecord>,
    /// For each group that is waiting for a bypass write: the record that waits, and all the
    /// group's later records, in order.
    waiting: HashMap<u64, VecDeque<QueuedRecord>>,
    /// Payload bytes in `queue` and `waiting`.
    pub(super) queue_bytes: usize,
    /// The segments in use, oldest first. The last one is being written.
    pub(super) segments: VecDeque<Segment>,
    /// Segments without live entries, oldest first, all older than `segments`.
    pub(super) freed: VecDeque<(u64, Arc<LogFile>)>,
    pub(super) tail: Option<Tail>,
    /// Number of the last batch that was encoded.
    pub(super) sequence: u64,
    /// Number of the last batch that is durable.
    pub(super) durable_sequence: u64,
    pub(super) stamp: u64,
    pub(super) durable_stamp: u64,
    pub(super) cache: PayloadCache,
    /// Since when records have waited without progress. `None` if all are durable.
    pub(super) waits_since: Option<Instant>,
    /// The disk was full when the log last tried to grow.
    pub(super) no_space: bool,
    pub(super) has_plenty_of_space: bool,
    /// If true, freed segments are deleted, except for one that becomes the next segment.
    pub(super) returns_spares: bool,
    /// See [`crate::Wal::set_budget`].
    pub(super) budget_bytes: Option<u64>,
    /// Bytes of a segment that was prepared for the next roll.
    pub(super) prepared_bytes: u64,
    /// The replica id under which each group's flushes are reported to the simulation. Empty
    /// outside a simulation.
    pub(super) simulated_replicas: BTreeMap<u64, u64>,
}

impl WalCore {
    pub(super) fn new(log: u64, entry_bytes_max: usize, cache_limit: usize) -> Self {
        Self { log, entry_bytes_max, cache: PayloadCache::new(cache_limit), ..Self::default() }
    }

    fn ready(&self, op: &'static str) -> Result<()> {
        match &self.phase {
            WalPhase::Open => Ok(()),
            WalPhase::Closing => Err(WalError::new(WalErrorKind::Closed, op)),
            WalPhase::Ended(e) if e.kind() == WalErrorKind::Closed => Err(e.clone()),
            WalPhase::Ended(e) => Err(e.poisoned()),
        }
    }

    /// Creates the group if it is new.
    pub(super) fn open_group(&mut self, group: u64) -> Result<()> {
        if !self.groups.contains_key(&group) && self.groups.len() >= WAL_GROUPS_MAX {
            return Err(WalError::new(WalErrorKind::TooBig, "open group"));
        }
        self.groups.entry(group).or_default();
        Ok(())
    }

    fn enqueue(
        &mut self,
        group: u64,
        record: WalRecord,
        releases: Releases,
        done: Option<Completion>,
    ) {
        let payload = Bytes::new();
        let stamp = self.stamp;
        self.push(QueuedRecord { group, record, payload, stamp, releases, done, held: false });
    }

    fn push(&mut self, item: QueuedRecord) {
        self.waits_since.get_or_insert_with(clock::now);
        match self.waiting.get_mut(&item.group) {
            Some(waiting) => waiting.push_back(item),
            None if item.held => drop(self.waiting.insert(item.group, VecDeque::from([item]))),
            None => self.queue.push_back(item),
        }
    }

    /// Lets the record of an entry be written after its bypass write has ended. If `bypassed` is
    /// set, the record stores that reference instead of the payload. The group's records that were
    /// waiting behind it move to the end of the queue. Returns the number of payload bytes that the
    /// log was spared.
    pub(super) fn release_held(
        &mut self,
        group: u64,
        stamp: u64,
        bypassed: Option<Bytes>,
    ) -> usize {
        let Some(waiting) = self.waiting.get_mut(&group) else { return 0 };
        let before = self.queue_bytes;
        if let Some(item) = waiting.iter_mut().find(|item| item.held && item.stamp == stamp) {
            item.held = false;
            if let (Some(reference), WalRecord::Entry { point, .. }) = (bypassed, item.record) {
                self.queue_bytes = self.queue_bytes + reference.len() - item.payload.len();
                item.record = WalRecord::Entry { kind: EntryKind::Reference, point };
                item.payload = reference;
            }
        }
        let saved = before.saturating_sub(self.queue_bytes);
        let free = waiting.iter().position(|item| item.held).unwrap_or(waiting.len());
        let freed: Vec<QueuedRecord> = waiting.drain(..free).collect();
        if waiting.is_empty() {
            self.waiting.remove(&group);
        }
        for mut item in freed {
            if let WalRecord::Entry { kind, point } = item.record {
                self.stamp += 1;
                let slot = self.groups.get_mut(&group).and_then(|g| g.slot_mut(point.index));
                let slot = slot.filter(|s| s.stamp == item.stamp);
                item.stamp = self.stamp;
                if let Some(slot) = slot {
                    slot.stamp = item.stamp;
                    slot.kind = kind;
                    slot.stored = item.payload.len();
                    self.cache.moved(group, point.index, item.stamp);
                }
            }
            self.queue.push_back(item);
        }
        saved
    }

    /// Whether records wait for their bypassed data.
    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Appends entries. They are readable at once, and `done` runs when all are durable. Entries
    /// with an index in `held` block the group's records until [`WalCore::release_held`] receives
    /// the returned stamps.
    pub(super) fn append(
        &mut self,
        group: u64,
        entries: Vec<LogEntry>,
        held: &[u64],
        done: Completion,
    ) -> Result<Vec<u64>> {
        self.ready("append entries")?;
        let log = self.groups.entry(group).or_default();
        let mut next = log.next();
        for entry in &entries {
            if entry.payload.len() > self.entry_bytes_max {
                return Err(WalError::new(WalErrorKind::TooBig, "append entry"));
            }
            if next.is_some_and(|n| n != entry.index) {
                return Err(WalError::new(WalErrorKind::Gap, "append entry"));
            }
            next = Some(entry.index + 1);
        }
        if entries.is_empty() {
            // Queue a no-op, so that `done` runs once the earlier records are durable.
            self.enqueue(group, WalRecord::TruncateFrom(u64::MAX), vec![], Some(done));
            return Ok(vec![]);
        }
        let mut stamps = vec![];
        let last = entries.len() - 1;
        let mut done = Some(done);
        for (i, LogEntry { index, term, kind, payload }) in entries.into_iter().enumerate() {
            self.stamp += 1;
            let stamp = self.stamp;
            let len = payload.len();
            let cached = Some(to_cached(&payload));
            let slot = Slot { term, kind, len, stored: len, stamp, location: None, cached };
            self.groups.entry(group).or_default().push(index, slot);
            self.cache.added(group, index, stamp, len);
            self.queue_bytes += len;
            let record = WalRecord::Entry { kind, point: LogPoint { term, index } };
            let done = if i == last { done.take() } else { None };
            let held = held.contains(&index);
            if held {
                stamps.push(stamp);
            }
            self.push(QueuedRecord { group, record, payload, stamp, releases: vec![], done, held });
        }
        Ok(stamps)
    }

    pub(super) fn save_vote(
        &mut self,
        group: u64,
        vote: SavedVote,
        done: Completion,
    ) -> Result<()> {
        self.ready("save vote")?;
        self.groups.entry(group).or_default().vote = Some(vote);
        self.enqueue(group, WalRecord::Vote(vote), vec![], Some(done));
        Ok(())
    }

    fn account(&mut self, removed: RemovedEntries) -> Releases {
        self.cache.removed(removed.cached);
        removed.releases
    }

    pub(super) fn truncate_from(&mut self, group: u64, from: u64) -> Result<()> {
        self.ready("truncate log")?;
        let removed = self.groups.entry(group).or_default().truncate_from(from);
        let releases = self.account(removed);
        self.enqueue(group, WalRecord::TruncateFrom(from), releases, None);
        Ok(())
    }

    pub(super) fn purge(&mut self, group: u64, point: LogPoint) -> Result<()> {
        self.ready("purge log")?;
        let removed = self.groups.entry(group).or_default().purge(point);
        let releases = self.account(removed);
        self.enqueue(group, WalRecord::Purge(point), releases, None);
        Ok(())
    }

    pub(super) fn remove_group(&mut self, group: u64, done: Completion) -> Result<()> {
        self.ready("remove group")?;
        let removed = self.groups.remove(&group).map(|g| RemovedEntries::of(g.slots.into_iter()));
        let releases = self.account(removed.unwrap_or_default());
        self.enqueue(group, WalRecord::Remove, releases, Some(done));
        Ok(())
    }

    /// Records that a disk operation of the writer has completed, which restarts the timer that
    /// detects a hung disk.
    pub(super) fn note_progress(&mut self) {
        self.waits_since = (self.has_work() || self.is_waiting()).then(clock::now);
    }

    pub(super) fn has_work(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether the first queued record fits in the tail segment.
    pub(super) fn fits(&self) -> bool {
        let Some(tail) = &self.tail else { return false };
        let Some(first) = self.queue.front() else { return true };
        let need = self.head_bytes(tail.offset) + record_bytes(first.payload.len());
        tail.offset + need.next_multiple_of(ALIGN) as u64 <= tail.file.bytes()
    }

    /// Whether it is time to prepare the next segment, even if that takes a new file.
    pub(super) fn wants_segment(&self) -> bool {
        let Some(tail) = &self.tail else { return false };
        let half = tail.file.bytes() / 2;
        let segments = self.segments.len() as u64;
        let is_over = self.budget_bytes.is_some_and(|max| segments * tail.file.bytes() > max);
        // If the log is over its size budget, ignore bypassed data here, so that it causes no
        // further segments. The exception is a log with a single segment: trimming never frees the
        // last segment, so a new one is needed to free anything.
        if is_over && segments > 1 { tail.offset >= half } else { tail.covers(half) }
    }

    /// Whether the current segment is full if the data that bypassed it is counted too. The writer
    /// then starts a new segment early, because references are tiny and trimming frees only whole
    /// segments. Always false on a full disk.
    pub(super) fn is_covered(&self) -> bool {
        !self.no_space && self.tail.as_ref().is_some_and(|tail| tail.covers(tail.file.bytes()))
    }

    /// Bytes in front of the queued records: the batch header and, at the start of a segment, the
    /// states of all groups.
    fn head_bytes(&self, offset: u64) -> usize {
        let states = if offset == 0 { self.logged.len() } else { 0 };
        BATCH_HEADER + states * record_bytes(GROUP_STATE)
    }

    /// Makes an empty segment the tail.
    pub(super) fn roll(&mut self, number: u64, file: Arc<LogFile>) {
        let is_newest = self.segments.back().is_none_or(|last| last.number < number);
        assert!(is_newest, "segments are written in the order of their numbers");
        self.segments.push_back(Segment { number, file: Arc::clone(&file), live: 0, excess: 0 });
        self.tail = Some(Tail { number, file, offset: 0, outside: 0 });
    }

    /// Encodes the queued records that fit into the tail's next batch. Requires [`WalCore::fits`].
    pub(super) fn encode(
        &mut self,
        buf: &mut AlignedBuf,
    ) -> Option<(Arc<LogFile>, u64, InFlightBatch)> {
        let tail = self.tail.as_ref()?;
        let number = tail.number;
        let file = Arc::clone(&tail.file);
        let start = tail.offset;
        let room = usize::try_from(file.bytes() - start).unwrap_or(usize::MAX);
        let head = self.head_bytes(start);
        let mut bytes = head;
        let mut count = 0;
        for item in &self.queue {
            let with = bytes + record_bytes(item.payload.len());
            let full = count > 0 && with - head > WAL_BATCH_BYTES_MAX;
            if full || with.next_multiple_of(ALIGN) > room {
                break;
            }
            bytes = with;
            count += 1;
        }
        if buf.capacity() < bytes.next_multiple_of(ALIGN) {
            *buf = AlignedBuf::in_huge_pages(bytes);
        }
        assert_eq!(self.durable_sequence, self.sequence, "at most one batch is in flight");
        self.sequence += 1;
        let id = BatchId { log: self.log, segment: number, sequence: self.sequence };
        let mut batch = BatchEncoder::new(buf, id);
        if start == 0 {
            for (group, state) in &self.logged {
                batch.push(*group, &WalRecord::State(*state), &[]);
            }
        }
        let mut flight = InFlightBatch { stamp: self.durable_stamp, ..InFlightBatch::default() };
        flight.done.reserve(count);
        for _ in 0..count {
            let item = self.queue.pop_front().expect("it was counted");
            let at = batch.push(item.group, &item.record, &item.payload);
            self.queue_bytes -= item.payload.len();
            let location = Location { segment: number, offset: start + at as u64 };
            self.encoded(&item, location, &mut flight);
            flight.releases.extend(item.releases);
            flight.done.extend(item.done);
        }
        batch.finish();
        assert!(count == 0 || buf.len() <= room, "a batch ends within its segment");
        if let Some(tail) = &mut self.tail {
            tail.offset = start + buf.len() as u64;
        }
        Some((file, start, flight))
    }

    /// Encodes an end marker, which is an empty batch at the tail. Neither tail nor sequence
    /// advances, so the next batch overwrites it. Returns `None` if there is no room or no tail.
    pub(super) fn end_marker(&self, buf: &mut AlignedBuf) -> Option<(Arc<LogFile>, u64)> {
        let has_room = |t: &&Tail| t.offset > 0 && t.offset + ALIGN as u64 <= t.file.bytes();
        let tail = self.tail.as_ref().filter(has_room)?;
        let id = BatchId { log: self.log, segment: tail.number, sequence: self.sequence + 1 };
        BatchEncoder::new(buf, id).finish();
        Some((Arc::clone(&tail.file), tail.offset))
    }

    /// Whether anything was ever written to this log.
    pub(super) const fn is_used(&self) -> bool {
        self.sequence > 0
    }

    /// Accounts for a record that was added to a batch.
    fn encoded(&mut self, item: &QueuedRecord, location: Location, flight: &mut InFlightBatch) {
        assert!(!item.held, "a record waits until its bypassed data is durable");
        flight.records += 1;
        note_logged(&mut self.logged, item.group, &item.record);
        if let WalRecord::Entry { point, .. } = item.record {
            flight.entries += 1;
            assert!(
                item.stamp > flight.stamp,
                "entries reach the disk in the order of their stamps"
            );
            flight.stamp = item.stamp;
            let segment = self.segments.back_mut().expect("the tail is a segment");
            assert_eq!(segment.number, location.segment, "only the last segment is written");
            segment.live += 1;
            let slot = self.groups.get_mut(&item.group).and_then(|g| g.slot_mut(point.index));
            let Some(slot) = slot.filter(|s| s.stamp == item.stamp) else {
                return self.release_after_removal(item.group, point.index, location.segment);
            };
            assert!(slot.location.is_none(), "an entry is written once");
            slot.location = Some(location);
            let bypassed = slot.len.saturating_sub(slot.stored) as u64;
            let counted =
                if self.has_plenty_of_space { bypassed / BYPASSED_PER_BYTE } else { bypassed };
            if let Some(tail) = &mut self.tail {
                tail.outside += counted;
            }
            segment.excess += bypassed - counted;
        }
    }

    /// Arranges the release of an entry that was removed while it was queued, and has now been
    /// encoded into `segment`. The record that removes it is still queued, and a crash may lose
    /// that record. Recovery would then need the entry, so its segment must not be reused yet.
    fn release_after_removal(&mut self, group: u64, index: u64, segment: u64) {
        let removes_entry = |record: &WalRecord| match record {
            WalRecord::Purge(point) => point.index >= index,
            WalRecord::TruncateFrom(from) => *from <= index,
            WalRecord::Remove => true,
            WalRecord::Entry { .. } | WalRecord::Vote(_) | WalRecord::State(_) => false,
        };
        // Take the first such record. On a full disk, a later one may need this very segment in
        // order to be written.
        let waiting = self.waiting.get_mut(&group).into_iter().flatten();
        let mut later = self.queue.iter_mut().chain(waiting);
        let removal = later.find(|item| item.group == group && removes_entry(&item.record));
        removal.expect("a removal is queued after its entries").releases.push((segment, 1));
    }

    /// Finishes a durable batch: applies its releases, frees segments and returns its callbacks.
    pub(super) fn completed(&mut self, flight: InFlightBatch) -> Vec<Completion> {
        self.note_progress();
        assert!(flight.stamp >= self.durable_stamp, "a durable entry stays durable");
        let is_idle = !self.has_work() && !self.is_waiting();
        assert!(!is_idle || self.queue_bytes == 0, "an empty queue has no bytes");
        self.durable_stamp = flight.stamp;
        // Only one write is in flight at a time, so the completed batch is the one that was encoded
        // last.
        self.durable_sequence = self.sequence;
        for (number, count) in flight.releases {
            let segment = self.segments.iter_mut().find(|s| s.number == number);
            let segment = segment.expect("a segment stays while an entry in it is live");
            assert!(segment.live >= count, "an entry is released once");
            segment.live -= count;
        }
        self.free_segments();
        self.cache.trim(&mut self.groups, self.durable_stamp);
        self.observe();
        flight.done
    }

    /// Reports each group's last durable entry to the simulation.
    pub(super) fn observe(&self) {
        for (&group, &replica) in &self.simulated_replicas {
            let Some(entries) = self.groups.get(&group) else { continue };
            let mut indexes = entries.base.unwrap_or(0)..entries.next().unwrap_or(0);
            let last = indexes.rfind(|index| self.is_durable(group, *index));
            if let Some((index, slot)) = last.and_then(|index| Some((index, entries.slot(index)?)))
            {
                sim::record(|| sim::SimEvent::Flushed { group, replica, term: slot.term, index });
            }
        }
    }

    /// Frees the oldest segments that have no live entries and no readers. The segment that is
    /// being written is never freed.
    pub(super) fn free_segments(&mut self) {
        // Also check that nobody else holds the file. A reader may still be reading an entry that
        // has since been purged, and reusing the segment would overwrite it.
        let is_free = |s: &mut Segment| s.live == 0 && Arc::strong_count(&s.file) == 1;
        while self.segments.len() > 1
            && let Some(oldest) = self.segments.pop_front_if(is_free)
        {
            self.freed.push_back((oldest.number, oldest.file));
        }
    }

    /// Whether the entry is live and durable, and so are the group's earlier records.
    pub(super) fn is_durable(&self, group: u64, index: u64) -> bool {
        let slot = self.groups.get(&group).and_then(|log| log.slot(index));
        // The stamp alone is not enough. An entry that waits for its bypass write has an old stamp
        // although it is not written yet, so also require a location.
        slot.is_some_and(|slot| slot.location.is_some() && slot.stamp <= self.durable_stamp)
    }

    /// Ends the log and returns all pending callbacks.
    pub(super) fn end(&mut self, why: WalError, flight: Option<InFlightBatch>) -> Vec<Completion> {
        let mut waiting = flight.map(|f| f.done).unwrap_or_default();
        let held = self.waiting.drain().flat_map(|(_, items)| items);
        waiting.extend(self.queue.drain(..).chain(held).filter_map(|q| q.done));
        self.queue_bytes = 0;
        self.phase = WalPhase::Ended(why);
        waiting
    }
}
