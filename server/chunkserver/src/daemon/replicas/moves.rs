//! Carries out the membership changes that the MDS orders, for copysets that are led here.
//!
//! The MDS repeats an order in every heartbeat reply until it sees the effect, so each step follows
//! from the group's current state. Invariants: a replica becomes a voter only after catching up. At
//! most one step runs per copyset. A started change is finished before it is reversed, because a
//! group in joint consensus needs a majority of both configurations. A change begins only if a
//! majority of the new voters answers, because the group would otherwise lose its quorum.

use super::copysets::{Copysets, HostedReplica};
use crate::copyset::retirement::RetirementRequest;
use ogee_common::id::{CopysetId, ReplicaId, Term};
use ogee_proto::mds;
use ogee_raft::MembershipError;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A learner at most this many entries behind may become a voter.
const CAUGHT_UP_ENTRIES: u64 = 256;

#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// The copysets with a step in progress.
    stepping: Mutex<HashSet<CopysetId>>,
    /// The copysets with a failover in progress. They are tracked apart from `stepping`, because a
    /// failover must not wait for a step that is itself waiting for the dead replica.
    failing_over: Mutex<HashSet<CopysetId>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum MoveStep {
    /// Add the replica as a learner.
    Add {
        replica: ReplicaId,
        process: u32,
    },
    Vote(BTreeSet<ReplicaId>),
    /// Remove the learner.
    Remove(ReplicaId),
    /// Wait: nothing to do, or not yet.
    Wait,
}

/// The membership of a group that is led here.
struct GroupMembership {
    voters: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    /// No membership change is in progress.
    settled: bool,
    /// The members that answer and have caught up.
    current: BTreeSet<ReplicaId>,
}

fn next(group: &GroupMembership, order: &mds::MoveOrder) -> MoveStep {
    let mut after = group.voters.clone();
    after.remove(&ReplicaId(order.removed));
    after.extend(order.added.as_ref().map(|added| ReplicaId(added.replica)));
    let has_majority = 2 * after.intersection(&group.current).count() > after.len();
    let is_due = match &order.added {
        // For a plain removal, require exactly the voters that the order expects. The MDS may
        // choose a different replica to remove while an earlier removal is still running, and only
        // one of the two may leave.
        None => {
            has_majority && group.voters == order.members.iter().map(|r| ReplicaId(*r)).collect()
        }
        // The change has started or is complete. Finish it even if the move was cancelled.
        Some(added) if group.voters.contains(&ReplicaId(added.replica)) => {
            !group.settled || group.voters != after
        }
        Some(added) => {
            let replica = ReplicaId(added.replica);
            match (order.cancel, group.learners.contains(&replica)) {
                (true, true) => return MoveStep::Remove(replica),
                (true, false) => false,
                (false, false) => return MoveStep::Add { replica, process: added.chunkserver },
                (false, true) => has_majority && group.current.contains(&replica),
            }
        }
    };
    if is_due { MoveStep::Vote(after) } else { MoveStep::Wait }
}

impl Moves {
    /// Makes a replica its group's only voter, in a task of its own. It need not lead.
    pub(crate) fn fail_over(self: &Arc<Self>, copysets: &Copysets, order: &mds::Failover) {
        let copyset = CopysetId(order.copyset);
        let term = Term(order.term);
        let is_named = |h: &HostedReplica| h.replica.0 == order.replica && !h.has_failed();
        let Some(hosted) = copysets.get(copyset).filter(is_named) else { return };
        if !self.failing_over.lock().insert(copyset) {
            return;
        }
        if hosted.group.leader().term < term {
            tracing::warn!(%copyset, "the other replica does not answer; this one continues alone");
        }
        let this = self.clone();
        tokio::spawn(async move {
            if let Err(error) = hosted.group.fail_over(term).await {
                tracing::info!(%copyset, %error, "no failover: the group has changed meanwhile");
            }
            this.failing_over.lock().remove(&copyset);
        });
    }

    /// Takes the next step of an order, in a task of its own.
    pub(crate) fn follow(
        self: &Arc<Self>,
        copysets: &Copysets,
        hosted: HostedReplica,
        order: &mds::MoveOrder,
    ) {
        hosted.ordered_at.store(order.conf_epoch, Ordering::Relaxed);
        if !hosted.group.is_leader() || !self.stepping.lock().insert(hosted.copyset) {
            return;
        }
        let this = self.clone();
        let order = order.clone();
        let job = copysets.step("moves", hosted.copyset);
        tokio::spawn(async move {
            let mut step = next(&state(&hosted), &order);
            if matches!(step, MoveStep::Vote(_)) {
                let is_ready = repair_from_leaving(&hosted, &order).await;
                step = if is_ready { next(&state(&hosted), &order) } else { MoveStep::Wait };
            }
            if step != MoveStep::Wait {
                tracing::info!(copyset = %hosted.copyset, ?step, "change of members");
            }
            if let Err(error) = job.end(take(&hosted, step).await) {
                tracing::info!(copyset = %hosted.copyset, %error, "membership change failed; will retry");
            }
            this.stepping.lock().remove(&hosted.copyset);
        });
    }
}

/// Tells the new replica to repair its damaged pages from the replica that it replaces, because the
/// operator may remove that disk once the move has ended. Returns whether the move may continue.
async fn repair_from_leaving(hosted: &HostedReplica, order: &mds::MoveOrder) -> bool {
    let group = &hosted.group;
    let replica = ReplicaId(order.removed);
    let is_current = state(hosted).current.contains(&replica);
    let process = group.members().get(&replica).copied().filter(|_| is_current);
    let learner = order.added.as_ref().and_then(|added| group.learner(ReplicaId(added.replica)));
    let (Some(process), Some(learner)) = (process, learner) else { return true };
    let mut request =
        RetirementRequest { replica, process, applied: 0, known_damage_only: true, after: None };
    request.complete(&learner).await
}

fn state(hosted: &HostedReplica) -> GroupMembership {
    let group = &hosted.group;
    let voters: BTreeSet<ReplicaId> = group.members().into_keys().collect();
    let learners: BTreeSet<ReplicaId> = group.learners().into_keys().collect();
    let is_current = |r: &ReplicaId| {
        *r == hosted.replica
            || group.hears(*r) && group.behind(*r).is_some_and(|n| n <= CAUGHT_UP_ENTRIES)
    };
    let current = voters.union(&learners).copied().filter(is_current).collect();
    GroupMembership { voters, learners, settled: group.settled_members().is_some(), current }
}

async fn take(hosted: &HostedReplica, step: MoveStep) -> Result<(), MembershipError> {
    match step {
        MoveStep::Add { replica, process } => {
            hosted.group.purge_log_start().await;
            hosted.group.add_learner(replica, process).await
        }
        MoveStep::Vote(voters) => hosted.group.change_voters(voters).await,
        MoveStep::Remove(replica) => hosted.group.remove_learner(replica).await,
        MoveStep::Wait => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::MoveStep::{Add, Remove, Vote, Wait};
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().map(|id| ReplicaId(*id)).collect()
    }

    fn group(voters: &[u64], learners: &[u64], current: &[u64]) -> GroupMembership {
        let [voters, learners, current] = [voters, learners, current].map(set);
        GroupMembership { voters, learners, settled: true, current }
    }

    fn add_nine(removed: u64, cancel: bool) -> mds::MoveOrder {
        let added = Some(mds::Replica { replica: 9, chunkserver: 4, ..Default::default() });
        mds::MoveOrder { added, removed, cancel, ..Default::default() }
    }

    #[test]
    fn each_step_follows_from_the_membership() {
        let step = |group, cancel| next(&group, &add_nine(2, cancel));
        let replica = ReplicaId(9);
        let vote = Vote(set(&[1, 3, 9]));
        assert_eq!(step(group(&[1, 2, 3], &[], &[1, 3]), false), Add { replica, process: 4 });
        assert_eq!(step(group(&[1, 2, 3], &[9], &[1, 3]), false), Wait);
        assert_eq!(step(group(&[1, 2, 3], &[9], &[1, 3, 9]), false), vote);
        let changing = |ids: &[u64]| GroupMembership { settled: false, ..group(ids, &[], &[]) };
        for cancel in [false, true] {
            assert_eq!(step(changing(&[1, 2, 3, 9]), cancel), vote, "between two configurations");
            assert_eq!(step(changing(&[1, 3, 9]), cancel), vote, "not committed yet");
            assert_eq!(step(group(&[1, 3, 9], &[], &[]), cancel), Wait, "through");
            assert_eq!(step(group(&[2, 9], &[], &[]), cancel), Vote(set(&[9])), "a sole replica");
        }
        assert_eq!(step(group(&[1, 2, 3], &[9], &[1, 3, 9]), true), Remove(replica));
        assert_eq!(step(group(&[1, 2, 3], &[], &[]), true), Wait);
    }

    #[test]
    fn a_group_grows_only_by_a_replica_that_answers() {
        let step = |group| next(&group, &add_nine(0, false));
        assert_eq!(step(group(&[1], &[9], &[1])), Wait);
        assert_eq!(step(group(&[1], &[9], &[1, 9])), Vote(set(&[1, 9])));
        assert_eq!(step(group(&[1, 9], &[], &[1, 9])), Wait);
    }

    #[test]
    fn a_removal_takes_one_replica_and_leaves_a_majority() {
        let order = mds::MoveOrder { removed: 3, members: vec![1, 2, 3], ..Default::default() };
        assert_eq!(next(&group(&[1, 2, 3], &[], &[1, 2]), &order), Vote(set(&[1, 2])));
        assert_eq!(next(&group(&[1, 2, 3], &[], &[1, 3]), &order), Wait, "2 has just died");
        assert_eq!(next(&group(&[1, 3], &[], &[1, 3]), &order), Wait, "another has left");
    }
}
