//! Connects [`SteadyLeader`] to the log, the state machine, the clock and the waiting clients.
//!
//! Invariant: an event and all its actions run under one lock, so entries reach the log in order.
//! After a failure nothing more is written, and the replica stops.

use crate::api::{Proposed, RaftError};
use crate::budget::ProposalPermit;
use crate::state::FailureCause;
use crate::steady::lazy::{LazyReplication, fills_batch};
use crate::steady::leader::{LeaderAction, LeaderEvent, Outcome, Proposal, SteadyLeader};
use crate::storage::log_store::{LogStore, Stored};
use crate::storage::machine::{ApplyObserver, MachineFault, SharedMachine};
use crate::types::StoredMembership;
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_common::sim::{self, InjectedBug};
use ogee_wal::{Completion, LogEntry};
use parking_lot::Mutex;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// At this age, the unused slots of a reservation are filled with blank entries. This bounds how
/// far openraft's core and the followers lag behind the fast path.
const RESERVATION_LIFE: Duration = Duration::from_millis(400);
/// The most slots that a busy leader reserves beyond those it needs.
const SPARE_SLOTS_MAX: u32 = 31;

struct Client {
    reply: oneshot::Sender<Outcome>,
    _permit: ProposalPermit,
}

struct ProposalState {
    leader: SteadyLeader<Client>,
    /// Tells the core that all slots of the open reservation are durable.
    on_flush: Option<Completion>,
    /// When slots were last requested from openraft's core. `recent` counts the small commands
    /// proposed since then, to size the next request.
    asked_at: Instant,
    recent: u32,
    failure: Option<FailureCause>,
}

impl ProposalState {
    /// Fails after any earlier failure, because reserved slots may then be missing from the log
    /// although openraft's core assumes that they were appended.
    fn health(&self) -> io::Result<()> {
        self.failure.clone().map_or(Ok(()), |failure| Err(io::Error::other(failure)))
    }
}

/// The proposals of one replica with reserved slots, from the call to the reply.
pub(crate) struct Proposals {
    state: Mutex<ProposalState>,
    replica: u64,
    log: LogStore,
    lazy: Arc<LazyReplication>,
    /// Wakes [`Self::slots_wanted`] when proposals are waiting for slots, or after a failure.
    on_shortage: Notify,
    on_reserved: Notify,
    on_fill: Notify,
    on_commit: Notify,
}

impl Proposals {
    /// `log` must write to the core's log. `replica` and `process` are this replica's ids.
    pub(crate) fn new(
        replica: u64,
        process: u32,
        log: LogStore,
        lazy: Arc<LazyReplication>,
    ) -> Self {
        let state = ProposalState {
            leader: SteadyLeader::new(process),
            on_flush: None,
            asked_at: clock::now(),
            recent: 0,
            failure: None,
        };
        Self {
            state: Mutex::new(state),
            replica,
            log,
            lazy,
            on_shortage: Notify::new(),
            on_reserved: Notify::new(),
            on_fill: Notify::new(),
            on_commit: Notify::new(),
        }
    }

    pub(crate) fn queue(
        self: &Arc<Self>,
        command: Bytes,
        expected_term: Option<Term>,
        permit: ProposalPermit,
    ) -> oneshot::Receiver<Outcome> {
        let (reply, outcome) = oneshot::channel();
        let client = Client { reply, _permit: permit };
        let mut state = self.state.lock();
        state.recent = state.recent.saturating_add(u32::from(!fills_batch(1, command.len())));
        self.step(&mut state, LeaderEvent::Propose(Proposal { command, expected_term, client }));
        outcome
    }

    fn step(self: &Arc<Self>, state: &mut ProposalState, event: LeaderEvent<'_, Client>) {
        if let Err(broken) = state.leader.step(event) {
            self.fail(state, FailureCause::Invariant(broken));
        }
        while let Some(action) = state.leader.next_action() {
            match action {
                LeaderAction::Reserve => self.on_shortage.notify_one(),
                LeaderAction::Append { entries, ends_reservation } => {
                    // openraft's core expects a single flush notification for a whole reservation,
                    // so attach its callback only to the batch that fills the last slot.
                    let on_flush = state.on_flush.take_if(|_| ends_reservation);
                    if state.failure.is_none() {
                        self.append(state, entries, on_flush);
                    }
                    self.on_fill.notify_waiters();
                }
                LeaderAction::Apply => self.on_commit.notify_one(),
                // An error means that the client no longer waits.
                LeaderAction::Reply(client, outcome) => drop(client.reply.send(outcome)),
            }
        }
    }

    fn append(
        self: &Arc<Self>,
        state: &mut ProposalState,
        entries: Vec<LogEntry>,
        on_flush: Option<Completion>,
    ) {
        let term = Term(entries[0].term);
        let first = entries[0].index;
        let last = entries[entries.len() - 1].index;
        let this = self.clone();
        let on_durable: Completion = Box::new(move |written| {
            if written.is_ok() {
                this.update_match_index(this.replica, term, last);
            }
            if let Some(on_flush) = on_flush {
                on_flush(written);
            }
        });
        match self.log.write(entries, on_durable) {
            Ok(Stored::Whole) => {}
            Ok(Stored::Bypassed) => self.step(state, LeaderEvent::Bypassed(first..last + 1)),
            Err(error) => self.fail(state, FailureCause::Log(error)),
        }
        if sim::injected(InjectedBug::UnflushedCopy) {
            self.step(state, LeaderEvent::Flushed { replica: self.replica, term, index: last });
        }
    }

    fn fail(self: &Arc<Self>, state: &mut ProposalState, why: FailureCause) {
        if state.failure.is_none() {
            state.failure = Some(why);
            self.step(state, LeaderEvent::Stop);
            self.on_shortage.notify_one();
        }
    }

    /// Records that `replica` has flushed the log of `term` up to `index`, which may commit it.
    pub(crate) fn update_match_index(self: &Arc<Self>, replica: u64, term: Term, index: u64) {
        self.step(&mut self.state.lock(), LeaderEvent::Flushed { replica, term, index });
    }

    /// Hands committed entries to the state machine, until the replica stops or must stop.
    pub(crate) async fn apply_committed(
        self: Arc<Self>,
        machine: Arc<SharedMachine>,
    ) -> Option<FailureCause> {
        loop {
            let entries = self.state.lock().leader.committed_entries()?;
            if entries.is_empty() {
                self.on_commit.notified().await;
                continue;
            }
            let observer: Arc<dyn ApplyObserver> = self.clone();
            match machine.apply(entries, Some(observer)).await {
                Ok(_) => {}
                // The core has already hit the original error, and stops the replica.
                Err(MachineFault::Broken) => return None,
                Err(fault) => return Some(FailureCause::Machine(Arc::new(fault))),
            }
        }
    }

    /// Waits until some proposals have no log slot, and returns how many slots to reserve. While
    /// waiting, it closes any reservation that has reached `RESERVATION_LIFE`.
    pub(crate) async fn slots_wanted(self: &Arc<Self>) -> Result<usize, FailureCause> {
        loop {
            let close_at = {
                let mut state = self.state.lock();
                if let Some(failure) = &state.failure {
                    return Err(failure.clone());
                }
                if state.leader.queued() > 0 {
                    let recent = std::mem::take(&mut state.recent);
                    let elapsed = std::mem::replace(&mut state.asked_at, clock::now()).elapsed();
                    let spare =
                        if self.lazy.is_in_step() { 0 } else { spare_slots(recent, elapsed) };
                    return Ok(state.leader.queued() + spare as usize);
                }
                (!state.leader.open_slots().is_empty()).then(|| state.asked_at + RESERVATION_LIFE)
            };
            let shortage = self.on_shortage.notified();
            let Some(close_at) = close_at else {
                shortage.await;
                continue;
            };
            if tokio::time::timeout_at(close_at, shortage).await.is_err() {
                self.sync_core();
            }
        }
    }

    /// Takes over the slots that openraft's core is appending for a reservation. The previous
    /// reservation must be closed.
    pub(crate) fn reserved(
        self: &Arc<Self>,
        term: Term,
        slots: Range<u64>,
        on_flush: Completion,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        state.on_flush = Some(on_flush);
        self.step(&mut state, LeaderEvent::Reserved { term, slots });
        if self.lazy.is_in_step() {
            self.step(&mut state, LeaderEvent::Close);
        }
        self.on_reserved.notify_one();
        state.health()
    }

    pub(crate) async fn until_reserved(&self) {
        self.on_reserved.notified().await;
    }

    /// Answers the proposals for which the core has refused slots.
    pub(crate) fn refuse_queued(self: &Arc<Self>, error: RaftError) {
        self.step(&mut self.state.lock(), LeaderEvent::Refused(error));
    }

    /// Fills all open slots, so that the log is as long as openraft's core assumes it is. Fails if
    /// they could not be written.
    pub(crate) fn close(self: &Arc<Self>) -> io::Result<()> {
        let mut state = self.state.lock();
        self.step(&mut state, LeaderEvent::Close);
        state.health()
    }

    /// Lets the core catch up soon: fills all slots and releases the coalesced acknowledgements.
    /// Returns the index that the core should reach.
    pub(crate) fn sync_core(self: &Arc<Self>) -> u64 {
        let mut state = self.state.lock();
        let goal = state.leader.open_slots().next_back().unwrap_or(state.leader.applied_index());
        self.step(&mut state, LeaderEvent::SyncCore);
        self.lazy.end();
        goal
    }

    /// Prepares for a vote or a truncation. Fails like [`Self::close`].
    pub(crate) fn step_down(self: &Arc<Self>, truncate_from: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        self.step(&mut state, LeaderEvent::Close);
        self.step(&mut state, LeaderEvent::StepDown { truncate_from });
        state.health()
    }

    /// Refuses all further proposals and gives up on those in the log.
    pub(crate) fn stop(self: &Arc<Self>) {
        self.step(&mut self.state.lock(), LeaderEvent::Stop);
        self.on_commit.notify_one();
    }

    /// Waits while the entry at `index` is an open slot.
    pub(crate) async fn until_filled(&self, index: u64) {
        loop {
            let filled = self.on_fill.notified();
            if !self.state.lock().leader.open_slots().contains(&index) {
                return;
            }
            filled.await;
        }
    }

    /// See [`SteadyLeader::commits_alone`].
    pub(crate) fn commits_alone(&self, term: Term, indexes: &RangeInclusive<u64>) -> bool {
        self.state.lock().leader.commits_alone(term, indexes)
    }

    /// The last index that the fast path knows to be committed. The commit index of openraft's core
    /// may be lower or higher.
    pub(crate) fn commit_index(&self) -> u64 {
        self.state.lock().leader.commit_index()
    }
}

impl ApplyObserver for Proposals {
    fn applied(self: Arc<Self>, index: u64, membership: &StoredMembership, replies: &[Proposed]) {
        let voters = membership.get_joint_config();
        self.step(&mut self.state.lock(), LeaderEvent::Applied { index, voters, replies });
    }
}

/// How many slots to reserve beyond those needed now. It is the number of small commands expected
/// within half of `RESERVATION_LIFE`, given that `recent` arrived in `elapsed`. The number grows
/// gradually, so that a short burst does not leave many slots unused.
fn spare_slots(recent: u32, elapsed: Duration) -> u32 {
    let expected = (RESERVATION_LIFE / 2 * recent).as_micros() / elapsed.as_micros().max(1);
    u32::try_from(expected).unwrap_or(u32::MAX).min(recent.saturating_mul(2)).min(SPARE_SLOTS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_group_gets_spare_slots() {
        for (recent, ms, spare) in [(1, 300, 0), (1, 1, 2), (10, 200, 10), (500, 400, 31)] {
            assert_eq!(
                spare_slots(recent, Duration::from_millis(ms)),
                spare,
                "{recent} in {ms} ms"
            );
        }
    }
}
