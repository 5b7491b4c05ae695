//! [`LogStore`]: openraft's storage for one group's log and vote, on the shared write-ahead log.
//!
//! openraft's core task writes; its replication and apply tasks read through clones. It requires:
//! - Appended entries are readable immediately.
//! - A group's votes and appends reach the disk in submission order.
//! - A flush callback runs only after its entries and all earlier votes are durable.
//!
//! The commit index is not stored. A state machine restarts from its checkpoint and serves only
//! after it has caught up with a leader's commit index. For a large command
//! ([`crate::storage::bypass`]), the log may return a reference instead of the data.
//!
//! The log and the core's view of it may differ at the end. A follower's log may be longer
//! ([`crate::steady::deferred`]), a leader's shorter ([`crate::steady::proposals`]).

use crate::api::{LogPos, WalBypass};
use crate::limits::WAL_READ_BYTES_MAX;
use crate::storage::applied_prefix::AppliedPrefix;
use crate::storage::bypass::{BypassBudget, BypassWriter, HeldEntry};
use crate::storage::catch_up::CatchUp;
use crate::types::{
    Command, CommandForm, Entry, LogId, Membership, TypeConfig, Vote, point, voter_sets,
};
use bytes::Bytes;
use futures_util::{Stream, stream};
use ogee_common::id::Term;
use ogee_common::sim::{self, InjectedBug};
use ogee_wal::{
    Completion, EntryKind, GroupView, LogEntry, LogPoint, SavedVote, Wal, WalError, completion,
};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The log of one group. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    wal: Wal,
    group: u64,
    writer: Option<BypassWriter>,
    applied_prefix: Arc<AppliedPrefix>,
    /// Entries at the end of the log that openraft has not appended yet
    /// ([`crate::steady::deferred`]).
    deferred: Arc<AtomicUsize>,
}

/// openraft's core tried to change the log before it had been given all deferred entries. This
/// indicates a bug in Ogee's fast path.
#[derive(Debug, thiserror::Error)]
#[error("raft wants to {0} and has not seen all logged entries")]
struct StaleCore(&'static str);

/// How the log keeps a batch of entries.
pub(crate) enum Stored {
    Whole,
    /// The data of at least one entry lies outside the log.
    Bypassed,
}

fn log_id(point: LogPoint) -> LogId {
    LogId { leader_id: point.term.into(), index: point.index }
}

fn encode(entry: Entry) -> io::Result<LogEntry> {
    let (kind, payload) = match entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, Bytes::new()),
        EntryPayload::Normal(command) => {
            assert_eq!(command.form, CommandForm::Whole, "only a whole command is appended");
            (EntryKind::Command, command.bytes)
        }
        EntryPayload::Membership(members) => {
            let bytes = postcard::to_allocvec(&members).map_err(io::Error::other)?;
            (EntryKind::Membership, Bytes::from(bytes))
        }
    };
    let LogPoint { term, index } = point(&entry.log_id);
    Ok(LogEntry { index, term, kind, payload })
}

fn decode(entry: LogEntry) -> io::Result<Entry> {
    let log_id = log_id(entry.point());
    let payload = match entry.kind {
        EntryKind::Blank => EntryPayload::Blank,
        EntryKind::Command => EntryPayload::Normal(Command::from(entry.payload)),
        EntryKind::Reference => {
            EntryPayload::Normal(Command { bytes: entry.payload, form: CommandForm::Reference })
        }
        EntryKind::Membership => {
            let members: Membership = postcard::from_bytes(&entry.payload)
                .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
            EntryPayload::Membership(members)
        }
    };
    Ok(Entry { log_id, payload })
}

/// Passes the outcome of a log write to openraft.
pub(crate) fn on_flush(callback: IOFlushed<TypeConfig>) -> Completion {
    Box::new(move |result| callback.io_completed(result.map_err(io::Error::from)))
}

fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(i) => *i,
        Bound::Excluded(i) => i.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(i) => i.saturating_add(1),
        Bound::Excluded(i) => *i,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl LogStore {
    pub(crate) fn open(wal: Wal, group: u64) -> Result<Self, WalError> {
        wal.open_group(group)?;
        let (applied_prefix, deferred) = Default::default();
        Ok(Self { wal, group, writer: None, applied_prefix, deferred })
    }

    /// Enables the WAL bypass for large commands. Call this before using the log.
    pub(crate) fn bypass_with(&mut self, bypass: Arc<dyn WalBypass>, budget: BypassBudget) {
        self.writer = Some(BypassWriter::new(bypass, budget));
    }

    /// Makes large commands stay in the log, instead of bypassing it, while `catch_up` is active.
    /// Call this before using the log.
    pub(crate) fn whole_during(&mut self, catch_up: Arc<CatchUp>) {
        if let Some(writer) = &mut self.writer {
            writer.catch_up = catch_up;
        }
    }

    /// From now on, refuses to truncate applied entries.
    pub(crate) fn protect_applied(&mut self, applied_prefix: Arc<AppliedPrefix>) {
        self.applied_prefix = applied_prefix;
    }

    /// The underlying write-ahead log.
    pub(crate) const fn wal(&self) -> &Wal {
        &self.wal
    }

    /// The group id.
    pub(crate) const fn group(&self) -> u64 {
        self.group
    }

    async fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let entries = self.wal.read(self.group, range, max_bytes).await?;
        entries.into_iter().map(decode).collect()
    }

    pub(crate) fn wal_bypass(&self) -> Option<Arc<dyn WalBypass>> {
        self.writer.as_ref().map(|writer| Arc::clone(&writer.bypass))
    }

    /// The number of logged entries that openraft has yet to append.
    pub(crate) fn deferred_entries(&self) -> usize {
        self.deferred.load(Ordering::Acquire)
    }

    /// Writes commands to the log ahead of openraft's core, which will receive them later. `done`
    /// runs once they and all earlier entries are durable. If the log has failed or closed, `done`
    /// is never called, and the replica stops.
    pub(crate) fn append_deferred(&self, entries: Vec<Entry>, done: Completion) {
        let entries: Vec<LogEntry> = entries.into_iter().flat_map(encode).collect();
        self.deferred.fetch_add(entries.len(), Ordering::AcqRel);
        let written = if entries.is_empty() {
            let last = self.wal.group(self.group).last.map_or(0, |last| last.index);
            self.wal.when_durable(self.group, last, done)
        } else {
            self.write(entries, done).map(drop)
        };
        if let Err(error) = written {
            tracing::debug!(target: "datapath", group = self.group, %error, "append entries");
        }
    }

    /// Fails unless openraft has seen the whole log.
    fn check_known(&self, verb: &'static str) -> io::Result<()> {
        if self.deferred_entries() == 0 || sim::injected(InjectedBug::StaleVote) {
            return Ok(());
        }
        Err(io::Error::other(StaleCore(verb)))
    }

    /// Appends entries for openraft. `done` runs when they are durable.
    pub(crate) async fn append_for_core(
        &self,
        entries: &[Entry],
        done: Completion,
    ) -> io::Result<()> {
        for entry in entries {
            if let EntryPayload::Membership(members) = &entry.payload {
                sim::record(|| sim::SimEvent::MembersAppended {
                    group: self.group,
                    term: entry.log_id.leader_id.term,
                    index: entry.log_id.index,
                    voters: voter_sets(members),
                });
            }
        }
        // Followers only: skip what `deferred.rs` has already logged.
        let (logged, new) = entries.split_at(self.deferred_entries().min(entries.len()));
        if let Some(last) = logged.last() {
            if !self.wal.holds(self.group, point(&last.log_id)) {
                return Err(io::Error::other(StaleCore("append")));
            }
            let deferred = self.deferred.fetch_sub(logged.len(), Ordering::AcqRel);
            assert!(deferred >= logged.len(), "openraft appends a deferred entry once");
            if new.is_empty() {
                return Ok(self.wal.when_durable(self.group, last.log_id.index, done)?);
            }
        }
        self.wal.queue_room().await?;
        self.write(new.iter().cloned().map(encode).collect::<Result<_, _>>()?, done)?;
        Ok(())
    }

    /// Appends entries to the log. The data of large ones may bypass it.
    pub(crate) fn write(
        &self,
        entries: Vec<LogEntry>,
        done: Completion,
    ) -> Result<Stored, WalError> {
        let Some(writer) = self.writer.as_ref().filter(|p| !p.catch_up.is_active()) else {
            return self.wal.append(self.group, entries, done).map(|()| Stored::Whole);
        };
        let mut held = vec![];
        for entry in entries.iter().filter(|e| e.kind == EntryKind::Command) {
            let pos = LogPos { term: Term(entry.term), index: entry.index };
            if writer.bypass.expect(pos, &entry.payload) {
                held.push(HeldEntry { pos, command: entry.payload.clone(), stamp: 0 });
            }
        }
        if held.is_empty() {
            return self.wal.append(self.group, entries, done).map(|()| Stored::Whole);
        }
        let indexes: Vec<u64> = held.iter().map(|h| h.pos.index).collect();
        let appended = self.wal.append_held(self.group, entries, &indexes, done);
        let has_all_stamps = appended.iter().all(|stamps| stamps.len() == held.len());
        assert!(has_all_stamps, "each held entry can be released");
        held.iter_mut()
            .zip(appended.iter().flatten())
            .for_each(|(held, stamp)| held.stamp = *stamp);
        // Submit the entries even if the append failed. The bypass was already told to expect them,
        // and would otherwise wait for them forever.
        writer.submit(&self.wal, self.group, held);
        appended.map(|_| Stored::Bypassed)
    }

    /// The size of an entry on the wire.
    fn sent_bytes(&self, entry: &Entry) -> usize {
        match (&entry.payload, &self.writer) {
            (EntryPayload::Normal(command), Some(writer))
                if command.form == CommandForm::Reference =>
            {
                writer.bypass.command_bytes(&command.bytes)
            }
            (EntryPayload::Normal(command), _) => command.bytes.len(),
            _ => 0,
        }
    }
}

/// Entries that are read in bounded parts, because a restart may apply more than fits in memory.
struct EntryCursor {
    store: LogStore,
    range: Range<u64>,
    part: VecDeque<Entry>,
    failed: bool,
}

impl EntryCursor {
    async fn next(mut self) -> Option<(io::Result<Entry>, Self)> {
        if self.part.is_empty() && !self.failed && !self.range.is_empty() {
            match self.store.read(self.range.clone(), WAL_READ_BYTES_MAX).await {
                Ok(entries) => {
                    self.range.start =
                        entries.last().map_or(self.range.end, |e| e.log_id.index + 1);
                    self.part = entries.into();
                }
                Err(e) => {
                    self.failed = true;
                    return Some((Err(e), self));
                }
            }
        }
        self.part.pop_front().map(|entry| (Ok(entry), self))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let store = self.clone();
        let range = indexes(&range);
        let parts = EntryCursor { store, range, part: VecDeque::new(), failed: false };
        Box::pin(stream::unfold(parts, EntryCursor::next))
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(indexes(&range), usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let vote = self.wal.group(self.group).vote;
        Ok(vote.map(|v| Vote { committed: v.committed, ..Vote::new(v.term, v.replica) }))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.read(start..end, WAL_READ_BYTES_MAX).await?;
        // Apply the size limit again, with the sizes of the whole commands. For references that
        // were recovered after a restart, the log has counted only the size of the reference.
        let mut bytes = 0;
        let fitting = entries.iter().take_while(|entry| {
            bytes += self.sent_bytes(entry);
            bytes <= WAL_READ_BYTES_MAX
        });
        entries.truncate(fitting.count().max(1));
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let GroupView { purged, last, .. } = self.wal.group(self.group);
        Ok(LogState { last_purged_log_id: purged.map(log_id), last_log_id: last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.check_known("vote")?;
        let term = vote.leader_id.term;
        let replica = vote.leader_id.voted_for;
        let saved = SavedVote { term, replica, committed: vote.committed };
        let (done, durable) = completion();
        self.wal.save_vote(self.group, saved, done)?;
        Ok(durable.wait("save vote").await?)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.append_for_core(&entries, on_flush(callback)).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        self.check_known("truncate")?;
        self.applied_prefix.check_truncation(from.saturating_sub(1)).map_err(io::Error::other)?;
        Ok(self.wal.truncate_from(self.group, from)?)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        Ok(self.wal.purge(self.group, point(&log_id))?)
    }
}

#[cfg(test)]
mod tests;
