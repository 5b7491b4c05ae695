//! [`LogStore`]: openraft's storage for one group's log and vote, on the shared write-ahead log.
//!
//! openraft's core task writes; its replication and apply tasks read through clones. It requires:
//! - Appended entries are readable immediately.
//! - A group's votes and appends reach the disk in submission order.
//! - A flush callback runs only after its entries and all earlier votes are durable.
//!
//! The commit index is not stored. A state machine restarts from its checkpoint and serves only
//! after it has caught up with a leader's commit index. For a placed command ([`crate::placing`]),
//! the log may return a reference instead of the data.
//!
//! The log and the core's view of it may differ at the end. A follower's log may be longer
//! ([`crate::deferred`]), a leader's shorter ([`crate::proposals`]).

use crate::api::{LogPos, WalBypass};
use crate::catch_up::CatchUp;
use crate::placing::{HeldEntry, Placing};
use crate::proposals::{Proposals, Vacancies};
use crate::settled::AppliedPrefix;
use crate::types::{
    Command, CommandForm, Entry, LogId, Membership, TypeConfig, Vote, form_of, pos_of,
};
use bytes::Bytes;
use futures_util::{Stream, stream};
use ogee_common::id::Term;
use ogee_common::limits::WAL_READ_BYTES_MAX;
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
    placing: Option<Placing>,
    settled: Arc<AppliedPrefix>,
    /// Entries at the end of the log that openraft has not appended yet ([`crate::deferred`]).
    deferred: Arc<AtomicUsize>,
    /// Fills the vacancies that openraft appends.
    proposals: Option<Arc<Proposals>>,
}

/// openraft wants to change a log whose end it does not know. This is a bug of ours.
#[derive(Debug, thiserror::Error)]
#[error("raft wants to {0} and has not seen all logged entries")]
struct StaleCore(&'static str);

/// How the log keeps a batch of entries.
pub(crate) enum Stored {
    Whole,
    /// The data of at least one entry is placed outside the log.
    Placed,
}

fn log_id(point: LogPoint) -> LogId {
    LogId { leader_id: point.term.into(), index: point.index }
}

pub(crate) const fn point(id: &LogId) -> LogPoint {
    LogPoint { term: id.leader_id.term, index: id.index }
}

fn encode(entry: Entry) -> io::Result<LogEntry> {
    let (kind, payload) = match entry.payload {
        EntryPayload::Blank => (EntryKind::Blank, Bytes::new()),
        EntryPayload::Normal(command) => (EntryKind::Command, command.bytes),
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

fn is_vacancy(entry: &Entry) -> bool {
    form_of(entry) == Some(CommandForm::Vacancy)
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
        let (settled, deferred) = Default::default();
        Ok(Self { wal, group, placing: None, settled, deferred, proposals: None })
    }

    /// Hands vacancies to `proposals`. Call this before openraft uses the log.
    pub(crate) fn fill_by(&mut self, proposals: Arc<Proposals>) {
        self.proposals = Some(proposals);
    }

    /// Enables placing for large commands. Call this before using the log.
    pub(crate) fn place_by(&mut self, placer: Arc<dyn WalBypass>) {
        placer.opened(self.wal.group(self.group).last.map_or(0, |last| last.index));
        self.placing = Some(Placing::new(placer));
    }

    /// Keeps large commands whole while `catch_up` is active. Call this before using the log.
    pub(crate) fn whole_during(&mut self, catch_up: Arc<CatchUp>) {
        if let Some(placing) = &mut self.placing {
            placing.catch_up = catch_up;
        }
    }

    /// From now on, refuses to truncate applied entries.
    pub(crate) fn keep_settled(&mut self, settled: Arc<AppliedPrefix>) {
        self.settled = settled;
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
        self.placing.as_ref().map(|placing| Arc::clone(&placing.placer))
    }

    /// The number of logged entries that openraft has yet to append.
    pub(crate) fn deferred_entries(&self) -> usize {
        self.deferred.load(Ordering::Acquire)
    }

    /// Appends commands that openraft will append later. `done` runs once they and all earlier
    /// entries are durable. If the log has ended, `done` is dropped, and so is the replica.
    pub(crate) fn append_deferred(&self, entries: &[Entry], done: Completion) {
        let entries: Vec<LogEntry> = entries.iter().cloned().flat_map(encode).collect();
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

    /// Prepares for a vote or a truncation at index `from`. Fails unless the log is then exactly
    /// what openraft believes.
    fn step_down(&self, verb: &'static str, from: u64) -> io::Result<()> {
        if let Some(proposals) = &self.proposals {
            proposals.close()?;
            proposals.step_down(from);
        }
        if self.deferred_entries() == 0 || sim::injected(InjectedBug::StaleVote) {
            return Ok(());
        }
        Err(io::Error::other(StaleCore(verb)))
    }

    /// Appends entries for openraft. Either all of them are vacancies, or none is.
    async fn append_alike(&self, entries: &[Entry], done: Completion) -> io::Result<()> {
        if let Some(proposals) = &self.proposals {
            proposals.close()?;
            if let Some(first) = entries.first().filter(|entry| is_vacancy(entry)) {
                self.wal.queue_room().await?;
                let LogPos { term, index } = pos_of(&first.log_id);
                let indexes = index..index + entries.len() as u64;
                proposals.open(Vacancies { term, indexes, flushed: done });
                return Ok(());
            }
        }
        // Followers only: skip what `deferred.rs` has already logged.
        let (logged, new) = entries.split_at(self.deferred_entries().min(entries.len()));
        if let Some(last) = logged.last() {
            if !self.wal.holds(self.group, point(&last.log_id)) {
                return Err(io::Error::other(StaleCore("append")));
            }
            self.deferred.fetch_sub(logged.len(), Ordering::AcqRel);
            if new.is_empty() {
                return Ok(self.wal.when_durable(self.group, last.log_id.index, done)?);
            }
        }
        self.wal.queue_room().await?;
        self.write(new.iter().cloned().map(encode).collect::<Result<_, _>>()?, done)?;
        Ok(())
    }

    /// Appends entries to the log, and has the data of large ones placed.
    pub(crate) fn write(
        &self,
        entries: Vec<LogEntry>,
        done: Completion,
    ) -> Result<Stored, WalError> {
        let Some(placing) = self.placing.as_ref().filter(|p| !p.catch_up.is_under_way()) else {
            return self.wal.append(self.group, entries, done).map(|()| Stored::Whole);
        };
        let mut held = vec![];
        for entry in entries.iter().filter(|e| e.kind == EntryKind::Command) {
            let pos = LogPos { term: Term(entry.term), index: entry.index };
            if placing.placer.expect(pos, &entry.payload) {
                held.push(HeldEntry { pos, command: entry.payload.clone(), stamp: 0 });
            }
        }
        if held.is_empty() {
            return self.wal.append(self.group, entries, done).map(|()| Stored::Whole);
        }
        let indexes: Vec<u64> = held.iter().map(|h| h.pos.index).collect();
        let appended = self.wal.append_held(self.group, entries, &indexes, done);
        held.iter_mut()
            .zip(appended.iter().flatten())
            .for_each(|(held, stamp)| held.stamp = *stamp);
        // Submit even if the append failed, because the placer expects these entries.
        placing.submit(&self.wal, self.group, held);
        appended.map(|_| Stored::Placed)
    }

    /// The size of an entry on the wire.
    fn sent_bytes(&self, entry: &Entry) -> usize {
        match (&entry.payload, &self.placing) {
            (EntryPayload::Normal(command), Some(placing))
                if command.form == CommandForm::Reference =>
            {
                placing.placer.command_bytes(&command.bytes)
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
        if let Some(proposals) = &self.proposals {
            proposals.until_filled(start).await;
        }
        let mut entries = self.read(start..end, WAL_READ_BYTES_MAX).await?;
        // For placed entries from before a restart, the log counted only the reference's size.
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
        self.step_down("vote", u64::MAX)?;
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
        // openraft may have merged a request for vacancies with a change of the membership.
        let mut runs = entries.chunk_by(|a, b| is_vacancy(a) == is_vacancy(b));
        let last = runs.next_back().unwrap_or_default();
        for run in runs {
            self.append_alike(run, Box::new(drop)).await?;
        }
        let done = Box::new(move |result: Result<(), WalError>| {
            callback.io_completed(result.map_err(io::Error::from))
        });
        self.append_alike(last, done).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        self.step_down("truncate", from)?;
        self.settled.check_cut(from.saturating_sub(1)).map_err(io::Error::other)?;
        Ok(self.wal.truncate_from(self.group, from)?)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        Ok(self.wal.purge(self.group, point(&log_id))?)
    }
}

#[cfg(test)]
mod tests;
