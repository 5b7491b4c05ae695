//! Handles requests from other replicas, in arrival order, on the connection's task. Invariants:
//! - AppendEntries reach openraft in that order: each is queued or deferred
//!   ([`crate::steady::deferred`]) before the call returns.
//! - A frame for another replica of the group is refused, so a stale address never reaches a new
//!   incarnation.
//! - No vote request reaches openraft while a leader may rely on a lease grant that openraft does
//!   not know: one made before a restart or in reply to a heartbeat ([`crate::election::grants`]).
//! - Entries that do not fit on a full disk are refused, and the leader resends them. An append
//!   that waited for space would block the purges that free it. Replies to appends and votes say
//!   whether the disk is full ([`crate::transport::full_followers`]).

use crate::api::{FETCH_REPLY_BYTES_MAX, FetchHandler};
use crate::codec;
use crate::election::grants::PendingVote;
use crate::follower_reads;
use crate::poll_once;
use crate::replica::Replica;
use crate::snapshot;
use crate::state::FailureCause;
use crate::types::{AppendRequest, AppendResponse, VoteRequest, VoteResponse};
use bytes::Bytes;
use ogee_common::clock::{self, Instant};
use ogee_network::link::Responder;
use ogee_proto::data::{Opcode, RaftHeader, Status};
use ogee_wal::WalErrorKind;
use std::sync::Arc;

pub(crate) fn dispatch(
    replica: &Arc<Replica>,
    opcode: Opcode,
    head: RaftHeader,
    payload: Bytes,
    responder: Responder,
) {
    if head.target != replica.id.0 {
        return responder.status(Status::UnknownCopyset);
    }
    let bypass = replica.bypass.as_deref();
    match opcode {
        Opcode::RaftAppend | Opcode::RaftAppendToReserve => {
            match codec::decode_append(&head.message, &payload, bypass) {
                Ok(request) => {
                    let is_needed = opcode == Opcode::RaftAppendToReserve;
                    let is_refused = has_no_room(replica, &request, is_needed, payload.len());
                    let responder = responder.with_backpressure(replica.machine.room.is_full());
                    if is_refused {
                        replica.heard(&request.vote);
                        return responder.status(Status::NoSpace);
                    }
                    append(replica, request, responder);
                }
                Err(codec::CodecError::Checksum) => {
                    let group = replica.group;
                    tracing::warn!(target: "datapath", group, "the leader's entries arrived damaged");
                    responder.status(Status::PayloadChecksum);
                }
                Err(error) => refuse(replica, opcode, &error, responder),
            }
        }
        Opcode::RaftVote => vote(replica, &head.message, VoteKind::Binding, responder),
        Opcode::RaftPreVote => vote(replica, &head.message, VoteKind::Probe, responder),
        Opcode::RaftTransfer => transfer(replica, &head.message, responder),
        Opcode::RaftSnapshot if replica.machine.room.refuses_snapshot() => {
            responder.status(Status::NoSpace);
        }
        Opcode::RaftSnapshot => match codec::SnapshotPart::decode(&head.message, payload) {
            Ok(part) => {
                tokio::spawn(snapshot::receive(replica.clone(), part, responder));
            }
            Err(error) => refuse(replica, opcode, &error, responder),
        },
        Opcode::RaftReadLease => match codec::ReadLeaseRequest::decode(&head.message) {
            Ok(request) => match follower_reads::grant(replica, request) {
                Some(lease) => responder.send(Status::Ok, &lease.encode(), Bytes::new()),
                None => responder.status(Status::NotReady),
            },
            Err(error) => refuse(replica, opcode, &error, responder),
        },
        Opcode::RaftReadFloor => match codec::ReadFloor::decode(&head.message) {
            Ok(floor) => {
                replica.held_lease.lock().raise_floor(floor);
                responder.status(Status::Ok);
            }
            Err(error) => refuse(replica, opcode, &error, responder),
        },
        Opcode::FetchPages => fetch(replica, head.message, responder),
        other => responder.bad_request(&format_args!("{other:?} is not a Raft request")),
    }
}

fn refuse(replica: &Replica, opcode: Opcode, error: &codec::CodecError, responder: Responder) {
    tracing::warn!(target: "datapath", group = replica.group, ?opcode, %error, "malformed raft message");
    responder.bad_request(error);
}

/// Sends the core's reply. An error means that the replica has stopped.
fn answer<T, E>(responder: Responder, result: Result<T, E>, encode: fn(&T) -> Bytes) {
    match result {
        Ok(reply) => responder.send(Status::Ok, &encode(&reply), Bytes::new()),
        Err(_) => responder.status(Status::DiskFailed),
    }
}

/// Whether the log or the state machine lacks the space for these entries.
fn has_no_room(replica: &Replica, request: &AppendRequest, is_needed: bool, bytes: usize) -> bool {
    let log_end = || replica.wal.group(replica.group).last.map_or(0, |last| last.index);
    !request.entries.is_empty()
        && (replica.wal.admit(bytes).is_err_and(|e| e.kind() == WalErrorKind::NoSpace)
            || replica.machine.room.refuses(request, is_needed, log_end))
}

fn append(replica: &Arc<Replica>, request: AppendRequest, responder: Responder) {
    if let Err(why) =
        replica.machine.applied_prefix().check_append(&request, &replica.wal, replica.group)
    {
        tokio::spawn(replica.fail(FailureCause::LogDivergence(why)));
        return responder.status(Status::DiskFailed);
    }
    let term = request.vote.leader_id.term;
    let arrival = replica.heard(&request.vote);
    if !replica.is_running() {
        return responder.status(Status::DiskFailed);
    }
    let follows = || !replica.lazy.is_in_step() && replica.grants.renew(term, clock::now());
    let for_core = match &replica.deferred {
        Some(deferred) => deferred.receive(request, follows, responder),
        None => Ok(Some((request, responder))),
    };
    let (request, responder) = match for_core {
        Ok(Some(for_core)) => for_core,
        Ok(None) => return,
        Err(broken) => {
            tokio::spawn(replica.fail(FailureCause::Invariant(broken)));
            return;
        }
    };
    let raft = replica.raft.clone();
    let grants = replica.grants.clone();
    let reply = move |result: Result<AppendResponse, _>, responder: Responder| {
        if result.as_ref().is_ok_and(|reply| !matches!(reply, AppendResponse::HigherVote(_))) {
            grants.accepted(term, arrival);
        }
        answer(responder, result, codec::encode_append_reply);
    };
    match poll_once::start(async move { raft.append_entries(request).await }) {
        Ok(result) => reply(result, responder),
        Err(pending) => {
            tokio::spawn(async move { reply(pending.await, responder) });
        }
    }
}

/// A real vote or a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VoteKind {
    Binding,
    Probe,
}

fn vote(replica: &Arc<Replica>, message: &[u8], kind: VoteKind, responder: Responder) {
    let request = match codec::decode_vote(message) {
        Ok(request) => request,
        Err(error) => return refuse(replica, Opcode::RaftVote, &error, responder),
    };
    let responder = responder.with_backpressure(replica.machine.room.is_full());
    let now = clock::now();
    // Just after a restart, refuse to vote, because we may have granted a lease before it. A
    // leadership transfer is exempt, because the leader that holds that lease has requested the
    // election itself.
    if !request.leadership_transfer && now < replica.votes_from {
        return responder.status(Status::NotReady);
    }
    let Some(pending_vote) = let_through(replica, &request, now) else {
        let refusal = VoteResponse::new(replica.vote(), None, false);
        return responder.send(Status::Ok, &codec::encode_vote_reply(&refusal), Bytes::new());
    };
    let replica = replica.clone();
    if kind == VoteKind::Probe {
        // A pre-vote never changes the core's vote.
        drop(pending_vote);
        tokio::spawn(async move {
            answer(responder, replica.raft.pre_vote(request).await, codec::encode_vote_reply);
        });
        return;
    }
    replica.timer.asked();
    let mut pending_vote = pending_vote.over(request.vote.leader_id.term);
    tokio::spawn(async move {
        let Ok(reply) = replica.raft.vote(request).await else {
            return responder.status(Status::DiskFailed);
        };
        if !reply.vote_granted {
            pending_vote.refused();
        }
        drop(pending_vote);
        responder.send(Status::Ok, &codec::encode_vote_reply(&reply), Bytes::new());
    });
}

/// Decides whether a vote request may be passed to openraft's core. Returns `None` while a lease is
/// valid that this replica granted in reply to a coalesced heartbeat, because the core does not
/// know of such leases.
fn let_through(replica: &Arc<Replica>, request: &VoteRequest, now: Instant) -> Option<PendingVote> {
    if request.leadership_transfer {
        return Some(replica.authorized());
    }
    if replica.leads_surely(now) {
        return None;
    }
    replica.admit_vote(now)
}

fn transfer(replica: &Arc<Replica>, message: &[u8], responder: Responder) {
    let request = match codec::decode_transfer(message) {
        Ok(request) => request,
        Err(error) => return refuse(replica, Opcode::RaftTransfer, &error, responder),
    };
    let raft = replica.raft.clone();
    let pending_vote = replica.authorized();
    tokio::spawn(async move {
        let result = raft.handle_transfer_leader(request).await;
        drop(pending_vote);
        answer(responder, result, codec::encode_transfer_reply);
    });
}

fn fetch(replica: &Arc<Replica>, request: Bytes, responder: Responder) {
    replica.keep_in_step();
    replica.deliver_deferred();
    let catch_up = replica.catch_up.clone();
    let sent = move |bytes| catch_up.pace.note_fetch(bytes, catch_up.is_active());
    serve_fetch(replica.group, replica.fetch.clone(), request, responder, sent);
}

/// Serves another replica's fetch request with `handler`, and calls `sent` with the size of the
/// reply in bytes.
pub(crate) fn serve_fetch(
    group: u64,
    handler: Arc<dyn FetchHandler>,
    request: Bytes,
    responder: Responder,
    sent: impl FnOnce(usize) + Send + 'static,
) {
    tokio::spawn(async move {
        match handler.fetch(request).await {
            Ok(part) if part.len() > FETCH_REPLY_BYTES_MAX => {
                tracing::error!(target: "controlpath", group, bytes = part.len(), "part is too long");
                responder.status(Status::BadRequest);
            }
            Ok(part) => {
                sent(part.len());
                responder.send(Status::Ok, &codec::encode_fetch_reply(&part), part);
            }
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(target: "controlpath", group, error, "cannot serve a fetch");
                responder.status(Status::NotReady);
            }
        }
    });
}
