//! Connects [`SteadyFollower`] to the log, openraft's core and the leader's connection.
//!
//! Invariant: deliveries enter the core's queue under the lock, so they keep their order.

use crate::codec;
use crate::election::timer::ElectionTimer;
use crate::invariant::BrokenInvariant;
use crate::poll_once;
use crate::state::{FailureCause, GroupFailure, GroupState, GroupStatus};
use crate::steady::follower::{AppendRoute, SteadyFollower};
use crate::storage::log_store::LogStore;
use crate::storage::machine::MachineAdapter;
use crate::types::{AppendRequest, AppendResponse, TypeConfig, point};
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::sim::{self, InjectedBug};
use ogee_network::link::Responder;
use ogee_proto::data::Status;
use ogee_wal::Completion;
use openraft::{EntryPayload, Raft};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;

/// A request larger than this is not deferred, but goes directly to openraft's core. Deferring it
/// would save little, and would keep its memory in use for longer.
const REQUEST_BYTES_MAX: usize = 128 << 10;
/// Once this many logged entries have not been processed by openraft's core, further requests take
/// the normal path through the core. That slows the leader down until the core has caught up.
const UNKNOWN_ENTRIES_MAX: usize = 1024;

/// The entries that one replica has logged and its core has not seen.
pub(crate) struct DeferredAppends {
    state: Mutex<SteadyFollower>,
    core: Raft<TypeConfig, MachineAdapter>,
    log: LogStore,
    timer: Arc<ElectionTimer>,
    status: watch::Sender<GroupState>,
}

impl DeferredAppends {
    /// Handles an AppendEntries request. Call this in arrival order. If the request can be
    /// deferred, this logs it and replies after the flush. Otherwise it returns the request, and
    /// the caller must queue it for openraft's core at once. `follows` says whether the sender is
    /// certainly this replica's leader.
    pub(crate) fn receive(
        &self,
        request: AppendRequest,
        follows: impl FnOnce() -> bool,
        responder: Responder,
    ) -> Result<Option<(AppendRequest, Responder)>, BrokenInvariant> {
        let mut state = self.state.lock();
        let actions = match state.on_append(request, clock::now(), |r| self.fits(r) && follows()) {
            Ok(actions) => actions,
            Err(broken) => {
                responder.status(Status::DiskFailed);
                return Err(broken);
            }
        };
        self.queue(actions.deliver);
        match actions.route {
            AppendRoute::Core(request) => Ok(Some((request, responder))),
            AppendRoute::Log(entries) => {
                self.log.append_deferred(entries, acknowledge(responder));
                Ok(None)
            }
        }
    }

    /// `log` must be a clone of the store that `core` uses.
    pub(crate) fn new(
        core: Raft<TypeConfig, MachineAdapter>,
        log: LogStore,
        timer: Arc<ElectionTimer>,
        status: watch::Sender<GroupState>,
    ) -> Self {
        Self { state: Mutex::default(), core, log, timer, status }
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
            self.queue(self.state.lock().on_sync());
        }
    }

    /// Delivers a batch that has been idle, because no later request has triggered its delivery.
    pub(crate) fn tick(&self, now: Instant) {
        if !sim::injected(InjectedBug::StaleVote) {
            self.queue(self.state.lock().on_tick(now));
        }
    }

    /// Call this with the state locked, so that batches keep their order.
    fn queue(&self, batch: Option<AppendRequest>) {
        let Some(batch) = batch else { return };
        self.timer.core_renewed();
        let core = self.core.clone();
        let status = self.status.clone();
        let delivered = poll_once::start(async move {
            // An error means that the replica has stopped.
            match core.append_entries(batch).await {
                // `HigherVote` is not a bug: the reply to one of this replica's own earlier
                // requests may have raised the core's term. It is safe, because the log refuses to
                // save a vote while the core has not seen all logged entries.
                Ok(AppendResponse::Success | AppendResponse::HigherVote(_)) | Err(_) => {}
                Ok(_) => {
                    let broken = BrokenInvariant("a delivery continues the core's log");
                    let failed = GroupStatus::Failed(GroupFailure(FailureCause::Invariant(broken)));
                    status.send_if_modified(|known| known.stop(failed));
                    drop(core.shutdown().await);
                }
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
