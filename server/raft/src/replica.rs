//! The crate-internal state of one replica: its timers and its lease.
//!
//! Invariants: a read is granted only within the lease and after the term's first entry is applied
//! here. It is never granted after a leadership transfer or a possible vote for another replica.

use crate::api::{FetchHandler, LeaderHint, RaftError, WalBypass};
use crate::beat_count::BeatCount;
use crate::codec::Beat;
use crate::deferred::DeferredAppends;
use crate::lease::LeaseClock;
use crate::links::Links;
use crate::machine::{MachineAdapter, SharedMachine};
use crate::poll_once;
use crate::promise::{Arrival, Doubt, Promise};
use crate::proposals::Proposals;
use crate::short_logs::ShortLogs;
use crate::state::{FailureCause, GroupFailure, GroupState, GroupStatus};
use crate::ticker::{ElectionTimer, Tick};
use crate::trailing::TrailingRounds;
use crate::tuning::RaftTuning;
use crate::types::{LogId, MetricsWatch, TypeConfig, Vote};
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ReplicaId, Term};
use ogee_common::sim::{self, InjectedBug};
use ogee_wal::Wal;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use openraft::errors::LinearizableReadError as ReadRefusal;
use openraft::errors::RaftError::{APIError, Fatal};
use openraft::errors::{ForwardReason, ForwardToLeader};
use openraft::{Raft, ServerState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

pub(crate) struct Replica {
    pub(crate) group: u64,
    pub(crate) id: ReplicaId,
    pub(crate) raft: Raft<TypeConfig, MachineAdapter>,
    pub(crate) machine: Arc<SharedMachine>,
    pub(crate) fetch: Arc<dyn FetchHandler>,
    pub(crate) placer: Option<Arc<dyn WalBypass>>,
    pub(crate) links: Arc<Links>,
    pub(crate) wal: Wal,
    pub(crate) tuning: RaftTuning,
    pub(crate) metrics: MetricsWatch,
    pub(crate) state: watch::Sender<GroupState>,
    pub(crate) timer: Arc<ElectionTimer>,
    pub(crate) lease: Arc<LeaseClock>,
    pub(crate) promise: Arc<Promise>,
    pub(crate) deferred: DeferredAppends,
    pub(crate) trailing: Arc<TrailingRounds>,
    /// Beats accepted in the current term.
    pub(crate) beats: BeatCount,
    /// The highest index that another replica needed after its data was overwritten; 0 for none.
    pub(crate) gone: Arc<AtomicU64>,
    /// Followers that lost acknowledged entries.
    pub(crate) short: Arc<ShortLogs>,
    /// The commit index at the time of the previous beat.
    pub(crate) told: AtomicU64,
    /// The replica grants no vote before this time: it may have promised a lease before restarting.
    pub(crate) votes_from: Instant,
    /// A snapshot is being installed, which may take hours; the state machine does nothing else
    /// meanwhile.
    pub(crate) installing: watch::Sender<bool>,
    /// The last term in which this replica began a leadership transfer, which voids its read lease.
    pub(crate) handed_over: AtomicU64,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) checkpointing: tokio::sync::Mutex<()>,
}

impl Replica {
    /// Stops permanently after a failure that openraft did not see.
    pub(crate) async fn fail(&self, why: FailureCause) {
        self.state.send_if_modified(|known| known.stop(GroupStatus::Failed(GroupFailure(why))));
        self.proposals.stop();
        // An error means that its task panicked; it has ended either way.
        let _ = self.raft.shutdown().await;
    }

    /// Whether the replica takes part in its group.
    pub(crate) fn is_running(&self) -> bool {
        self.metrics.borrow_watched().running_state.is_ok()
            && self.state.borrow().status == GroupStatus::Running
    }

    /// Call this before passing the core a vote request or an election that no leader authorized.
    /// The core then gets that request after all logged entries. `None` while a promise is valid.
    pub(crate) fn ballot(&self, now: Instant) -> Option<Doubt> {
        self.promise.ballot(now, self.tuning.lease()).inspect(|_| self.deferred.deliver())
    }

    /// Like [`Self::ballot`], for a leader's transfer or snapshot. Ignores the promise.
    pub(crate) fn authorized(&self) -> Doubt {
        let doubt = self.promise.authorized();
        self.deferred.deliver();
        doubt
    }

    /// Follows up on recent entries: delivers deferred ones, and tells the log which ones this
    /// replica has applied and, if it leads, no follower lacks.
    pub(crate) fn tidy(&self, now: Instant) {
        self.deferred.tick(now);
        let metrics = self.metrics.borrow_watched();
        let followers = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.id.0);
        let done = followers.map(|(_, matching)| *matching).fold(metrics.last_applied, Ord::min);
        drop(metrics);
        if let Some(done) = done {
            self.wal.set_consumed(self.group, done.index);
        }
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
        self.promise.arrival()
    }

    /// Returns whether this replica accepts `beat`. If so, it promises the leader a lease from
    /// `now`.
    pub(crate) fn beaten(&self, beat: &Beat, now: Instant) -> bool {
        if beat.target != self.id.0 || self.state.borrow().status != GroupStatus::Running {
            return false;
        }
        let metrics = self.metrics.borrow_watched();
        let follows = metrics.running_state.is_ok()
            && matches!(metrics.state, ServerState::Follower | ServerState::Learner)
            && metrics.current_term == beat.term
            && metrics.local_committed.map_or(0, |id| id.index) >= beat.committed;
        let accepted = follows && self.promise.renew(beat.term, now);
        if accepted {
            self.timer.heard();
            self.beats.heard(beat.term);
        }
        accepted
    }

    /// If this replica leads, calls `say` with the process and beat of every other member.
    pub(crate) fn beats(&self, mut say: impl FnMut(u32, Beat)) {
        let metrics = self.metrics.borrow_watched();
        let term = metrics.current_term;
        let leads = metrics.state == ServerState::Leader
            && metrics.running_state.is_ok()
            && self.state.borrow().status == GroupStatus::Running
            && self.handed_over.load(Ordering::Acquire) != term;
        // If the core is stalled or has lost its majority, let the followers time out.
        let alive = metrics
            .last_quorum_acked
            .is_some_and(|at| at.into_inner().elapsed() < self.tuning.lease());
        if !leads || !alive {
            return;
        }
        // Send the commit index as of the previous beat. Followers learn of commits slightly late
        // and would refuse the current one.
        let committed =
            self.told.swap(metrics.cluster_committed.map_or(0, |id| id.index), Ordering::AcqRel);
        for (id, node) in metrics.membership_config.nodes().filter(|(id, _)| **id != self.id.0) {
            say(node.process, Beat { group: self.group, target: *id, term, committed });
        }
    }

    /// Whether this replica leads and a majority has promised not to vote for another one at `now`.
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

    /// Whether the leader's core needs a heartbeat to renew its own lease. This comes as late as
    /// possible while leaving time for one retry.
    fn wants_heartbeat(&self) -> bool {
        let acked = self.metrics.borrow_watched().last_quorum_acked;
        acked.is_none_or(|at| {
            at.into_inner().elapsed() + self.tuning.heartbeat * 2 >= self.tuning.lease()
        })
    }

    /// Checks this replica's timers.
    pub(crate) fn tick(&self, tick: Tick) {
        let state = self.metrics.borrow_watched().state;
        match state {
            ServerState::Leader if tick.beat => {
                self.timer.heard();
                if self.wants_heartbeat() {
                    // If the core's queue is full, it is busy enough not to need a heartbeat.
                    let _ = poll_once::ready(self.raft.trigger().heartbeat());
                }
            }
            ServerState::Follower | ServerState::Candidate
                if !tick.stood_still && self.timer.due(tick.now) =>
            {
                // Hold the doubt until the request is in the core's queue.
                if let Some(_doubt) = self.ballot(tick.now) {
                    let _ = poll_once::ready(self.raft.trigger().elect(true));
                }
            }
            _ => {}
        }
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
        // A delivery renews the core's lease, so a later one would delay the election.
        self.deferred.deliver();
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
    pub(crate) fn lease_read(&self) -> LeaseRead {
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
        let now = clock::now();
        let since = self.lease.held(term, self.id.0, configs, now);
        let leased = since.is_some_and(|at| now < at + self.tuning.read_lease());
        let undisputed =
            self.promise.may_lead(term) && self.handed_over.load(Ordering::Acquire) != term;
        if caught_up && undisputed && (leased || sim::injected(InjectedBug::IgnoreLease)) {
            LeaseRead::Granted(Term(term))
        } else {
            LeaseRead::Ask
        }
    }

    /// The slow path, through the core: contacts the followers, waits up to two heartbeats for a
    /// majority, then waits until the entries are applied.
    pub(crate) async fn confirmed_read(&self) -> Result<Term, RaftError> {
        let lease = self.tuning.lease();
        let patience = self.tuning.heartbeat * 2;
        let option = openraft::LinearizerOption::new(Some(self.tuning.read_lease()), true)
            .with_wait_timeout(patience);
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
        // Our stricter clock decides; the same replies have advanced it. Loop because the applied
        // index may reach the metrics slightly later.
        let deadline = clock::now() + patience;
        loop {
            match self.lease_read() {
                LeaseRead::Granted(term) => return Ok(term),
                LeaseRead::Refused(error) => return Err(error),
                LeaseRead::Ask => {}
            }
            match tokio::time::timeout_at(deadline, published.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(RaftError::Stopped),
                Err(_) => return Err(RaftError::NoQuorum),
            }
        }
    }
}

/// The result of checking the read lease.
pub(crate) enum LeaseRead {
    /// The read may proceed in this term.
    Granted(Term),
    /// The replica has stopped or does not lead.
    Refused(RaftError),
    /// The core must confirm leadership first.
    Ask,
}
