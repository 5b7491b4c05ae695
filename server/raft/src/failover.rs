//! Lets one of two voters continue alone, in a term that an arbiter has granted to it.
//!
//! The arbiter acts as the leader of that term. It appends one entry to one replica: a membership
//! in which only that replica votes. `docs/internals/two-replicas.md` has the argument.
//!
//! Invariants: the replica checks its log only after it has durably left all earlier terms. It
//! leads only after its last lease grant has ended. A later term voids the grant permanently.

use crate::replica::Replica;
use crate::state::MembershipError;
use crate::types::{AppendRequest, AppendResponse, Entry, LogId, Membership, Vote, needs_voter};
use ogee_common::id::Term;
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet};

/// The replica id under which the arbiter acts as the leader of the term that it has granted. No
/// real replica has this id.
const ARBITER: u64 = 0;

/// See [`crate::RaftGroup::fail_over`].
pub(crate) async fn run(replica: &Replica, Term(term): Term) -> Result<(), MembershipError> {
    let vote = Vote::new_committed(term, ARBITER);
    // Move the replica into the arbiter's term with an empty append. Skip this on a retry, because
    // each append starts a new lease and would postpone the election.
    if replica.vote() != vote {
        append(replica, vote, None, vec![]).await?;
    }
    let log = replica.raft.with_raft_state(|state| {
        (state.log_ids.last().copied(), state.membership_state.effective().membership().clone())
    });
    let (last, members) = log.await.map_err(|_| MembershipError::Stopped)?;
    let last = last.ok_or(MembershipError::Refused)?;
    if last.leader_id.term == term {
        return Ok(());
    }
    if last.leader_id.term > term || !needs_voter(&members, replica.id.0) {
        return Err(MembershipError::Refused);
    }
    let nodes: BTreeMap<_, _> = members.nodes().map(|(id, node)| (*id, *node)).collect();
    let alone = Membership::new(vec![BTreeSet::from([replica.id.0])], nodes);
    let payload = EntryPayload::Membership(alone.map_err(|_| MembershipError::Refused)?);
    let entry = Entry { log_id: LogId::new(term.into(), last.index + 1), payload };
    append(replica, vote, Some(last), vec![entry]).await?;
    // There is no other candidate, so the election needs no random delay after the lease.
    replica.timer.suspect(0);
    Ok(())
}

async fn append(
    replica: &Replica,
    vote: Vote,
    prev_log_id: Option<LogId>,
    entries: Vec<Entry>,
) -> Result<(), MembershipError> {
    let _pending_vote = replica.authorized();
    let request = AppendRequest { vote, prev_log_id, entries, leader_commit: None };
    match replica.raft.append_entries(request).await {
        Ok(AppendResponse::Success) => {
            replica.timer.heard();
            Ok(())
        }
        Ok(_) => Err(MembershipError::Refused),
        Err(_) => Err(MembershipError::Stopped),
    }
}
