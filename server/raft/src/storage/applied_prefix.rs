//! [`AppliedPrefix`] detects when a group tries to roll back entries that this replica has applied.
//!
//! If most members were wiped or restored from older copies, they write different entries at the
//! same indexes. The check runs before every truncation, and on each AppendEntries before openraft
//! sees it. openraft does not compare entries up to the commit index, so this replica would
//! otherwise keep its own entries and append the group's after them.

use crate::types::{AppendRequest, LogId, point};
use ogee_wal::Wal;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The applied part of a log, which cannot be rolled back.
#[derive(Debug, Default)]
pub(crate) struct AppliedPrefix {
    applied: AtomicU64,
    /// The last index of the batch that the state machine most recently started to apply. That
    /// batch may be only partly applied.
    begun: AtomicU64,
    /// The last index that openraft knows to be applied. A leader's `applied` may be higher.
    confirmed: AtomicU64,
    /// Index of the last installed snapshot. Log entries up to it may be stale and prove nothing.
    installed: AtomicU64,
    log_divergence: OnceLock<LogDivergence>,
}

impl AppliedPrefix {
    pub(crate) fn raise(&self, applied: Option<LogId>) {
        self.applied.fetch_max(applied.map_or(0, |at| at.index), Ordering::Release);
    }

    pub(crate) fn confirm(&self, applied: Option<LogId>) {
        self.confirmed.fetch_max(applied.map_or(0, |at| at.index), Ordering::Release);
        self.raise(applied);
    }

    /// The last applied index; 0 if none.
    pub(crate) fn index(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    pub(crate) fn begin_batch(&self, last: u64) {
        self.begun.store(last, Ordering::Release);
    }

    /// The last index whose effect a reader may have seen.
    pub(crate) fn visible(&self) -> u64 {
        self.begun.load(Ordering::Acquire).max(self.index())
    }

    pub(crate) fn install(&self, last: Option<LogId>) {
        self.installed.fetch_max(last.map_or(0, |at| at.index), Ordering::Release);
        self.confirm(last);
    }

    /// `Some` if the group tried to roll back applied entries.
    pub(crate) fn log_divergence(&self) -> Option<LogDivergence> {
        self.log_divergence.get().copied()
    }

    /// Fails if truncating the log after `kept` would remove applied entries. When a snapshot
    /// replaces the log, openraft truncates after its own commit index, which is harmless.
    pub(crate) fn check_truncation(&self, kept: u64) -> Result<(), LogDivergence> {
        let applied = self.confirmed.load(Ordering::Acquire);
        if kept >= applied {
            return Ok(());
        }
        Err(self.stop(kept, applied))
    }

    /// Fails if a current leader sends an entry that differs from the one applied here at the same
    /// index.
    pub(crate) fn check_append(
        &self,
        request: &AppendRequest,
        wal: &Wal,
        group: u64,
    ) -> Result<(), LogDivergence> {
        let applied = self.applied.load(Ordering::Acquire);
        let installed = self.installed.load(Ordering::Acquire);
        let sent =
            request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let known = sent.take_while(|id| id.index <= applied).filter(|id| id.index > installed);
        let Some(other) = wal.first_other(group, known.map(|id| point(&id))) else {
            return Ok(());
        };
        // A conflict proves divergence only if the sender's term is current, because a deposed
        // leader may legitimately hold different entries. Take the newest term from both our vote
        // and our last entry, because after a snapshot install and a crash, the vote may be the
        // older of the two.
        let log = wal.group(group);
        let newest = log.vote.map_or(0, |vote| vote.term).max(log.last.map_or(0, |last| last.term));
        if request.vote.leader_id.term >= newest {
            Err(self.stop(other.index - 1, applied))
        } else {
            Ok(())
        }
    }

    fn stop(&self, kept: u64, applied: u64) -> LogDivergence {
        *self.log_divergence.get_or_init(|| LogDivergence { kept, applied })
    }
}

/// The group's log conflicts with entries that this replica has applied. Most members lost
/// committed entries because their disks were wiped or restored from older copies. This replica can
/// never follow them, so it stops instead of diverging silently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the group has rolled back entries after {kept} that were committed and applied here up to {applied}"
)]
pub struct LogDivergence {
    /// The last index up to which no conflict with the group's log is known.
    pub kept: u64,
    /// Last index that is applied here.
    pub applied: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_leader_may_truncate_what_its_core_never_applied() {
        let prefix = AppliedPrefix::default();
        let at = |index| Some(LogId::new(1.into(), index));
        prefix.confirm(at(10));
        prefix.raise(at(15));
        assert_eq!((prefix.check_truncation(10), prefix.index()), (Ok(()), 15));
        assert_eq!(prefix.check_truncation(9), Err(LogDivergence { kept: 9, applied: 10 }));
    }
}
