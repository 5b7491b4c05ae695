//! A follower's steady state: it logs and acknowledges entries itself, and delivers them to
//! openraft's core later, in batches. The core then only commits and applies them. Each of the
//! leader's frames arrives in `receive`.
//!
//! ```text
//!  AppendEntries ──continues the log, same leader──> log ──durable──> reply
//!        │                                            └──> deferred ──delivery──> core
//!        └──anything else: deliver first ────────────────────────────────────────> core
//! ```
//! **INV (the core decides with the whole log).** A core that misses acknowledged entries could
//! vote for a candidate that lacks them too. These rules prevent that:
//!
//! 1. Entries are deferred only while the core certainly follows their leader
//!    ([`crate::promise`]), and no request of a later term has arrived. So the core accepts them.
//! 2. They continue the log, and no earlier request of this term reaches beyond it. The log is
//!    then a prefix of the leader's, and nothing in the core's queue can append to it or cut it.
//! 3. Whatever may change the core's vote or log is queued after a delivery: other appends
//!    ([`DeferredAppends::receive`]), and votes, elections, transfers and snapshots. The latter
//!    open a doubt first ([`crate::replica::Replica::ballot`]), which ends deferring by rule 1.
//! 4. If all that fails, [`LogStore`] refuses to save a vote or to truncate, and the replica stops.
//!
//! A crash loses nothing: the next core starts from the log.

use crate::codec;
use crate::log_store::{LogStore, point};
use crate::machine::MachineAdapter;
use crate::poll_once;
use crate::ticker::ElectionTimer;
use crate::types::{AppendRequest, AppendResponse, LogId, TypeConfig};
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::data::Status;
use ogee_proto::link::Responder;
use ogee_wal::Completion;
use openraft::{EntryPayload, Raft};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// A batch is delivered when it has this many entries. Applying more would delay other groups.
const BATCH_ENTRIES: usize = 64;
/// A batch of this age is delivered with the next request, when the process is awake anyway.
/// Keep it below the heartbeat: a core that lags by more refuses beats.
const BATCH_AGE: Duration = Duration::from_millis(100);
/// The ticker delivers a batch that has not grown for this long. A delivery delays elections.
const BATCH_IDLE: Duration = Duration::from_millis(50);
/// Larger requests go through the core. They gain little, and would hold their memory longer.
const REQUEST_BYTES_MAX: usize = 128 << 10;
/// A core that lags this many entries is busy, and the leader must notice.
const UNKNOWN_ENTRIES_MAX: usize = 1024;

#[derive(Default)]
struct DeferredState {
    /// The highest term of any request, and the last entry that a request of that term named.
    newest: (u64, Option<LogId>),
    /// The deferred requests as one, and when the first arrived.
    batch: Option<(AppendRequest, Instant)>,
    /// When the last request was deferred.
    grown: Option<Instant>,
}

/// The entries that one replica has logged and its core has not seen.
pub(crate) struct DeferredAppends {
    state: Mutex<DeferredState>,
    core: Raft<TypeConfig, MachineAdapter>,
    log: LogStore,
    timer: Arc<ElectionTimer>,
}

impl DeferredAppends {
    /// Takes a request, in arrival order. Either logs it and replies after the flush, or returns
    /// it; the caller must then queue it for the core at once. `follows` says whether the sender
    /// is certainly this replica's leader.
    pub(crate) fn receive(
        &self,
        request: AppendRequest,
        follows: impl FnOnce() -> bool,
        responder: Responder,
    ) -> Option<(AppendRequest, Responder)> {
        let mut state = self.state.lock();
        let now = clock::now();
        let term = request.vote.leader_id.term;
        let continues = state.newest == (term, request.prev_log_id);
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        state.newest = state.newest.max((term, last));
        // Normally all three hold.
        if !(continues && self.fits(&request) && follows()) {
            self.queue(state.batch.take());
            return Some((request, responder));
        }
        // The log's writer flushes the entries and then sends the reply, which the leader counts.
        self.log.append_deferred(&request.entries, acknowledge(responder));
        self.collect(&mut state, request, now);
        None
    }

    /// Adds a deferred request to the batch for the core, and delivers a batch that is due.
    fn collect(&self, state: &mut DeferredState, request: AppendRequest, now: Instant) {
        // The earlier entries are usually durable by now, so the core need not wait for a flush.
        self.queue(state.batch.take_if(|(batch, since)| {
            batch.entries.len() >= BATCH_ENTRIES || now >= *since + BATCH_AGE
        }));
        state.grown = Some(now);
        match &mut state.batch {
            Some((batch, _)) => {
                batch.entries.extend(request.entries);
                batch.leader_commit = batch.leader_commit.max(request.leader_commit);
            }
            None => state.batch = Some((request, now)),
        }
    }

    /// `log` must be a clone of the store that `core` uses.
    pub(crate) fn new(
        core: Raft<TypeConfig, MachineAdapter>,
        log: LogStore,
        timer: Arc<ElectionTimer>,
    ) -> Self {
        Self { state: Mutex::default(), core, log, timer }
    }

    /// Whether the request holds only small commands, and the log can take them now.
    fn fits(&self, request: &AppendRequest) -> bool {
        let bytes = request.entries.iter().try_fold(0, |sum, entry| match &entry.payload {
            EntryPayload::Normal(command) => Some(sum + command.bytes.len()),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let wal = self.log.wal();
        let prev = request.prev_log_id.as_ref().map(point);
        bytes.is_some_and(|bytes| bytes <= REQUEST_BYTES_MAX.min(wal.entry_bytes_max()))
            && self.log.deferred_entries() < UNKNOWN_ENTRIES_MAX
            && prev.is_some_and(|prev| wal.takes_after(self.log.group(), prev))
    }

    /// Puts everything that was deferred into the core's queue, ahead of any later request.
    pub(crate) fn deliver(&self) {
        if !sim::injected(InjectedBug::StaleVote) {
            self.queue(self.state.lock().batch.take());
        }
    }

    /// Delivers a batch that no later request has pushed on.
    pub(crate) fn tick(&self, now: Instant) {
        if self.state.lock().grown.is_some_and(|at| now >= at + BATCH_IDLE) {
            self.deliver();
        }
    }

    /// Call this with the state locked, so that batches keep their order.
    fn queue(&self, batch: Option<(AppendRequest, Instant)>) {
        let Some((batch, _)) = batch else { return };
        self.timer.core_renewed();
        let core = self.core.clone();
        let group = self.log.group();
        let delivered = poll_once::start(async move {
            // An error means that the replica has stopped.
            if let Ok(reply) = core.append_entries(batch).await
                && !matches!(reply, AppendResponse::Success)
            {
                tracing::error!(target: "controlpath", group, %reply, "raft refused a delivery");
            }
        });
        if let Err(pending) = delivered {
            tokio::spawn(pending);
        }
    }
}

/// Replies to a deferred AppendEntries when the log has written it.
fn acknowledge(responder: Responder) -> Completion {
    Box::new(move |written| match written {
        Ok(()) => {
            let reply = codec::encode_append_reply(&AppendResponse::Success);
            responder.send(Status::Ok, &reply, Bytes::new());
        }
        Err(_) => responder.status(Status::DiskFailed),
    })
}
