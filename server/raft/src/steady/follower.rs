//! A follower's steady state, without IO: which appends it logs and acknowledges itself, and when
//! it delivers them to openraft's core.
//!
//! ```text
//!  AppendEntries ──continues the log, same leader──> log ──durable──> reply
//!        │                                            └──> batch ──delivery──> core
//!        └──anything else: deliver first ────────────────────────────────────> core
//! ```
//! Invariant: the core votes and truncates only with the whole log. `docs/internals/fast-path.md`
//! has the argument. [`crate::steady::deferred`] carries out the actions.

use crate::invariant::{BrokenInvariant, check};
use crate::types::{AppendRequest, Entry, LogId};
use ogee_common::clock::Instant;
use std::time::Duration;

/// Deferred entries are passed to openraft's core once this many have collected. Applying a larger
/// batch at once would delay other groups.
const BATCH_ENTRIES: usize = 64;
/// Once the oldest deferred entry is this old, the batch is passed to openraft's core when the next
/// request arrives, which costs no extra wake-up. This must stay below the heartbeat interval,
/// because a follower whose core lags by more would refuse heartbeats.
const BATCH_AGE: Duration = Duration::from_millis(100);
/// If no entry has arrived for this long, the ticker passes the deferred entries to openraft's
/// core. The time is short because each delivery restarts the core's lease timer, and so delays an
/// election after the leader has died.
const BATCH_IDLE: Duration = Duration::from_millis(50);

/// What to do after an AppendEntries has arrived, in this order.
pub(crate) struct FollowerActions {
    /// Queue these earlier, deferred requests for the core.
    pub(crate) deliver: Option<AppendRequest>,
    pub(crate) route: AppendRoute,
}

pub(crate) enum AppendRoute {
    /// Log the entries, and acknowledge them after the flush.
    Log(Vec<Entry>),
    /// Queue the request for the core, which answers it.
    Core(AppendRequest),
}

/// The deferred requests, merged into one.
struct DeferredBatch {
    request: AppendRequest,
    begun: Instant,
    grown: Instant,
}

#[derive(Default)]
pub(crate) struct SteadyFollower {
    /// The highest term of any request received, and the last log id in the requests of that term.
    /// Only a request that continues from exactly this point may be deferred.
    newest: (u64, Option<LogId>),
    batch: Option<DeferredBatch>,
}

fn last_of(request: &AppendRequest) -> Option<LogId> {
    request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)
}

impl SteadyFollower {
    /// An AppendEntries has arrived. `may_defer` says whether the log ends where the request
    /// begins, and the core certainly follows its sender.
    pub(crate) fn on_append(
        &mut self,
        request: AppendRequest,
        now: Instant,
        may_defer: impl FnOnce(&AppendRequest) -> bool,
    ) -> Result<FollowerActions, BrokenInvariant> {
        let term = request.vote.leader_id.term;
        // If the request continues the previous one, nothing in the core's queue can extend or
        // truncate the log.
        let continues = self.newest == (term, request.prev_log_id);
        self.newest = self.newest.max((term, last_of(&request)));
        if !(continues && may_defer(&request)) {
            return Ok(FollowerActions {
                deliver: self.on_sync(),
                route: AppendRoute::Core(request),
            });
        }
        self.check_deferred(&request)?;
        // Deliver only the earlier entries, not those of this request. They are usually durable by
        // now, so openraft's core need not wait for a flush.
        let deliver = self.take_if(|batch| {
            batch.request.entries.len() >= BATCH_ENTRIES || now >= batch.begun + BATCH_AGE
        });
        let route = AppendRoute::Log(request.entries.clone());
        match &mut self.batch {
            Some(DeferredBatch { request: merged, grown, .. }) => {
                merged.entries.extend(request.entries);
                merged.leader_commit = merged.leader_commit.max(request.leader_commit);
                *grown = now;
            }
            None => self.batch = Some(DeferredBatch { request, begun: now, grown: now }),
        }
        Ok(FollowerActions { deliver, route })
    }

    /// Call this before openraft's core gets a request that may change its vote or log. Returns the
    /// deferred entries, which the core must receive first.
    pub(crate) fn on_sync(&mut self) -> Option<AppendRequest> {
        self.take_if(|_| true)
    }

    /// Returns the batch for delivery if it has not grown for `BATCH_IDLE`.
    pub(crate) fn on_tick(&mut self, now: Instant) -> Option<AppendRequest> {
        self.take_if(|batch| now >= batch.grown + BATCH_IDLE)
    }

    fn take_if(
        &mut self,
        is_due: impl FnOnce(&mut DeferredBatch) -> bool,
    ) -> Option<AppendRequest> {
        self.batch.take_if(is_due).map(|batch| batch.request)
    }

    fn check_deferred(&self, request: &AppendRequest) -> Result<(), BrokenInvariant> {
        let first = request.prev_log_id.map_or(0, |prev| prev.index + 1);
        let is_dense =
            (first..).zip(&request.entries).all(|(index, entry)| entry.log_id.index == index);
        check(is_dense, "deferred entries have no gap")?;
        let Some(batch) = &self.batch else { return Ok(()) };
        check(batch.request.vote == request.vote, "a deferred batch has one leader")?;
        check(last_of(&batch.request) == request.prev_log_id, "a deferred batch has no gap")
    }
}

#[cfg(test)]
mod tests;
