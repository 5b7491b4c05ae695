//! Admits a command and routes it: to openraft's core, or into a reserved log slot.
//!
//! Invariant: proposals enter the log in the order of the calls, or not at all.

use crate::api::{Proposed, RaftError};
use crate::budget::ProposalPermit;
use crate::limits::RAFT_COMMAND_BYTES_MAX;
use crate::poll_once;
use crate::replica::Replica;
use crate::state::{FailureCause, GroupStatus};
use crate::steady::leader::Outcome;
use crate::steady::proposals::Proposals;
use crate::types::{Command, TypeConfig, pos_of};
use bytes::Bytes;
use futures_util::StreamExt as _;
use ogee_common::id::Term;
use ogee_wal::WalErrorKind;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// A command that waits for its outcome.
pub(crate) enum QueuedProposal {
    Slot(oneshot::Receiver<Outcome>),
    Core(oneshot::Receiver<ClientWriteResult<TypeConfig>>, ProposalPermit),
}

/// Queues a command. After an error, nothing was proposed.
pub(crate) fn queue(
    replica: &Replica,
    command: Bytes,
    expected_term: Option<Term>,
) -> Result<QueuedProposal, RaftError> {
    if command.len() > RAFT_COMMAND_BYTES_MAX {
        return Err(RaftError::TooLong);
    }
    replica.wal.admit(command.len()).map_err(|error| match error.kind() {
        WalErrorKind::NoSpace => RaftError::NoSpace,
        _ => RaftError::Stopped,
    })?;
    replica.check_disk()?;
    let permit = replica.budget.take(command.len()).ok_or(RaftError::Overloaded)?;
    replica.lazy.proposed(command.len());
    if let Some(proposals) = &replica.proposals {
        return Ok(QueuedProposal::Slot(proposals.queue(command, expected_term, permit)));
    }
    if !replica.is_running() {
        return Err(RaftError::Stopped);
    }
    let (responder, result) = ProgressResponder::complete_only();
    let mut request = replica.raft.write(Command::from(command)).responder(responder);
    if let Some(term) = expected_term {
        request = request.with_leader(term.0);
    }
    // A single poll puts the request into the queue of openraft's core, which keeps proposals in
    // call order. If the queue is full, the proposal is refused.
    match poll_once::ready(request.into_future()) {
        Some(Ok(())) => Ok(QueuedProposal::Core(result, permit)),
        Some(Err(_)) => Err(RaftError::Stopped),
        None => Err(RaftError::Overloaded),
    }
}

impl QueuedProposal {
    pub(crate) async fn outcome(self, replica: &Replica) -> Outcome {
        // `lazy.watch` passes the reply through unchanged. It measures the latency, and stops
        // delaying entries for a follower if the reply is late.
        match self {
            Self::Slot(reply) => replica.lazy.watch(reply).await.unwrap_or(Err(RaftError::Unknown)),
            Self::Core(result, _permit) => match replica.lazy.watch(result).await {
                Ok(Ok(done)) => {
                    let reply = done.data.ok_or(RaftError::Unknown)?.into();
                    Ok(Proposed { pos: pos_of(&done.log_id), reply })
                }
                Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(replica.refused(&to)),
                // Another leader has replaced the entry here, or the core has stopped.
                Ok(Err(_)) | Err(_) => Err(RaftError::Unknown),
            },
        }
    }
}

/// If reserved slots are enabled, starts their two background tasks: one reserves log slots, and
/// the other applies committed entries. Both end when the replica stops.
pub(crate) fn start_slot_tasks(replica: &Arc<Replica>) {
    let Some(proposals) = replica.proposals.clone() else { return };
    let applying = proposals.clone().apply_committed(replica.machine.clone());
    let weak = Arc::downgrade(replica);
    tokio::spawn(async move { fail(&weak, applying.await).await });

    let mut state = replica.state.subscribe();
    let weak = Arc::downgrade(replica);
    tokio::spawn(async move {
        let failure = tokio::select! {
            biased;
            _ = state.wait_for(|state| state.status != GroupStatus::Running) => None,
            failure = reserve_slots(&proposals, &weak) => failure,
        };
        proposals.stop();
        fail(&weak, failure).await;
    });
}

/// Asks the core for slots whenever proposals wait. Ends with `None` when the core has stopped.
async fn reserve_slots(
    proposals: &Arc<Proposals>,
    replica: &Weak<Replica>,
) -> Option<FailureCause> {
    loop {
        let slots = match proposals.slots_wanted().await {
            Ok(count) => std::iter::repeat_n(Command::RESERVED, count),
            Err(failure) => return Some(failure),
        };
        let replica = replica.upgrade()?;
        let mut results = replica.raft.client_write_many(slots).await.ok()?;
        // Wait until the slots are reserved or openraft's core replies. The core normally replies
        // only after the slots are committed, so a reply that comes first is a refusal.
        let result = tokio::select! {
            biased;
            () = proposals.until_reserved() => continue,
            result = results.next() => result?.ok()?,
        };
        if let Err(ClientWriteError::ForwardToLeader(to)) = result {
            proposals.refuse_queued(replica.refused(&to));
        }
    }
}

async fn fail(replica: &Weak<Replica>, failure: Option<FailureCause>) {
    if let Some((replica, why)) = replica.upgrade().zip(failure) {
        replica.fail(why).await;
    }
}
