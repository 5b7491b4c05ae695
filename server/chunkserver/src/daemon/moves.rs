//! Carries out the membership changes that the MDS orders, for copysets that are led here.
//!
//! The MDS repeats an order in every heartbeat reply until it sees the effect, so each step follows
//! from the group's current state. Invariants: a replica becomes a voter only after catching up. At
//! most one step runs per copyset. A started change is finished before it is reversed, because a
//! group in joint consensus needs a majority of both configurations.

use super::copysets::HostedReplica;
use ogee_common::id::{CopysetId, ReplicaId};
use ogee_proto::mds;
use ogee_raft::MembershipError;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

/// A learner at most this many entries behind may become a voter.
const CAUGHT_UP_ENTRIES: u64 = 256;

/// The copysets with a step in progress.
#[derive(Debug, Default)]
pub(super) struct Moves(Mutex<HashSet<CopysetId>>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum MoveStep {
    /// Add the replica as a learner.
    Add,
    Vote(BTreeSet<ReplicaId>),
    /// Remove the learner.
    Remove,
    /// Wait: nothing to do, or not yet.
    Wait,
}

/// The membership of a group that is led here.
struct GroupMembership {
    voters: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    /// No membership change is in progress.
    settled: bool,
    /// Entries that the new replica lacks.
    behind: Option<u64>,
}

fn next(group: &GroupMembership, added: ReplicaId, removed: ReplicaId, cancel: bool) -> MoveStep {
    let mut after: BTreeSet<ReplicaId> =
        group.voters.iter().copied().filter(|r| *r != removed).collect();
    after.insert(added);
    if group.voters.contains(&added) {
        // The change has started or is complete. Finish it even if the move was cancelled.
        return if group.settled && !group.voters.contains(&removed) {
            MoveStep::Wait
        } else {
            MoveStep::Vote(after)
        };
    }
    match (cancel, group.learners.contains(&added)) {
        (true, true) => MoveStep::Remove,
        (true, false) => MoveStep::Wait,
        (false, false) => MoveStep::Add,
        (false, true) if group.behind.is_some_and(|n| n <= CAUGHT_UP_ENTRIES) => {
            MoveStep::Vote(after)
        }
        (false, true) => MoveStep::Wait,
    }
}

impl Moves {
    /// Takes the next step of an order, in a task of its own.
    pub(super) fn follow(self: &Arc<Self>, hosted: HostedReplica, order: &mds::MoveOrder) {
        let Some(added) = &order.added else { return };
        if !hosted.group.is_leader() || !self.0.lock().insert(hosted.copyset) {
            return;
        }
        let process = added.chunkserver;
        let this = self.clone();
        let added = ReplicaId(added.replica);
        let removed = ReplicaId(order.removed);
        let cancel = order.cancel;
        tokio::spawn(async move {
            let step = next(&state(&hosted, added), added, removed, cancel);
            if step != MoveStep::Wait {
                tracing::info!(copyset = %hosted.copyset, ?step, %added, %removed, "change of members");
            }
            if let Err(error) = take(&hosted, step, added, process).await {
                tracing::info!(copyset = %hosted.copyset, %error, "membership change failed; will retry");
            }
            this.0.lock().remove(&hosted.copyset);
        });
    }
}

fn state(hosted: &HostedReplica, added: ReplicaId) -> GroupMembership {
    GroupMembership {
        voters: hosted.group.members().into_keys().collect(),
        learners: hosted.group.learners().into_keys().collect(),
        settled: hosted.group.settled_members().is_some(),
        behind: hosted.group.behind(added),
    }
}

async fn take(
    hosted: &HostedReplica,
    step: MoveStep,
    added: ReplicaId,
    process: u32,
) -> Result<(), MembershipError> {
    match step {
        MoveStep::Add => {
            hosted.group.purge_log_start().await;
            hosted.group.add_learner(added, process).await
        }
        MoveStep::Vote(voters) => hosted.group.change_voters(voters).await,
        MoveStep::Remove => hosted.group.remove_learner(added).await,
        MoveStep::Wait => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().map(|id| ReplicaId(*id)).collect()
    }

    fn group(
        voters: &[u64],
        learners: &[u64],
        settled: bool,
        behind: Option<u64>,
    ) -> GroupMembership {
        GroupMembership { voters: set(voters), learners: set(learners), settled, behind }
    }

    #[test]
    fn each_step_follows_from_the_membership() {
        let step = |group, cancel| next(&group, ReplicaId(9), ReplicaId(2), cancel);
        let vote = MoveStep::Vote(set(&[1, 3, 9]));
        assert_eq!(step(group(&[1, 2, 3], &[], true, None), false), MoveStep::Add);
        assert_eq!(step(group(&[1, 2, 3], &[9], true, None), false), MoveStep::Wait);
        assert_eq!(
            step(group(&[1, 2, 3], &[9], true, Some(CAUGHT_UP_ENTRIES + 1)), false),
            MoveStep::Wait
        );
        assert_eq!(step(group(&[1, 2, 3], &[9], true, Some(3)), false), vote);
        for cancel in [false, true] {
            assert_eq!(
                step(group(&[1, 2, 3, 9], &[], false, Some(0)), cancel),
                vote,
                "between two configurations"
            );
            assert_eq!(
                step(group(&[1, 3, 9], &[], false, Some(0)), cancel),
                vote,
                "not committed yet"
            );
            assert_eq!(
                step(group(&[1, 3, 9], &[], true, Some(0)), cancel),
                MoveStep::Wait,
                "through"
            );
        }
        assert_eq!(step(group(&[1, 2, 3], &[9], true, Some(0)), true), MoveStep::Remove);
        assert_eq!(step(group(&[1, 2, 3], &[], true, None), true), MoveStep::Wait);
    }
}
