//! [`CatchUp`] keeps large commands in the leader's log while a member catches up from a snapshot.
//!
//! Normally the log keeps only a reference to the data of a large command. Once that data is
//! overwritten, the entry can no longer be sent, and a follower that lacks it needs another
//! snapshot. Under load this could repeat forever. So the log keeps whole commands while the last
//! snapshot is being sent and until the receiver has nearly caught up.
//! [`crate::transport::network`] sets the state and [`crate::storage::log_store`] reads it.

use crate::storage::learner_pace::LearnerPace;
use crate::types::{AppendRequest, CoreMetrics};
use ogee_common::sim::{self, InjectedBug};
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// A member that is at most this many entries behind counts as caught up, because it receives
/// entries before their data is overwritten.
const CLOSE_ENTRIES: u64 = 64;
/// A member that has not answered for this long will need a snapshot anyway, so the log stops
/// keeping large commands for it.
const AWAY: Duration = Duration::from_secs(10);

/// The catch-up state of one replica. Only relevant on the leader.
#[derive(Default)]
pub(crate) struct CatchUp {
    sending: AtomicUsize,
    /// A snapshot was sent, and no check since has found all members nearly caught up.
    is_open: AtomicBool,
    published: CoreMetrics,
    purge_goal: AtomicU64,
    /// By replica: the term in which it last installed our snapshot, and that snapshot's index.
    installed: Mutex<BTreeMap<u64, (u64, u64)>>,
    pub(crate) pace: LearnerPace,
}

/// A snapshot that is being sent.
pub(crate) struct SnapshotSendGuard(Arc<CatchUp>);

impl CatchUp {
    pub(crate) fn new(published: CoreMetrics) -> Arc<Self> {
        Arc::new(Self { published, ..Self::default() })
    }

    /// Marks a snapshot as being sent until the returned guard is dropped.
    pub(crate) fn begin(self: &Arc<Self>) -> SnapshotSendGuard {
        self.is_open.store(true, Ordering::Relaxed);
        self.sending.fetch_add(1, Ordering::Relaxed);
        SnapshotSendGuard(Arc::clone(self))
    }

    /// The highest index up to which the core was asked to purge the log.
    pub(crate) fn purge_goal(&self) -> u64 {
        self.purge_goal.load(Ordering::Relaxed)
    }

    pub(crate) fn note_purge(&self, upto: u64) {
        self.purge_goal.fetch_max(upto, Ordering::Relaxed);
    }

    pub(crate) fn note_installed(&self, target: u64, term: u64, index: u64) {
        let mut installed = self.installed.lock();
        installed.retain(|_, (known, _)| *known >= term);
        installed.insert(target, (term, index));
    }

    /// Removes from a request the entries that `target` has already received as part of a snapshot.
    /// openraft would resend them, because it assumes that the snapshot was taken at its last known
    /// checkpoint, which may be much older.
    pub(crate) fn without_installed(
        &self,
        target: u64,
        mut request: AppendRequest,
    ) -> AppendRequest {
        let installed = self.installed.lock().get(&target).copied();
        if let Some((_, index)) = installed.filter(|(term, _)| *term == request.vote.leader_id.term)
        {
            let known = request.entries.partition_point(|entry| entry.log_id.index <= index);
            let last = request.entries.drain(..known).next_back().map(|entry| entry.log_id);
            request.prev_log_id = last.or(request.prev_log_id);
        }
        request
    }

    /// Whether this replica leads, as far as its core has said.
    pub(crate) fn is_leader(&self) -> bool {
        self.published.get().is_some_and(|core| core.borrow_watched().state.is_leader())
    }

    /// Whether a member is still catching up, and so will read new entries late.
    pub(crate) fn is_active(&self) -> bool {
        if sim::injected(InjectedBug::TrimDuringInstall) {
            return false;
        }
        if self.sending.load(Ordering::Relaxed) > 0 {
            return true;
        }
        if !self.is_open.load(Ordering::Relaxed) {
            return false;
        }
        let is_close = self.published.get().is_none_or(|core| {
            let metrics = core.borrow_watched();
            let last = metrics.last_log_index.unwrap_or(0);
            let answered = |id| metrics.heartbeat.as_ref()?.get(id).copied().flatten();
            let is_away = |id| answered(id).is_none_or(|at| at.into_inner().elapsed() >= AWAY);
            // `replication` is `None` unless this replica leads.
            let mut members = metrics.replication.iter().flatten();
            members
                .all(|(id, at)| at.map_or(0, |at| at.index) + CLOSE_ENTRIES >= last || is_away(id))
        });
        self.is_open.store(!is_close, Ordering::Relaxed);
        !is_close
    }
}

impl Drop for SnapshotSendGuard {
    fn drop(&mut self) {
        self.0.sending.fetch_sub(1, Ordering::Relaxed);
    }
}
