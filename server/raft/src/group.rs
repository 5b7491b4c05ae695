//! [`RaftGroup`], the owner's handle to a replica: proposals, reads, checkpoints, administration.

use crate::api::{LeaderHint, LogPos, Members, Proposed, RaftError};
use crate::failover;
use crate::follower_reads::{self, FollowerReadPermit};
use crate::propose;
use crate::replica::{LeaseRead, Replica};
use crate::snapshot::ReplicaSource;
use crate::state::{GroupState, GroupStatus, InitializeError, MembershipError};
use crate::storage::applied_prefix::LogDivergence;
use crate::types::{Membership, PeerNode, TypeConfig, matching};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::clock;
use ogee_common::id::{ReplicaId, Term};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::RaftError::{APIError, Fatal};
use openraft::errors::{ClientWriteError, InitializeError as NotInitialized};
use openraft::{ChangeMembers, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// How long contact with a leader or follower counts as recent. It is longer than an election, so
/// that a change of leader does not show as an outage.
const CONTACT_WINDOW: Duration = Duration::from_secs(3);
/// While a member catches up, the log keeps this many times [`crate::RaftTuning::tail_entries`].
const CATCH_UP_TAIL_FACTOR: u64 = 16;
/// A disk read that takes this long makes the log test whether the disk hangs. See
/// [`RaftGroup::watch_disk_read`].
const READ_SUSPECT_AFTER: Duration = Duration::from_millis(500);

/// One replica of one group. Clones are the same replica.
#[derive(Clone)]
pub struct RaftGroup(pub(crate) Arc<Replica>);

impl std::fmt::Debug for RaftGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftGroup")
            .field("group", &self.0.group)
            .field("replica", &self.0.id)
            .finish_non_exhaustive()
    }
}

/// The process that hosts `replica`; 0 if unknown.
fn process_of(membership: &Membership, replica: u64) -> u32 {
    membership.get_node(&replica).map_or(0, |node| node.process)
}

impl RaftGroup {
    /// The group id.
    pub fn group(&self) -> u64 {
        self.0.group
    }

    /// The replica id.
    pub fn replica(&self) -> ReplicaId {
        self.0.id
    }

    /// Sets the members of a new group. Call it on every replica with the same members. Does
    /// nothing if the replica already has members.
    pub fn initialize(&self, members: Members) -> BoxFuture<'_, Result<(), InitializeError>> {
        Box::pin(async move {
            let nodes =
                members.into_iter().map(|(replica, process)| (replica.0, PeerNode { process }));
            match self.0.raft.initialize(nodes.collect::<BTreeMap<_, _>>()).await {
                Ok(()) | Err(APIError(NotInitialized::NotAllowed(_))) => Ok(()),
                Err(APIError(NotInitialized::NotInMembers(_))) => Err(InitializeError::NotMember),
                Err(Fatal(_)) => Err(InitializeError::Stopped),
            }
        })
    }

    /// Proposes a command. The call itself queues it, not the first poll. The future resolves when
    /// this replica has applied the command; dropping it does not cancel the command. With
    /// `expected_term`, the command is proposed only if this replica leads in that term. Queued
    /// commands stay pending while no majority is reachable, so the caller needs its own timeout.
    /// After [`RaftError::Unknown`] the command may still be applied.
    pub fn propose(
        &self,
        command: Bytes,
        expected_term: Option<Term>,
    ) -> impl Future<Output = Result<Proposed, RaftError>> + Send + 'static + use<> {
        let queued = propose::queue(&self.0, command, expected_term);
        let replica = self.0.clone();
        async move { queued?.outcome(&replica).await }
    }

    /// Waits until a read that starts now is linearizable, and returns the leader's term. With a
    /// valid lease and everything applied, this takes only a few comparisons. Fails with
    /// `NotLeader`, `NoQuorum` or `Stopped`.
    pub fn read_barrier(
        &self,
    ) -> impl Future<Output = Result<Term, RaftError>> + Send + 'static + use<> {
        let decided = self.0.lease_read(clock::now());
        let replica = self.0.clone();
        async move {
            match decided {
                LeaseRead::Granted(term) => Ok(term),
                LeaseRead::Refused(error) => Err(error),
                LeaseRead::Ask => Box::pin(async move { replica.confirmed_read().await }).await,
            }
        }
    }

    /// Allows a read if this replica follows in `term`, and has applied `index` and everything that
    /// [`RaftGroup::fence_followers`] has covered. It waits up to `time_limit` for those entries,
    /// and briefly for a read lease. Fails with `NotLeader` in another term or role, with
    /// `NoQuorum` if it is behind or has no lease, and with `Stopped`.
    pub async fn follower_barrier(
        &self,
        term: Term,
        index: u64,
        time_limit: Duration,
    ) -> Result<FollowerReadPermit, RaftError> {
        follower_reads::barrier(&self.0, term, index, time_limit).await
    }

    /// Waits until no follower can serve a read without having applied everything that this replica
    /// has applied. That is immediate if no follower serves reads, takes one round trip if those
    /// followers answer, and otherwise takes less than one lease period.
    pub fn fence_followers(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // After a restart, wait for one lease period, because this replica has forgotten the
            // read leases that it granted before. An election normally takes that long anyway, but
            // a sole survivor leads without one.
            if clock::now() < self.0.votes_from {
                tokio::time::sleep_until(self.0.votes_from).await;
            }
            self.0
                .granted_leases
                .raise_floor(&self.0.links, self.0.group, self.applied_index())
                .await;
        })
    }

    /// Awaits a disk read of the state machine. If that takes long, it has the log write an empty
    /// record, because a hung disk is detected through the log and would go unnoticed while clients
    /// only read.
    pub async fn watch_disk_read<F: Future + Unpin>(&self, mut read: F) -> F::Output {
        let mut is_slow = false;
        loop {
            if let Ok(output) = tokio::time::timeout(READ_SUSPECT_AFTER, &mut read).await {
                if is_slow {
                    self.0.disk.note_slow_io();
                }
                return output;
            }
            is_slow = true;
            if self.0.is_running() {
                self.0.wal.probe(self.0.group);
            }
        }
    }

    /// Whether this replica has applied everything it can have applied before a restart. A leader
    /// uses a read barrier, a follower its leader's heartbeats. `false` means unknown: retry later.
    pub async fn has_caught_up(&self) -> bool {
        if self.is_leader() {
            return self.read_barrier().await.is_ok();
        }
        let metrics = self.0.metrics.borrow_watched();
        let term = metrics.current_term;
        self.0.heartbeats.is_enough(term)
            && metrics.local_committed.is_some_and(|c| c.leader_id.term == term)
            && metrics.last_applied >= metrics.local_committed
    }

    /// The leader, as far as this replica knows.
    pub fn leader(&self) -> LeaderHint {
        self.0.leader()
    }

    /// Whether this replica leads, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.0.metrics.borrow_watched().state == ServerState::Leader
    }

    /// Whether this replica leads and holds a lease, so that no newer leader can exist.
    pub fn leads_surely(&self) -> bool {
        self.0.leads_surely(clock::now())
    }

    /// Whether `replica` has answered this leader within the last lease period. Always true for
    /// this replica itself.
    pub fn hears(&self, replica: ReplicaId) -> bool {
        let term = self.0.metrics.borrow_watched().current_term;
        let silence = self.0.lease.silence(term, replica.0);
        replica == self.0.id || silence.is_some_and(|time| time < self.0.tuning.lease())
    }

    /// Whether this replica has seen a leader with a majority within the last three seconds.
    pub fn has_quorum(&self) -> bool {
        let seen = *self.0.quorum_seen.lock();
        self.0.is_running() && seen.is_some_and(|at| at.elapsed() < CONTACT_WINDOW)
    }

    /// The replicas that have answered this leader within three seconds. Empty on a follower.
    pub fn followers(&self) -> Vec<ReplicaId> {
        let answering = self.0.lease.answering(self.leader().term.0, CONTACT_WINDOW);
        answering.into_iter().map(ReplicaId).collect()
    }

    /// Whether this replica leads, and cannot commit without a follower whose disk is full
    /// ([`crate::RoomCheck::is_full`]). The caller must then propose no commands that add data,
    /// because that follower stores them in its reserve.
    pub fn needs_full_follower(&self) -> bool {
        self.0.full_followers.needs(|_| true)
    }

    /// How long this replica has been waiting for the other of two voters. Zero if the group
    /// works, or if [`RaftGroup::fail_over`] would not help.
    pub fn stalled(&self) -> Duration {
        if self.0.is_running() { *self.0.stalled.lock() } else { Duration::ZERO }
    }

    /// Makes this replica the only voter, and the others learners. It leads one lease later, and no
    /// committed entry is lost. The call may be repeated, also after a crash.
    ///
    /// The caller must have obtained `term` from an arbiter. That arbiter must grant no term to
    /// another replica until the group has committed a membership of two voters in a later term.
    /// Fails with `Refused` if this replica is in a later term, or if its group could commit
    /// without it.
    pub fn fail_over(&self, term: Term) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(failover::run(&self.0, term))
    }

    /// Returns a future that the reply to an applied command of `bytes` should wait for, if this
    /// replica is a sole voter whose learner must catch up. The wait is at most two seconds.
    pub fn wait_for_learner(&self, pos: LogPos, bytes: usize) -> Option<BoxFuture<'_, ()>> {
        let pace = &self.0.catch_up.pace;
        if pace.is_on() { Some(Box::pin(pace.wait(pos.index, bytes))) } else { None }
    }

    /// Index of the last entry applied here; 0 if none.
    pub fn applied_index(&self) -> u64 {
        self.0.machine.applied_prefix().index()
    }

    /// Like [`RaftGroup::applied_index`], but includes the entries that are being applied now,
    /// whose effects a reader may already see.
    pub fn visible_index(&self) -> u64 {
        self.0.machine.applied_prefix().visible()
    }

    /// The last entry of the log, committed or not.
    pub fn log_end(&self) -> Option<LogPos> {
        let last = self.0.wal.group(self.0.group).last?;
        Some(LogPos { term: Term(last.term), index: last.index })
    }

    /// Like [`RaftGroup::quorum_sets`], as replica ids.
    pub fn voter_sets(&self) -> Vec<Vec<u64>> {
        let metrics = self.0.metrics.borrow_watched();
        let sets = metrics.membership_config.membership().get_joint_config();
        sets.iter().map(|ids| ids.iter().copied().collect()).collect()
    }

    /// Index up to which the log was purged; 0 if never.
    pub fn purged_index(&self) -> u64 {
        self.0.metrics.borrow_watched().purged.map_or(0, |id| id.index)
    }

    /// Subscribes to changes of leader, term and status.
    pub fn state(&self) -> watch::Receiver<GroupState> {
        self.0.state.subscribe()
    }

    /// Makes all applied entries durable in the state machine, so that
    /// [`crate::RaftProcess::trim_log`] may purge them. All but the last
    /// [`crate::RaftTuning::tail_entries`] are purged now. During a snapshot install, this returns
    /// immediately without a checkpoint. Fails with `Stopped`, also if the state machine fails
    /// during the call.
    pub fn checkpoint(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let replica = &self.0;
            let _one_at_a_time = replica.checkpointing.lock().await;
            let mut installing = replica.installing.subscribe();
            if *installing.borrow_and_update() {
                return Ok(());
            }
            if let Some(proposals) = &replica.proposals
                && self.is_leader()
            {
                // openraft purges only what its core has applied, and on the fast path a leader's
                // core lags. So let it catch up first.
                let goal = proposals.sync_core();
                let mut metrics = replica.metrics.clone();
                let caught_up =
                    metrics.wait_until(|now| now.last_applied.is_some_and(|id| id.index >= goal));
                // Ignore a timeout, which happens if the group has no majority. A later checkpoint
                // then purges the remaining entries.
                let _ = tokio::time::timeout(replica.tuning.heartbeat, caught_up).await;
            }
            let mut ended = replica.machine.checkpoints();
            let before = *ended.borrow_and_update();
            replica.raft.trigger().snapshot().await.map_err(|_| RaftError::Stopped)?;
            let mut state = replica.state.subscribe();
            tokio::select! {
                _ = ended.wait_for(|n| *n > before) => {}
                _ = state.wait_for(|s| s.status != GroupStatus::Running) => {
                    return Err(RaftError::Stopped);
                }
                _ = installing.wait_for(|on| *on) => return Ok(()),
            }
            let checkpoint = replica.machine.checkpointed().await;
            let factor = if replica.catch_up.is_active() { CATCH_UP_TAIL_FACTOR } else { 1 };
            let tail = replica.tuning.tail_entries.saturating_mul(factor);
            if let Some(upto) = checkpoint.and_then(|at| at.checked_sub(tail)) {
                // openraft clamps this to the last checkpoint it knows. If it has not seen this one
                // yet, the rest is purged after the next checkpoint.
                replica.purge_log(upto).await?;
            }
            Ok(())
        })
    }

    /// Purges the first entries, so that a new member gets a snapshot instead of the whole log. The
    /// state machine can pace a snapshot and report its progress; a replay runs at full speed.
    /// Best effort: a replay is correct too.
    pub fn purge_log_start(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.purged_index() > 0 || self.checkpoint().await.is_err() {
                return;
            }
            // Retry a few times, because openraft ignores a purge request until it has been told of
            // the checkpoint.
            for _ in 0..10 {
                if self.purged_index() > 0 || self.0.purge_log(1).await.is_err() {
                    return;
                }
                tokio::time::sleep(self.0.tuning.tick).await;
            }
        })
    }

    /// Purges the log up to an index, so that a follower that lacks it gets a snapshot. Best
    /// effort: repeat it until [`RaftGroup::purged_index`] shows the effect.
    pub fn purge_log(&self, upto: u64) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let is_idle = self.0.checkpointing.try_lock().is_ok();
            if is_idle && self.checkpoint().await.is_ok() {
                // An error means that the replica has stopped.
                let _ = self.0.purge_log(upto).await;
            }
        })
    }

    /// Transfers leadership to `to`. Does nothing unless this replica leads. It then refuses reads
    /// and proposals for the rest of the term, even if the transfer fails.
    pub fn transfer_leader(&self, to: ReplicaId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let term = {
                let metrics = self.0.metrics.borrow_watched();
                (metrics.state == ServerState::Leader).then_some(metrics.current_term)
            };
            if let Some(term) = term
                && to != self.0.id
            {
                self.0.clone().transfer_leader(term, to.0).await;
            }
        })
    }

    /// Starts an election unless a leader's lease is still valid. Does nothing for one lease after
    /// a restart, because a leader may still rely on an earlier lease grant of this replica.
    pub fn elect(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if clock::now() < self.0.votes_from {
                return;
            }
            let Some(_pending_vote) = self.0.admit_vote(clock::now()) else {
                return;
            };
            // An error means that the replica has stopped.
            let _ = self.0.raft.trigger().elect(true).await;
        })
    }

    /// Voters, by replica and process.
    pub fn members(&self) -> Members {
        let metrics = self.0.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.voter_ids().map(|id| (ReplicaId(id), process_of(membership, id))).collect()
    }

    /// Handles for fetching data from the other voters, for example to repair a page. If this
    /// replica is the only voter, it returns the learners instead, because after a failover they
    /// hold the only other copies.
    pub fn others(&self) -> Vec<ReplicaSource> {
        let mut all = self.members();
        if all.keys().eq([&self.0.id]) {
            all = self.learners();
        }
        let others = all.into_iter().filter(|(replica, _)| *replica != self.0.id);
        others.map(|(replica, process)| ReplicaSource::new(&self.0, replica, process)).collect()
    }

    /// A source for fetching state from a learner.
    pub fn learner(&self, replica: ReplicaId) -> Option<ReplicaSource> {
        self.learners().get(&replica).map(|process| ReplicaSource::new(&self.0, replica, *process))
    }

    /// Replicas that receive the log but have no vote.
    pub fn learners(&self) -> Members {
        let metrics = self.0.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.learner_ids().map(|id| (ReplicaId(id), process_of(membership, id))).collect()
    }

    /// The voter sets that each need a majority, as process ids. A membership change has two.
    pub fn quorum_sets(&self) -> Vec<BTreeSet<u32>> {
        let metrics = self.0.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let processes =
            |ids: &BTreeSet<u64>| ids.iter().map(|id| process_of(membership, *id)).collect();
        membership.get_joint_config().iter().map(processes).collect()
    }

    /// The voters and learners, or `None` while the membership is uncommitted or changing.
    pub fn settled_members(&self) -> Option<(Members, Members)> {
        let (changed, uniform, applied) = {
            let metrics = self.0.metrics.borrow_watched();
            let config = &metrics.membership_config;
            let uniform = config.membership().get_joint_config().len() == 1;
            (*config.log_id(), uniform, metrics.last_applied)
        };
        (uniform && changed.is_some() && changed <= applied)
            .then(|| (self.members(), self.learners()))
    }

    /// How many entries `replica` lags behind this leader; `None` if unknown.
    #[must_use]
    pub fn behind(&self, replica: ReplicaId) -> Option<u64> {
        let metrics = self.0.metrics.borrow_watched();
        let matching = matching(&metrics, replica.0)?;
        drop(metrics);
        let last = self.0.wal.group(self.0.group).last.map_or(0, |last| last.index);
        Some(last.saturating_sub(matching.index))
    }

    /// `Some` if this replica stopped because its group rolled back entries that it had applied.
    /// The replica must then be replaced.
    pub fn log_divergence(&self) -> Option<LogDivergence> {
        self.0.machine.applied_prefix().log_divergence()
    }

    /// Members that lost entries they had acknowledged to this leader. They cannot catch up in this
    /// term and may have forgotten a vote, so each must be replaced with a new replica.
    pub fn reverted_logs(&self) -> Vec<ReplicaId> {
        let metrics = self.0.metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return vec![];
        }
        let membership = metrics.membership_config.membership();
        let sure = self.0.reversions.sure(metrics.current_term).into_iter();
        sure.filter(|id| membership.get_node(id).is_some()).map(ReplicaId).collect()
    }

    /// Removes a learner. Returns when the change is committed.
    pub fn remove_learner(&self, replica: ReplicaId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let gone = ChangeMembers::RemoveNodes(BTreeSet::from([replica.0]));
            let result = self.0.raft.change_membership(gone, false).await;
            self.changed(result.err())
        })
    }

    /// Adds a learner, which starts to catch up. Returns when the change is committed.
    pub fn add_learner(
        &self,
        replica: ReplicaId,
        process: u32,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let result = self.0.raft.add_learner(replica.0, PeerNode { process }, false).await;
            self.changed(result.err())
        })
    }

    /// Replaces the voters with `voters`, which must already be members. The other voters leave the
    /// group. Returns when the change is committed.
    ///
    /// A leader never removes itself. If it is not in `voters`, it transfers leadership to one of
    /// them and returns `NotLeader`. The caller then retries on the new leader. If none of them
    /// votes yet, they first become voters beside the old ones.
    pub fn change_voters(
        &self,
        voters: BTreeSet<ReplicaId>,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            if !voters.contains(&self.0.id) {
                if self.successor(&voters).is_none() {
                    let both = self.members().into_keys().chain(voters.iter().copied()).collect();
                    self.commit_voters(both).await?;
                }
                return Err(self.hand_over(&voters).await);
            }
            self.commit_voters(voters).await
        })
    }

    async fn commit_voters(&self, voters: BTreeSet<ReplicaId>) -> Result<(), MembershipError> {
        let ids: BTreeSet<u64> = voters.into_iter().map(|r| r.0).collect();
        let result =
            self.0.raft.change_membership(ChangeMembers::ReplaceAllVoters(ids), false).await;
        self.changed(result.err())
    }

    /// The most up-to-date of `voters` that can be elected now.
    fn successor(&self, voters: &BTreeSet<ReplicaId>) -> Option<ReplicaId> {
        let metrics = self.0.metrics.borrow_watched();
        let configs = metrics.membership_config.get_joint_config();
        let eligible = voters.iter().filter(|id| configs.iter().all(|c| c.contains(&id.0)));
        eligible.max_by_key(|id| matching(&metrics, id.0)).copied()
    }

    /// Transfers leadership to one of `voters`, and returns the error for the caller: `NotLeader`,
    /// or `Refused` if none of them can take over.
    async fn hand_over(&self, voters: &BTreeSet<ReplicaId>) -> MembershipError {
        let Some(successor) = self.successor(voters) else { return MembershipError::Refused };
        let term = self.leader().term.0;
        let mut state = self.0.state.subscribe();
        self.transfer_leader(successor).await;
        let over = state.wait_for(|s| {
            !s.is_leader || s.leader.term.0 > term || s.status != GroupStatus::Running
        });
        // A failed transfer is not retried: heartbeats stop, and the group elects a leader when the
        // lease expires.
        let _ = tokio::time::timeout(self.0.tuning.lease() * 2, over).await;
        MembershipError::NotLeader(self.leader())
    }

    fn changed(
        &self,
        error: Option<openraft::errors::RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
    ) -> Result<(), MembershipError> {
        Err(match error {
            None => return Ok(()),
            Some(Fatal(_)) => MembershipError::Stopped,
            Some(APIError(refusal)) => match refusal {
                ClientWriteError::ForwardToLeader(_) => MembershipError::NotLeader(self.leader()),
                ClientWriteError::LogEntryDiscarded(_) => MembershipError::Unknown,
                ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_) => MembershipError::Refused,
            },
        })
    }

    /// Stops the replica and keeps its log and state. [`crate::RaftProcess::close_group`] also
    /// unregisters it.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.0.shutdown().await;
        })
    }
}
