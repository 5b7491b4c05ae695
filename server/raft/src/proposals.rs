//! The leader's side of a write: from [`RaftGroup::propose`] to the log, the state machine and the
//! reply.
//!
//! ```text
//!  queue ──> fill ──┬─> own log (wal/writer.rs) ──────┬─> count_copy ──> apply_committed
//!                   └─> followers (append_stream.rs) ─┘   a majority?    ──> applied: the reply
//! ```
//! openraft's main loop, its *core*, is too costly to run for each write. So the leader asks it for
//! several *vacancies* at once: log positions whose commands are chosen later. The leader fills
//! them, counts their copies and applies them itself.
//!
//! Invariant: proposals enter the log in the order of the calls, or not at all. Before you change
//! anything here, read the three rules of `docs/adr/0022-leaders-fill-vacancies.md`.

use crate::api::{LeaderHint, LogPos, Proposed, RaftError};
use crate::budget::{ProposalBudget, ProposalPermit};
use crate::group::RaftGroup;
use crate::log_store::{LogStore, Stored};
use crate::machine::{MachineFault, SharedMachine};
use crate::replica::Replica;
use crate::state::{FailureCause, GroupState, GroupStatus};
use crate::trailing::{TrailingRounds, fills_round};
use crate::types::{Command, Entry, StoredMembership, log_id_at};
use bytes::Bytes;
use futures_util::StreamExt as _;
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_common::limits::{RAFT_APPLY_ENTRIES_MAX, RAFT_COMMAND_BYTES_MAX};
use ogee_common::sim::{self, InjectedBug};
use ogee_wal::{Completion, EntryKind, LogEntry, WalError, WalErrorKind};
use openraft::EntryPayload;
use openraft::errors::ClientWriteError;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};

/// Vacancies are closed at this age. It bounds how far the core and the followers lag.
const VACANCY_LIFE: Duration = Duration::from_millis(400);

type Outcome = Result<Proposed, RaftError>;

impl RaftGroup {
    /// Proposes a command. The call itself queues it, not the first poll. The future resolves when
    /// this replica has applied the command; dropping it does not cancel the command. With
    /// `expected_term`, the command is proposed only if this replica leads in that term. Queued
    /// commands stay pending while no majority is reachable, so the caller needs its own timeout.
    /// After [`RaftError::Unknown`] the command may still be applied.
    pub fn propose(
        &self,
        command: Bytes,
        expected_term: Option<Term>,
    ) -> impl Future<Output = Outcome> + Send + 'static + use<> {
        let reply = self.0.proposals.queue(command, expected_term);
        let trailing = self.0.trailing.clone();
        // `watch` only times the reply. No reply comes if another leader replaces the entry.
        async move { trailing.watch(reply?).await.unwrap_or(Err(RaftError::Unknown)) }
    }
}

// The path of a write, in order.
impl Proposals {
    fn queue(
        self: &Arc<Self>,
        command: Bytes,
        expected_term: Option<Term>,
    ) -> Result<oneshot::Receiver<Outcome>, RaftError> {
        if command.len() > RAFT_COMMAND_BYTES_MAX {
            return Err(RaftError::TooLong);
        }
        self.log.wal().admit(command.len()).map_err(|error| match error.kind() {
            WalErrorKind::NoSpace => RaftError::NoSpace,
            _ => RaftError::Stopped,
        })?;
        let _permit = self.budget.take(command.len()).ok_or(RaftError::Overloaded)?;
        let mut state = self.state.lock();
        if state.is_stopped {
            return Err(RaftError::Stopped);
        }
        // Statistics that decide how much is batched.
        self.trailing.proposed(command.len());
        state.recent += u32::from(!fills_round(1, command.len()));
        let (reply, outcome) = oneshot::channel();
        state.queued.push_back(Proposal { command, expected_term, reply, _permit });
        self.fill(&mut state, Leftover::Keep);
        if !state.queued.is_empty() {
            // `reserve` asks the core for vacancies, and `open` then fills them.
            self.on_shortage.notify_one();
        }
        Ok(outcome)
    }

    /// Moves queued proposals into vacancies and appends them to the log.
    fn fill(self: &Arc<Self>, state: &mut ProposalState, leftover: Leftover) {
        let entries = state.assign(leftover, self.process);
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let term = Term(last.term);
        let first = first.index;
        let last = last.index;
        let this = self.clone();
        let used_up = state.vacancies.take_if(|v| v.indexes.is_empty());
        let on_durable = Box::new(move |written: Result<(), WalError>| {
            if written.is_ok() {
                this.count_copy(this.replica, term, last);
            }
            if let Some(vacancies) = used_up {
                (vacancies.flushed)(written);
            }
        });
        // This queues the entries for `wal/writer.rs`, which flushes them and calls `on_durable`.
        match self.log.write(entries, on_durable) {
            Ok(Stored::Whole) => {}
            Ok(Stored::Placed) => self.leave_to_core(state, first..last + 1),
            Err(error) => self.log_failed(state, error),
        }
        // openraft's replication tasks wait for this in `until_filled`. They read the entries from
        // the log's cache and pass them to `send` in `append_stream.rs`.
        self.on_fill.notify_waiters();
        // A bug that only the simulation can switch on, to prove that it would find it.
        if sim::injected(InjectedBug::UnflushedCopy) {
            state.copies.insert(self.replica, last);
        }
    }

    /// Records that `replica` has flushed the log of `term` up to `index`, which may commit it.
    pub(crate) fn count_copy(&self, replica: u64, term: Term, index: u64) {
        let mut state = self.state.lock();
        if state.term == Some(term) {
            let last = state.copies.entry(replica).or_default();
            *last = index.max(*last);
            self.commit(&mut state);
        }
    }

    /// Commits each next entry that a majority has flushed, and wakes `apply_committed`. It stops
    /// at entries that are not ordinary writes of this leader; the core commits those.
    fn commit(&self, state: &mut ProposalState) {
        while state.is_own_up_to(state.committed + 1) && state.has_majority(state.committed + 1) {
            state.committed += 1;
            self.on_commit.notify_one();
        }
    }

    /// The task that hands committed entries to the state machine.
    async fn apply_committed(self: Arc<Self>, machine: Arc<SharedMachine>, replica: Weak<Replica>) {
        while let Some(entries) = self.committed_entries() {
            if entries.is_empty() {
                self.on_commit.notified().await;
                continue;
            }
            // This calls `apply` of the copyset's state machine, and then `applied` below.
            match machine.apply(entries, &self).await {
                Ok(()) => {}
                // The core has met the cause, and stops the replica.
                Err(MachineFault::Broken) => return,
                Err(fault) => return fail(&replica, FailureCause::Machine(Arc::new(fault))).await,
            }
        }
    }

    /// Answers the proposers once the state machine has reached `index`. Those without a reply
    /// were replaced by another leader's entries or skipped by a Raft snapshot.
    pub(crate) fn applied(
        &self,
        index: u64,
        membership: &StoredMembership,
        replies: impl IntoIterator<Item = Proposed>,
    ) {
        let mut state = self.state.lock();
        for done in replies {
            let entry = state.filled.pop_front_if(|entry| entry.pos.index <= done.pos.index);
            if let Some(proposal) = entry.filter(|e| e.pos == done.pos).and_then(|e| e.proposal) {
                proposal.answer(Ok(done));
            }
        }
        while state.filled.pop_front_if(|entry| entry.pos.index <= index).is_some() {}
        if state.membership.log_id() != membership.log_id() {
            state.membership = membership.clone();
        }
        state.applied = index;
        state.committed = state.committed.max(index);
        self.commit(&mut state);
    }
}

struct Proposal {
    command: Bytes,
    expected_term: Option<Term>,
    reply: oneshot::Sender<Outcome>,
    _permit: ProposalPermit,
}

impl Proposal {
    fn answer(self, outcome: Outcome) {
        // An error means that the proposer no longer waits.
        let _ = self.reply.send(outcome);
    }
}

/// Log positions that the core has appended and that have no content yet.
pub(crate) struct Vacancies {
    pub(crate) term: Term,
    pub(crate) indexes: Range<u64>,
    /// Tells the core that all of them are durable.
    pub(crate) flushed: Completion,
}

/// A vacancy that was filled and is not applied yet. Without a proposal it is a blank entry.
struct FilledEntry {
    pos: LogPos,
    proposal: Option<Proposal>,
}

/// What happens to the vacancies that no proposal needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leftover {
    Keep,
    Blank,
}

#[derive(Default)]
struct ProposalState {
    /// Proposals that wait for a vacancy.
    queued: VecDeque<Proposal>,
    vacancies: Option<Vacancies>,
    /// In log order.
    filled: VecDeque<FilledEntry>,
    /// The term of the last vacancies, until the core votes or truncates.
    term: Option<Term>,
    /// For each replica, the last index that it has flushed in `term`.
    copies: BTreeMap<u64, u64>,
    /// The last index that is known to be committed. Never below `applied`.
    committed: u64,
    applied: u64,
    /// The membership at `applied`.
    membership: StoredMembership,
    /// Covers the entries whose data is placed and that are not applied yet.
    placed: Range<u64>,
    /// The core wants the replies for entries up to this one at once ([`Proposals::hurry`]).
    hurried: u64,
    /// Small commands since the last request for vacancies.
    recent: u32,
    is_stopped: bool,
    /// The log refused entries, so it is shorter than the core believes.
    failure: Option<WalError>,
}

impl ProposalState {
    /// Gives the vacancies to the queued proposals, in order, and returns the new log entries.
    /// Refuses proposals for another term; `process` hosts this leader.
    fn assign(&mut self, leftover: Leftover, process: u32) -> Vec<LogEntry> {
        let Some(Vacancies { term, indexes, .. }) = &mut self.vacancies else { return vec![] };
        let term = *term;
        let mut entries = vec![];
        while !indexes.is_empty() && (leftover == Leftover::Blank || !self.queued.is_empty()) {
            let is_for_other_term = |p: &mut Proposal| p.expected_term.is_some_and(|t| t != term);
            if let Some(refused) = self.queued.pop_front_if(is_for_other_term) {
                refused.answer(Err(RaftError::NotLeader(LeaderHint { process, term })));
                continue;
            }
            let index = indexes.start;
            let proposal = self.queued.pop_front();
            indexes.start += 1;
            let (kind, payload) = match &proposal {
                Some(proposal) => (EntryKind::Command, proposal.command.clone()),
                None => (EntryKind::Blank, Bytes::new()),
            };
            entries.push(LogEntry { index, term: term.0, kind, payload });
            self.filled.push_back(FilledEntry { pos: LogPos { term, index }, proposal });
        }
        entries
    }

    /// Whether all entries after `applied` and up to `index` are ours to commit: we filled them
    /// in this term, and none is placed (ADR 0022, rule 3).
    fn is_own_up_to(&self, index: u64) -> bool {
        let Some(between) = index.checked_sub(self.applied + 1) else { return true };
        let entry = usize::try_from(between).ok().and_then(|at| self.filled.get(at));
        let own = |entry: &FilledEntry| Some(entry.pos.term) == self.term;
        entry.is_some_and(|entry| entry.pos.index == index && own(entry))
            && (index < self.placed.start || self.placed.end <= self.applied + 1)
    }

    /// Whether a majority of each set of voters has flushed `index`.
    fn has_majority(&self, index: u64) -> bool {
        let has_it = |voter: &&u64| self.copies.get(voter).is_some_and(|last| *last >= index);
        let sets = self.membership.get_joint_config();
        !sets.is_empty() && sets.iter().all(|set| set.iter().filter(has_it).count() > set.len() / 2)
    }
}

/// The proposals of one replica, from the call to the reply.
pub(crate) struct Proposals {
    state: Mutex<ProposalState>,
    replica: u64,
    process: u32,
    log: LogStore,
    trailing: Arc<TrailingRounds>,
    budget: Arc<ProposalBudget>,
    /// Wakes [`Self::reserve`]: proposals wait, or the log has failed.
    on_shortage: Notify,
    on_grant: Notify,
    on_fill: Notify,
    on_commit: Notify,
}

impl std::fmt::Debug for Proposals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proposals").finish_non_exhaustive()
    }
}

// Vacancies: how the core grants them, and how they end.
impl Proposals {
    /// `log` must write to the core's log. `replica` and `process` are this replica's ids.
    pub(crate) fn new(
        replica: u64,
        process: u32,
        log: LogStore,
        trailing: Arc<TrailingRounds>,
    ) -> Self {
        Self {
            state: Mutex::default(),
            replica,
            process,
            log,
            trailing,
            budget: Arc::default(),
            on_shortage: Notify::new(),
            on_grant: Notify::new(),
            on_fill: Notify::new(),
            on_commit: Notify::new(),
        }
    }

    /// Starts the two tasks of `replica`'s proposals. They end when it stops.
    pub(crate) fn start(replica: &Arc<Replica>) {
        let this = replica.proposals.clone();
        let weak = Arc::downgrade(replica);
        tokio::spawn(this.clone().apply_committed(replica.machine.clone(), weak.clone()));
        tokio::spawn(this.reserve_until_stopped(weak, replica.state.subscribe()));
    }

    async fn reserve_until_stopped(
        self: Arc<Self>,
        replica: Weak<Replica>,
        mut state: watch::Receiver<GroupState>,
    ) {
        let failure = tokio::select! {
            biased;
            _ = state.wait_for(|state| state.status != GroupStatus::Running) => None,
            failure = self.reserve(&replica) => failure,
        };
        self.stop();
        if let Some(error) = failure {
            fail(&replica, FailureCause::Log(error)).await;
        }
    }

    /// Asks the core for vacancies when proposals wait, and closes old ones. Ends when the core has
    /// stopped, or with the log's failure.
    async fn reserve(self: &Arc<Self>, replica: &Weak<Replica>) -> Option<WalError> {
        let mut asked_at = clock::now();
        loop {
            let (needed, is_open) = {
                let state = self.state.lock();
                if state.failure.is_some() {
                    return state.failure.clone();
                }
                (state.queued.len(), state.vacancies.is_some())
            };
            if needed > 0 {
                let recent = std::mem::take(&mut self.state.lock().recent);
                let since = std::mem::replace(&mut asked_at, clock::now());
                let spare =
                    if self.trailing.is_in_step() { 0 } else { spare_vacancies(recent, since) };
                let replica = replica.upgrade()?;
                self.ask(&replica, needed + spare.min(replica.tuning.spare_vacancies) as usize)
                    .await?;
            } else if !is_open {
                self.on_shortage.notified().await;
            } else if tokio::time::timeout_at(asked_at + VACANCY_LIFE, self.on_shortage.notified())
                .await
                .is_err()
            {
                self.hurry();
            }
        }
    }

    /// Waits until the core grants `count` vacancies or refuses them. `None` if it has stopped.
    async fn ask(&self, replica: &Replica, count: usize) -> Option<()> {
        let vacancies = std::iter::repeat_n(Command::VACANCY, count);
        let mut results = replica.raft.client_write_many(vacancies).await.ok()?;
        // A grant comes before any other result.
        let result = tokio::select! {
            biased;
            () = self.on_grant.notified() => return Some(()),
            result = results.next() => result?.ok()?,
        };
        if let Err(ClientWriteError::ForwardToLeader(forward)) = result {
            let refusal = replica.refused(&forward);
            self.state.lock().queued.drain(..).for_each(|proposal| proposal.answer(Err(refusal)));
        }
        Some(())
    }

    /// Takes the vacancies that the core appends. Earlier ones must be closed.
    pub(crate) fn open(self: &Arc<Self>, vacancies: Vacancies) {
        let mut state = self.state.lock();
        if state.term.replace(vacancies.term) != Some(vacancies.term) {
            state.copies.clear();
        }
        // If the core has to commit them, it must not wait for later proposals.
        let may_wait = state.is_own_up_to(vacancies.indexes.start - 1)
            && !self.trailing.is_in_step()
            && !state.is_stopped;
        state.vacancies = Some(vacancies);
        self.fill(&mut state, if may_wait { Leftover::Keep } else { Leftover::Blank });
        self.on_grant.notify_one();
    }

    /// Fills all vacancies, so that the log is as long as the core believes. Fails if it is not.
    pub(crate) fn close(self: &Arc<Self>) -> Result<(), WalError> {
        let mut state = self.state.lock();
        self.fill(&mut state, Leftover::Blank);
        state.failure.clone().map_or(Ok(()), Err)
    }

    /// Leaves a batch with large writes to the core, which must then hear of it soon.
    fn leave_to_core(self: &Arc<Self>, state: &mut ProposalState, batch: Range<u64>) {
        let is_pending = state.placed.end > state.applied + 1;
        state.placed = if is_pending { state.placed.start } else { batch.start }..batch.end;
        self.fill(state, Leftover::Blank);
    }

    fn log_failed(&self, state: &mut ProposalState, error: WalError) {
        state.failure = Some(error);
        state.is_stopped = true;
        self.on_shortage.notify_one();
    }

    /// Lets the core catch up soon: closes the vacancies and releases the replies that it lacks.
    /// Returns the index that the core should reach.
    pub(crate) fn hurry(self: &Arc<Self>) -> u64 {
        let mut state = self.state.lock();
        let goal = state.vacancies.as_ref().map_or(state.applied, |open| open.indexes.end - 1);
        self.fill(&mut state, Leftover::Blank);
        state.hurried = state.filled.back().map_or(0, |entry| entry.pos.index);
        self.trailing.end();
        goal
    }

    /// Ends all batching for a moment, so that the replicas apply the same entries.
    pub(crate) fn keep_in_step(self: &Arc<Self>) {
        self.trailing.keep_in_step();
        self.hurry();
    }

    /// Stops counting copies, because the core no longer leads, and gives up on the proposals from
    /// index `from` on. The vacancies must be closed.
    pub(crate) fn step_down(&self, from: u64) {
        let mut state = self.state.lock();
        state.term = None;
        state.placed = 0..0;
        state.hurried = 0;
        state.filled.retain(|entry| entry.pos.index < from);
    }

    /// Refuses all further proposals and gives up on those in the log.
    pub(crate) fn stop(self: &Arc<Self>) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        state.queued.drain(..).for_each(|proposal| proposal.answer(Err(RaftError::Stopped)));
        self.fill(&mut state, Leftover::Blank);
        state.filled.clear();
        self.on_commit.notify_one();
    }

    /// Waits while the entry at `index` is a vacancy.
    pub(crate) async fn until_filled(&self, index: u64) {
        loop {
            let filled = self.on_fill.notified();
            if !self.state.lock().vacancies.as_ref().is_some_and(|v| v.indexes.contains(&index)) {
                return;
            }
            filled.await;
        }
    }

    /// The next entries to apply; `None` once the replica has stopped.
    fn committed_entries(&self) -> Option<Vec<Entry>> {
        let state = self.state.lock();
        let committed = state.filled.iter().take_while(|entry| entry.pos.index <= state.committed);
        let entries = committed.take(RAFT_APPLY_ENTRIES_MAX).map(|entry| Entry {
            log_id: log_id_at(entry.pos),
            payload: match &entry.proposal {
                Some(proposal) => EntryPayload::Normal(Command::from(proposal.command.clone())),
                None => EntryPayload::Blank,
            },
        });
        (!state.is_stopped).then(|| entries.collect())
    }

    /// Whether the core need not hear soon that a follower has flushed `indexes` in `term`.
    pub(crate) fn commits_alone(&self, term: Term, indexes: &RangeInclusive<u64>) -> bool {
        let state = self.state.lock();
        state.term == Some(term)
            && state.is_own_up_to(*indexes.end())
            && *indexes.start() > state.hurried
    }

    /// The last index that is known to be committed. The core's may be lower or higher.
    pub(crate) fn committed(&self) -> u64 {
        self.state.lock().committed
    }
}

/// How many more vacancies will probably be used within half their life, after `recent` small
/// commands `since` the last request. The number grows gradually, so that a burst wastes few.
fn spare_vacancies(recent: u32, since: Instant) -> u32 {
    let expected = (VACANCY_LIFE / 2 * recent).as_micros() / since.elapsed().as_micros().max(1);
    u32::try_from(expected).unwrap_or(u32::MAX).min(recent.saturating_mul(2))
}

async fn fail(replica: &Weak<Replica>, why: FailureCause) {
    if let Some(replica) = replica.upgrade() {
        replica.fail(why).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Membership, PeerNode};
    use std::collections::BTreeSet;

    /// A leader of term 2 that has applied entry 10, and has filled `indexes` in `term`.
    fn filled(term: u64, indexes: &[u64]) -> ProposalState {
        let entry =
            |&index| FilledEntry { pos: LogPos { term: Term(term), index }, proposal: None };
        let filled = indexes.iter().map(entry).collect();
        ProposalState { filled, term: Some(Term(2)), applied: 10, ..ProposalState::default() }
    }

    #[test]
    fn the_core_commits_what_follows_a_foreign_or_placed_entry() {
        let last_own = |state: &ProposalState| (0..20).rfind(|index| state.is_own_up_to(*index));
        assert_eq!(last_own(&filled(2, &[11, 12, 13])), Some(13));
        assert_eq!(last_own(&filled(2, &[11, 13, 14])), Some(11), "12 may be a membership");
        assert_eq!(last_own(&filled(2, &[12, 13])), Some(10));
        assert_eq!(last_own(&filled(1, &[11, 12])), Some(10), "an earlier term");
        for (placed, last) in [(12..13, 11), (9..12, 10), (9..11, 13)] {
            assert_eq!(last_own(&ProposalState { placed, ..filled(2, &[11, 12, 13]) }), Some(last));
        }
    }

    #[test]
    fn each_set_of_voters_needs_a_majority_and_learners_do_not_count() {
        let has_majority = |holders: &[u64]| {
            let sets = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4])];
            let nodes: BTreeMap<u64, PeerNode> =
                (1..=5).map(|id| (id, PeerNode::default())).collect();
            let members = Membership::new(sets, nodes).expect("a joint membership");
            let copies = (1..=5).map(|id| (id, 10 + u64::from(holders.contains(&id)))).collect();
            let membership = StoredMembership::new(None, members);
            ProposalState { membership, copies, ..filled(2, &[11]) }.has_majority(11)
        };
        assert!(has_majority(&[1, 2]) && has_majority(&[1, 3, 4]));
        assert!(!has_majority(&[1, 3]) && !has_majority(&[1, 5]) && !has_majority(&[3, 4, 5]));
        assert!(!filled(2, &[11]).has_majority(0), "no membership, no majority");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_group_gets_spare_vacancies() {
        for (recent, millis, spare) in [(1, 300, 0), (1, 1, 2), (10, 200, 10), (500, 400, 250)] {
            let since = clock::now();
            tokio::time::advance(Duration::from_millis(millis)).await;
            assert_eq!(spare_vacancies(recent, since), spare, "{recent} in {millis} ms");
        }
    }
}
