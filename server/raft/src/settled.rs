//! What a replica has applied cannot be taken back. [`Settled`] notices when its group tries to.
//!
//! That happens when most members were emptied or restored from older copies: they go on from there
//! and write other entries at the same indexes. Called by the log store before it cuts, and for
//! each AppendEntries before openraft sees it: openraft takes every entry up to the committed index
//! for known and does not compare (INV), so a replica that knew more would keep its own entries
//! there and append the others' behind them.

use crate::alias::{AppendRequest, LogId};
use crate::wal::Wal;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The part of a log that cannot be taken back, because the state machine has applied it.
#[derive(Debug, Default)]
pub(crate) struct Settled {
    applied: AtomicU64,
    /// Up to here the state came as a snapshot: what the log holds there may be left-overs, and
    /// proves nothing.
    installed: AtomicU64,
    taken_back: OnceLock<TakenBack>,
}

impl Settled {
    pub(crate) fn raise(&self, applied: Option<LogId>) {
        self.applied.fetch_max(applied.map_or(0, |at| at.index), Ordering::Release);
    }

    /// A snapshot was installed.
    pub(crate) fn install(&self, last: Option<LogId>) {
        self.installed.fetch_max(last.map_or(0, |at| at.index), Ordering::Release);
        self.raise(last);
    }

    /// Why the replica had to stop, if the group tried to take applied entries back.
    pub(crate) fn taken_back(&self) -> Option<TakenBack> {
        self.taken_back.get().copied()
    }

    /// Refuses to cut the log behind `kept` if more is applied.
    pub(crate) fn check_cut(&self, kept: u64) -> Result<(), TakenBack> {
        let applied = self.applied.load(Ordering::Acquire);
        if kept >= applied {
            return Ok(());
        }
        Err(self.stop(kept, applied))
    }

    /// Compares what a leader sends with the entries that are applied here.
    pub(crate) fn check_append(
        &self,
        request: &AppendRequest,
        wal: &Wal,
        group: u64,
    ) -> Result<(), TakenBack> {
        let (applied, installed) =
            (self.applied.load(Ordering::Acquire), self.installed.load(Ordering::Acquire));
        let sent =
            request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let known = sent.take_while(|id| id.index <= applied).filter(|id| id.index > installed);
        let Some(other) = wal.first_other(group, known.map(|id| crate::log_store::point(&id)))
        else {
            return Ok(());
        };
        // A leader that was voted out may hold other entries, and nobody believes it. The vote may
        // be older than the last entry: after a snapshot and a crash.
        let log = wal.group(group);
        let newest = log.vote.map_or(0, |vote| vote.term).max(log.last.map_or(0, |last| last.term));
        if request.vote.leader_id.term >= newest {
            Err(self.stop(other.index - 1, applied))
        } else {
            Ok(())
        }
    }

    fn stop(&self, kept: u64, applied: u64) -> TakenBack {
        *self.taken_back.get_or_init(|| TakenBack { kept, applied })
    }
}

/// The group went another way than what this replica has applied: most of its members forgot
/// entries that were committed, because their disks were emptied or restored from older copies. The
/// state here can never follow them, so the replica stops instead of differing from the others
/// without a word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the group has taken back entries after {kept} that were committed and applied here up to {applied}"
)]
pub struct TakenBack {
    /// Last index up to which nothing else is known of the group.
    pub kept: u64,
    /// Last index that is applied here.
    pub applied: u64,
}
