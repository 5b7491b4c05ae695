//! The crate-internal state of one replica: its timers and its lease.
//!
//! Invariants: a read is granted only within the lease and after the term's first entry is applied
//! here. It is never granted after a leadership transfer or a possible vote for another replica.

use crate::api::{FetchHandler, LeaderHint, RaftError, WalBypass};
use crate::budget::ProposalBudget;
use crate::codec::Heartbeat;
use crate::codec::ManifestBuffer;
use crate::election::grants::{Arrival, LeaseGrants, PendingVote};
use crate::election::heartbeat_count::HeartbeatCount;
use crate::election::lease::LeaseClock;
use crate::election::timer::{ElectionTimer, Tick};
use crate::election::tolerance::Tolerance;
use crate::hung_disk::DiskHealth;
use crate::poll_once;
use crate::read_lease::{GrantedLeases, HeldLease};
use crate::state::{FailureCause, GroupFailure, GroupState, GroupStatus};
use crate::steady::deferred::DeferredAppends;
use crate::steady::lazy::LazyReplication;
use crate::steady::proposals::Proposals;
use crate::storage::catch_up::CatchUp;
use crate::storage::machine::{MachineAdapter, SharedMachine};
use crate::transport::full_followers::FullFollowers;
use crate::transport::links::Links;
use crate::transport::log_reversion::LogReversions;
use crate::tuning::RaftTuning;
use crate::types::{LogId, MetricsWatch, TypeConfig, Vote, matching, needs_voter};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ReplicaId, Term};
use ogee_common::sim::{self, InjectedBug};
use ogee_wal::Wal;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use openraft::errors::LinearizableReadError as ReadRefusal;
use openraft::errors::RaftError::{APIError, Fatal};
use openraft::errors::{ForwardReason, ForwardToLeader};
use openraft::{Raft, ServerState};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How long batching is suspended after a fetch. Repairs and comparisons fetch from other replicas,
/// and work best when all replicas have applied the same entries.
const IN_STEP_FOR: Duration = Duration::from_secs(1);

/// The replicas of a process, by group. `None` while a group is being opened.
#[derive(Default)]
pub(crate) struct Replicas(pub(crate) RwLock<HashMap<u64, Option<Arc<Replica>>>>);

impl Replicas {
    pub(crate) fn get(&self, group: u64) -> Option<Arc<Replica>> {
        self.0.read().get(&group).cloned().flatten()
    }

    pub(crate) fn for_each(&self, f: impl FnMut(&Arc<Replica>)) {
        self.0.read().values().flatten().for_each(f);
    }
}

pub(crate) struct Replica {
    pub(crate) group: u64,
    pub(crate) id: ReplicaId,
    pub(crate) raft: Raft<TypeConfig, MachineAdapter>,
    pub(crate) machine: Arc<SharedMachine>,
    pub(crate) fetch: Arc<dyn FetchHandler>,
    pub(crate) bypass: Option<Arc<dyn WalBypass>>,
    pub(crate) links: Arc<Links>,
    pub(crate) wal: Wal,
    pub(crate) disk: Arc<DiskHealth>,
    pub(crate) tuning: RaftTuning,
    pub(crate) metrics: MetricsWatch,
    pub(crate) state: watch::Sender<GroupState>,
    pub(crate) timer: Arc<ElectionTimer>,
    pub(crate) lease: Arc<LeaseClock>,
    pub(crate) full_followers: Arc<FullFollowers>,
    pub(crate) grants: Arc<LeaseGrants>,
    pub(crate) granted_leases: GrantedLeases,
    pub(crate) held_lease: Mutex<HeldLease>,
    /// Notified when a request for a read lease has been answered or has failed.
    pub(crate) on_lease: Notify,
    /// The entries that this follower has logged but not yet passed to openraft's core. `None` if
    /// that part of the fast path is switched off.
    pub(crate) deferred: Option<DeferredAppends>,
    pub(crate) lazy: Arc<LazyReplication>,
    /// Heartbeats accepted in the current term.
    pub(crate) heartbeats: HeartbeatCount,
    /// The highest index of an entry that a follower needed but that could not be sent, because its
    /// data bypassed the log and has since been overwritten. 0 if there is none. The log is purged
    /// up to here, so that the follower gets a snapshot.
    pub(crate) gone: Arc<AtomicU64>,
    pub(crate) catch_up: Arc<CatchUp>,
    /// Followers that lost acknowledged entries.
    pub(crate) reversions: Arc<LogReversions>,
    /// When this replica last knew of a leader with a majority.
    pub(crate) quorum_seen: Mutex<Option<Instant>>,
    /// See [`crate::RaftGroup::stalled`].
    pub(crate) stalled: Mutex<Duration>,
    pub(crate) tolerance: Mutex<Tolerance>,
    /// The commit index at the time of the previous heartbeat.
    pub(crate) previous_commit: AtomicU64,
    /// The replica grants no vote before this time: it may have granted a lease before restarting.
    pub(crate) votes_from: Instant,
    /// A snapshot is being installed, which may take hours; the state machine does nothing else
    /// meanwhile.
    pub(crate) installing: watch::Sender<bool>,
    /// The parts of a snapshot's manifest that have arrived from the leader so far.
    pub(crate) manifest: Mutex<ManifestBuffer>,
    /// The last term in which this replica began a leadership transfer. It serves no more lease
    /// reads in that term, because the followers may vote for its successor at once.
    pub(crate) handed_over: AtomicU64,
    /// The leader's fast path for proposals. `None` if reserved slots are switched off.
    pub(crate) proposals: Option<Arc<Proposals>>,
    pub(crate) budget: Arc<ProposalBudget>,
    pub(crate) checkpointing: tokio::sync::Mutex<()>,
}

impl Replica {
    /// Stops the replica permanently after a failure that openraft has not seen. Reads and appends
    /// are refused as soon as this returns. The caller must await the returned future to shut down
    /// openraft's core.
    pub(crate) fn fail(&self, why: FailureCause) -> impl Future<Output = ()> + Send + use<> {
        self.state.send_if_modified(|known| known.stop(GroupStatus::Failed(GroupFailure(why))));
        self.shutdown()
    }

    pub(crate) fn shutdown(&self) -> impl Future<Output = ()> + Send + use<> {
        if let Some(proposals) = &self.proposals {
            proposals.stop();
        }
        let raft = self.raft.clone();
        // An error means that its task panicked; it has ended either way.
        async move { drop(raft.shutdown().await) }
    }

    /// Suspends the batching of replication for a moment, so that all replicas catch up to the same
    /// applied entry.
    pub(crate) fn keep_in_step(&self) {
        self.keep_in_step_for(IN_STEP_FOR);
    }

    pub(crate) fn keep_in_step_for(&self, time: Duration) {
        self.lazy.keep_in_step_for(time);
        if let Some(proposals) = &self.proposals {
            proposals.sync_core();
        }
    }

    /// Puts all deferred appends into the core's queue, ahead of any later request.
    pub(crate) fn deliver_deferred(&self) {
        if let Some(deferred) = &self.deferred {
            deferred.deliver();
        }
    }

    /// Whether the replica takes part in its group.
    pub(crate) fn is_running(&self) -> bool {
        self.metrics.borrow_watched().running_state.is_ok()
            && self.state.borrow().status == GroupStatus::Running
    }

    /// Call this before passing openraft's core a vote request or starting an election, unless the
    /// leader authorized it. Returns `None` while this replica's lease grant to a leader is still
    /// valid. Otherwise it first delivers all deferred entries, so that the core votes with
    /// knowledge of the whole log.
    pub(crate) fn admit_vote(&self, now: Instant) -> Option<PendingVote> {
        self.grants.admit_vote(now, self.tuning.lease()).inspect(|_| self.deliver_deferred())
    }

    /// Like [`Self::admit_vote`], for a leader's transfer or snapshot. Ignores the lease grant.
    pub(crate) fn authorized(&self) -> PendingVote {
        let pending_vote = self.grants.authorized();
        self.deliver_deferred();
        pending_vote
    }

    /// Periodic work after recent entries: delivers deferred entries to the core, and tells the log
    /// which entries can leave its cache because they are applied here and, on a leader, replicated
    /// to all followers.
    pub(crate) fn maintain(&self, now: Instant) {
        if let Some(deferred) = &self.deferred {
            deferred.tick(now);
        }
        let metrics = self.metrics.borrow_watched();
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.id.0);
        let done = followers.map(|(_, matching)| *matching).fold(metrics.last_applied, Ord::min);
        drop(metrics);
        if let Some(done) = done {
            self.wal.set_consumed(self.group, done.index);
        }
    }

    /// Asks openraft's core to purge the log up to `upto`, or up to its last checkpoint if that is
    /// lower.
    pub(crate) async fn purge_log(&self, upto: u64) -> Result<(), RaftError> {
        self.catch_up.note_purge(upto);
        self.raft.trigger().purge_log(upto).await.map_err(|_| RaftError::Stopped)
    }

    /// The extra time to allow for the slowest network path to another member.
    fn slack(&self) -> Duration {
        let members = self.metrics.borrow_watched().membership_config.clone();
        members.nodes().map(|(_, node)| self.links.slack(node.process)).max().unwrap_or_default()
    }

    /// The last durable vote of this replica.
    pub(crate) fn vote(&self) -> Vote {
        self.metrics.borrow_watched().vote
    }

    /// The last entry known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        let metrics = self.metrics.borrow_watched();
        metrics.local_committed
    }

    /// Records the arrival of an AppendEntries. Call this before passing it to the core.
    pub(crate) fn heard(&self, vote: &Vote) -> Arrival {
        if vote.leader_id.term >= self.metrics.borrow_watched().current_term {
            self.timer.heard();
        }
        self.grants.arrival()
    }

    /// Whether to drop the requests of `process`. This is always safe, because Raft tolerates lost
    /// messages.
    ///
    /// A leader behind a closed port or a wrong MTU can still send heartbeats, and would stay
    /// leader although no client reaches it. So a replica neither follows nor elects a process that
    /// it cannot reach itself. It makes an exception if it has no majority without that process, or
    /// if ignoring it has left the group without a leader for too long ([`Tolerance`]).
    ///
    /// While its own disk hangs, a replica ignores all processes ([`crate::hung_disk`]).
    pub(crate) fn ignores(&self, process: u32) -> bool {
        if self.disk.is_hung() {
            return true;
        }
        let unreachable = self.links.unreachable.lock();
        if !unreachable.contains(&process) || !self.is_majority(|p| !unreachable.contains(&p)) {
            return false;
        }
        let quorum_seen = *self.quorum_seen.lock();
        self.tolerance.lock().ignores(clock::now(), quorum_seen)
    }

    /// Records the arrival of a pre-vote request.
    pub(crate) fn heard_candidate(&self, process: u32) {
        if !self.links.unreachable.lock().contains(&process) {
            self.tolerance.lock().heard_candidate(process, |candidates| {
                self.is_majority(|p| p == self.links.process() || candidates.contains(&p))
            });
        }
    }

    /// Whether the voters in the chosen processes form a majority.
    fn is_majority(&self, is_chosen: impl Fn(u32) -> bool) -> bool {
        let metrics = self.metrics.borrow_watched();
        let members = &metrics.membership_config;
        let counts = |id: &&u64| members.get_node(id).is_some_and(|node| is_chosen(node.process));
        let mut configs = members.get_joint_config().iter();
        configs.all(|voters| 2 * voters.iter().filter(counts).count() > voters.len())
    }

    /// Handles a coalesced heartbeat. Accepting it grants the leader a lease that starts at `now`,
    /// during which this replica will not vote.
    pub(crate) fn accept_heartbeat(&self, heartbeat: &Heartbeat, now: Instant) -> HeartbeatAnswer {
        if heartbeat.target != self.id.0 || self.state.borrow().status != GroupStatus::Running {
            return HeartbeatAnswer::Refused;
        }
        let metrics = self.metrics.borrow_watched();
        if metrics.current_term == heartbeat.term {
            // The heartbeat proves a quorum, because a leader without a majority sends none.
            *self.quorum_seen.lock() = Some(now);
        }
        let follows = metrics.running_state.is_ok()
            && matches!(metrics.state, ServerState::Follower | ServerState::Learner)
            && metrics.current_term == heartbeat.term;
        if !follows || !self.grants.renew(heartbeat.term, now) {
            return HeartbeatAnswer::Refused;
        }
        self.timer.heard();
        if metrics.local_committed.map_or(0, |id| id.index) < heartbeat.committed {
            return HeartbeatAnswer::Behind;
        }
        self.heartbeats.heard(heartbeat.term);
        HeartbeatAnswer::Accepted
    }

    /// If this replica leads, calls `send` with the process and heartbeat of every other member.
    pub(crate) fn heartbeats(&self, mut send: impl FnMut(u32, Heartbeat)) {
        // With two voters, a leader on a hung disk cannot hand over. Stop its heartbeats, so that
        // the other voter notices that the group commits nothing.
        if self.disk.is_hung() && self.is_one_of_two() {
            return;
        }
        let metrics = self.metrics.borrow_watched();
        let term = metrics.current_term;
        let leads = metrics.state == ServerState::Leader
            && metrics.running_state.is_ok()
            && self.state.borrow().status == GroupStatus::Running
            && self.handed_over.load(Ordering::Acquire) != term;
        // Send no heartbeats if openraft's core is stalled or has lost its majority, so that the
        // followers time out and elect another leader.
        let alive = metrics
            .last_quorum_acked
            .is_some_and(|at| at.into_inner().elapsed() < self.tuning.lease());
        if !leads || !alive {
            return;
        }
        self.full_followers.sample(&metrics);
        // Send the commit index from the time of the previous heartbeat. Followers learn of commits
        // slightly late, so with the current index they would often seem to be behind, and would
        // each need a real heartbeat.
        let committed = self
            .previous_commit
            .swap(metrics.cluster_committed.map_or(0, |id| id.index), Ordering::AcqRel);
        for (id, node) in metrics.membership_config.nodes().filter(|(id, _)| **id != self.id.0) {
            send(node.process, Heartbeat { group: self.group, target: *id, term, committed });
        }
    }

    /// Whether this replica leads and a majority has agreed not to vote for another one at `now`.
    pub(crate) fn leads_surely(&self, now: Instant) -> bool {
        let metrics = self.metrics.borrow_watched();
        let term = metrics.current_term;
        let configs = metrics.membership_config.get_joint_config();
        metrics.state == ServerState::Leader
            && self.handed_over.load(Ordering::Acquire) != term
            && self
                .lease
                .held(term, self.id.0, configs, now)
                .is_some_and(|at| now < at + self.tuning.lease())
    }

    /// Whether a majority has recently answered this leader. Unlike the lease, this uses arrival
    /// times, so it also holds on a network path that is too slow for a lease.
    fn hears_majority(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        let term = metrics.current_term;
        let is_heard = |id: &&u64| {
            **id == self.id.0
                || self.lease.silence(term, **id).is_some_and(|time| time < self.tuning.lease())
        };
        let mut configs = metrics.membership_config.get_joint_config().iter();
        self.handed_over.load(Ordering::Acquire) != term
            && configs.all(|voters| 2 * voters.iter().filter(is_heard).count() > voters.len())
    }

    /// Whether openraft's core must send a heartbeat now to renew its own lease. To save work, this
    /// becomes true as late as possible while still leaving time for one retry.
    fn wants_heartbeat(&self) -> bool {
        let acked = self.metrics.borrow_watched().last_quorum_acked;
        acked.is_none_or(|at| {
            at.into_inner().elapsed() + self.tuning.heartbeat * 2 >= self.tuning.lease()
        })
    }

    /// Whether this replica is one of two voters, so that neither can commit without the other.
    fn is_one_of_two(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        needs_voter(members, self.id.0) && members.get_joint_config().iter().any(|s| s.len() == 2)
    }

    /// Whether this replica leads as the only voter, and a learner answers it.
    fn leads_only_learners(&self) -> bool {
        let metrics = self.metrics.borrow_watched();
        let sets = metrics.membership_config.get_joint_config();
        metrics.state == ServerState::Leader
            && sets.iter().all(|voters| voters.len() == 1)
            && !self.lease.answering(metrics.current_term, 3 * self.tuning.lease()).is_empty()
    }

    /// Whether this replica leads, and a voter whose connection fails its probes is missing
    /// entries. Small messages such as heartbeats may still reach that voter.
    fn cannot_replicate(&self) -> bool {
        let end = self.wal.group(self.group).last.map(|last| last.index);
        let unreachable = self.links.unreachable.lock();
        let metrics = self.metrics.borrow_watched();
        let members = &metrics.membership_config;
        let is_cut_off = |id: u64| {
            members.get_node(&id).is_some_and(|node| unreachable.contains(&node.process))
                && matching(&metrics, id).map(|at| at.index) < end
        };
        metrics.state == ServerState::Leader && members.voter_ids().any(is_cut_off)
    }

    /// Updates how long the group has waited for the other of two voters. It adds up heartbeat
    /// intervals instead of reading the clock, so that a pause of this process is not blamed on the
    /// other voter.
    fn count_stall(&self, now: Instant) {
        let lacks_quorum = self.quorum_seen.lock().is_none_or(|at| now > at + self.tuning.lease());
        let is_stalled = self.is_one_of_two()
            && !self.disk.is_hung()
            && (lacks_quorum || self.cannot_replicate());
        let mut stalled = self.stalled.lock();
        *stalled = match is_stalled {
            true => self.tuning.lease().max(*stalled + self.tuning.heartbeat),
            false => Duration::ZERO,
        };
    }

    /// Checks this replica's timers.
    pub(crate) fn tick(self: &Arc<Self>, tick: Tick) {
        if tick.heartbeat {
            self.count_stall(tick.now);
            self.catch_up.pace.set_on(self.leads_only_learners());
        }
        let state = self.metrics.borrow_watched().state;
        match state {
            ServerState::Leader if tick.heartbeat => {
                self.timer.heard();
                if self.hears_majority() {
                    *self.quorum_seen.lock() = Some(tick.now);
                }
                if self.disk.is_hung() {
                    self.hand_over();
                }
                // Renew early if ticks have been late. A core whose lease expires stops sending
                // heartbeats, so a short pause of the process would depose it.
                if tick.is_starved || self.wants_heartbeat() {
                    // Ignore a full queue. The core is then busy replicating, which renews its
                    // lease too.
                    let _ = poll_once::ready(self.raft.trigger().heartbeat());
                }
            }
            ServerState::Follower | ServerState::Candidate
                if !tick.has_stalled && !self.disk.is_hung() && self.timer.due(tick.now) =>
            {
                // Keep `_pending_vote` alive until the election request is in the core's queue, so
                // that no heartbeat can grant a lease in between.
                if let Some(_pending_vote) = self.admit_vote(tick.now) {
                    let _ = poll_once::ready(self.raft.trigger().elect(true));
                }
            }
            _ => {}
        }
    }

    /// Transfers the leadership of `term` to replica `to`. During a transfer, followers vote
    /// without waiting for the leader's lease to end. So the followers' read leases are revoked
    /// first, and this leader stops serving lease reads.
    pub(crate) async fn transfer_leader(self: Arc<Self>, term: u64, to: u64) {
        self.granted_leases.recall(&self.links, self.group, term).await;
        if self.leader().term.0 != term {
            return;
        }
        self.handed_over.store(term, Ordering::Release);
        self.keep_in_step();
        // An error means that the replica has stopped, so it no longer leads anyway.
        let _ = self.raft.trigger().transfer_leader(to).await;
    }

    /// Transfers leadership away from this replica, if the other voters form a majority without it.
    /// Otherwise it remains leader and serves what it can from memory.
    fn hand_over(self: &Arc<Self>) {
        let Some((term, successor)) = self.successor() else { return };
        // The transfer may never run if openraft's core is blocked on the disk. But then the
        // heartbeats stop too, and the followers elect a new leader after their timeout.
        if let Err(pending) = poll_once::start(self.clone().transfer_leader(term, successor)) {
            tokio::spawn(pending);
        }
    }

    /// The term in which this replica leads, and the most up-to-date voter that answers it.
    fn successor(&self) -> Option<(u64, u64)> {
        let metrics = self.metrics.borrow_watched();
        let term = metrics.current_term;
        if metrics.state != ServerState::Leader || self.handed_over.load(Ordering::Acquire) == term
        {
            return None;
        }
        let answering = self.lease.answering(term, self.tuning.lease());
        let configs = metrics.membership_config.get_joint_config();
        let has_majority = |voters: &BTreeSet<u64>| {
            2 * answering.iter().filter(|id| voters.contains(id)).count() > voters.len()
        };
        let eligible =
            answering.iter().filter(|id| configs.iter().all(|voters| voters.contains(id)));
        let best = eligible.max_by_key(|id| matching(&metrics, **id))?;
        configs.iter().all(has_majority).then_some((term, *best))
    }

    /// Fails with `NotLeader` if the disk hangs and this replica no longer holds the leader's
    /// lease, so that clients try another replica. Without this check they could wait forever,
    /// because openraft's core may be blocked on the disk, and would neither answer nor learn of a
    /// new leader.
    pub(crate) fn check_disk(&self) -> Result<(), RaftError> {
        if self.disk.is_hung() && !self.leads_surely(clock::now()) {
            return Err(RaftError::NotLeader(LeaderHint { process: 0, ..self.leader() }));
        }
        Ok(())
    }

    /// Handles a disconnect of `process`. If it hosts the leader, schedules an election for the end
    /// of the lease.
    pub(crate) fn process_lost(&self, process: u32) {
        let metrics = self.metrics.borrow_watched();
        let Some(leader) = metrics.current_leader.filter(|id| *id != self.id.0) else { return };
        if metrics.membership_config.get_node(&leader).is_none_or(|node| node.process != process) {
            return;
        }
        // Rotate the order of the voters by group, so that no single process wins all elections.
        let mut voters: Vec<u64> =
            metrics.membership_config.voter_ids().filter(|id| *id != leader).collect();
        drop(metrics);
        // Pass the deferred entries to openraft's core now. Each delivery restarts the core's lease
        // timer, so delivering them later would delay the election.
        self.deliver_deferred();
        voters.sort_unstable();
        let count = voters.len() as u64;
        if let Some(mine) = voters.iter().position(|id| *id == self.id.0) {
            let rank = (mine as u64 + count - self.group % count) % count;
            self.timer.suspect(u32::try_from(rank).unwrap_or(u32::MAX));
        }
    }

    pub(crate) fn leader(&self) -> LeaderHint {
        let metrics = self.metrics.borrow_watched();
        let node =
            metrics.current_leader.and_then(|id| metrics.membership_config.get_node(&id).copied());
        LeaderHint { process: node.map_or(0, |n| n.process), term: Term(metrics.current_term) }
    }

    pub(crate) fn refused(&self, forward: &ForwardToLeader<TypeConfig>) -> RaftError {
        match forward.reason {
            ForwardReason::LeaseExpired => RaftError::NoQuorum,
            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => {
                let process = forward.leader_node.map_or(0, |node| node.process);
                RaftError::NotLeader(LeaderHint { process, ..self.leader() })
            }
        }
    }

    /// Checks the read lease using the latest metrics, without involving the core or another task.
    /// The metrics may be stale, but the lease is current and proves that no other leader exists.
    ///
    /// The lease must cover the time at which the read `began`. That suffices because a leader that
    /// was elected later has acknowledged nothing that the read must see.
    pub(crate) fn lease_read(&self, began: Instant) -> LeaseRead {
        if let Err(error) = self.check_disk() {
            return LeaseRead::Refused(error);
        }
        let metrics = self.metrics.borrow_watched();
        if metrics.running_state.is_err() || self.state.borrow().status != GroupStatus::Running {
            return LeaseRead::Refused(RaftError::Stopped);
        }
        if metrics.state != ServerState::Leader {
            drop(metrics);
            return LeaseRead::Refused(RaftError::NotLeader(self.leader()));
        }
        let term = metrics.current_term;
        // Once an entry of this term is applied, so is everything that earlier leaders
        // acknowledged. This leader applies before it acknowledges. So a read is linearizable if no
        // other leader can exist now.
        let caught_up = metrics.last_applied.is_some_and(|id| id.leader_id.term == term);
        let configs = metrics.membership_config.get_joint_config();
        let since = self.lease.held(term, self.id.0, configs, began);
        let leased = since.is_some_and(|at| began < at + self.tuning.read_lease());
        let undisputed =
            self.grants.may_lead(term) && self.handed_over.load(Ordering::Acquire) != term;
        if caught_up && undisputed && (leased || sim::injected(InjectedBug::IgnoreLease)) {
            LeaseRead::Granted(Term(term))
        } else {
            LeaseRead::Ask
        }
    }

    /// The slow path, through the core: contacts the followers, waits up to two heartbeats for a
    /// majority, then waits until the entries are applied.
    pub(crate) async fn confirmed_read(&self) -> Result<Term, RaftError> {
        let began = clock::now();
        let lease = self.tuning.lease();
        let timeout = self.tuning.heartbeat * 2;
        let option = openraft::LinearizerOption::new(Some(self.tuning.read_lease()), true)
            .with_wait_timeout(timeout);
        let linearizer = match self.raft.get_read_linearizer(option).await {
            Ok(linearizer) => linearizer,
            Err(Fatal(_)) => return Err(RaftError::Stopped),
            Err(APIError(ReadRefusal::ForwardToLeader(to))) => return Err(self.refused(&to)),
            Err(APIError(ReadRefusal::QuorumNotEnough(_))) => return Err(RaftError::NoQuorum),
        };
        let mut published = self.metrics.clone();
        match linearizer.try_await_ready(&self.raft, Some(2 * lease)).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => return Err(RaftError::NoQuorum),
            Err(_) => return Err(RaftError::Stopped),
        }
        // Also wait for our own lease, which counts only real replies. openraft's confirmation is
        // not enough, because on a slow network we answer some of its heartbeats locally, before
        // the followers have.
        let deadline = clock::now() + timeout + self.slack();
        loop {
            match self.lease_read(began) {
                LeaseRead::Granted(term) => return Ok(term),
                LeaseRead::Refused(error) => return Err(error),
                LeaseRead::Ask if clock::now() >= deadline => return Err(RaftError::NoQuorum),
                LeaseRead::Ask => {}
            }
            if let Ok(Err(_)) = tokio::time::timeout(self.tuning.tick, published.changed()).await {
                return Err(RaftError::Stopped);
            }
        }
    }
}

/// What a follower says to a coalesced heartbeat.
pub(crate) enum HeartbeatAnswer {
    Accepted,
    /// The follower grants the lease, but has not reached the heartbeat's commit index, so it needs
    /// a real heartbeat from openraft.
    Behind,
    Refused,
}

/// The result of checking the read lease.
pub(crate) enum LeaseRead {
    /// The read may proceed in this term.
    Granted(Term),
    /// The replica has stopped or does not lead.
    Refused(RaftError),
    /// The lease does not prove that the read is safe, so openraft's core must first confirm the
    /// leadership with a majority.
    Ask,
}
