//! The log as openraft sees it: the stored entries, followed by a leader's reserved slots.
//!
//! Invariant: all slots are filled before openraft appends, votes or truncates, and replication
//! waits for a slot to be filled. Without reserved slots, each call goes straight to [`LogStore`].

use crate::api::LogPos;
use crate::steady::proposals::Proposals;
use crate::storage::log_store::{LogStore, on_flush};
use crate::types::{CommandForm, Entry, LogId, TypeConfig, Vote, form_of, pos_of};
use futures_util::Stream;
use ogee_wal::Completion;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct SlotLog {
    pub(crate) log: LogStore,
    pub(crate) proposals: Option<Arc<Proposals>>,
}

fn is_slot(entry: &Entry) -> bool {
    form_of(entry) == Some(CommandForm::Reserved)
}

impl SlotLog {
    /// Appends a run of entries that are either all reserved slots or all ordinary entries.
    async fn append_run(&self, entries: &[Entry], done: Completion) -> io::Result<()> {
        if let Some(proposals) = &self.proposals {
            proposals.close()?;
            if let Some(first) = entries.first().filter(|entry| is_slot(entry)) {
                self.log.wal().queue_room().await?;
                let LogPos { term, index } = pos_of(&first.log_id);
                return proposals.reserved(term, index..index + entries.len() as u64, done);
            }
        }
        self.log.append_for_core(entries, done).await
    }

    fn step_down(&self, truncate_from: u64) -> io::Result<()> {
        self.proposals.as_ref().map_or(Ok(()), |proposals| proposals.step_down(truncate_from))
    }
}

impl RaftLogReader<TypeConfig> for SlotLog {
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.log.entries_stream(range).await
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.log.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.log.read_vote().await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        if let Some(proposals) = &self.proposals {
            proposals.until_filled(start).await;
        }
        self.log.limited_get_log_entries(start, end).await
    }
}

impl RaftLogStorage<TypeConfig> for SlotLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.step_down(u64::MAX)?;
        self.log.save_vote(vote).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        // openraft may combine a reservation of slots and a membership change in one append, so
        // split the entries into runs of one kind.
        let mut runs = entries.chunk_by(|a, b| is_slot(a) == is_slot(b));
        let last = runs.next_back().unwrap_or_default();
        for run in runs {
            self.append_run(run, Box::new(drop)).await?;
        }
        self.append_run(last, on_flush(callback)).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.step_down(last_log_id.map_or(0, |id| id.index + 1))?;
        self.log.truncate_after(last_log_id).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.log.purge(log_id).await
    }
}
