//! Installs another replica's snapshot and fetches its parts.
//!
//! The state machine installs the snapshot **before** openraft sees it; openraft only confirms it.
//! openraft treats a failed install as fatal, but ours fails whenever the sender disconnects. An
//! install may also take hours, which must not block openraft's state machine worker.
//!
//! Invariants: the installed state is committed, whoever sent it, and newer than the old state. A
//! replica runs one install at a time. [`crate::storage::repair`] handles a crash before the
//! confirmation.

use crate::api::{RaftSnapshot, SnapshotSource, StateMachineError};
use crate::codec::{self, SnapshotHeader, SnapshotPart};
use crate::limits::RAFT_FETCH_TIMEOUT;
use crate::own_log;
use crate::replica::Replica;
use crate::state::{GroupState, GroupStatus};
use crate::storage::machine::{InstallOutcome, MachineFault, SnapshotMarker};
use crate::transport::links::{Lane, Links};
use crate::types::{SnapshotMeta, log_id_at};
use bytes::Bytes;
use ogee_common::id::{ReplicaId, Term};
use ogee_network::link::Responder;
use ogee_proto::data::{Opcode, RaftHeader, Status};
use openraft::Snapshot;
use smallvec::SmallVec;
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// The maximum size of one fetch request that a replica sends while it installs a Raft snapshot.
const RAFT_FETCH_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Fetches parts of another replica's state, to install its snapshot or to repair local damage.
pub struct ReplicaSource {
    links: Arc<Links>,
    process: u32,
    group: u64,
    replica: u64,
    own: Weak<Replica>,
    /// For a snapshot: the sending leader's term, and a watch to detect a later term.
    sender_term: Option<(Term, watch::Receiver<GroupState>)>,
}

impl ReplicaSource {
    pub(crate) fn new(own: &Arc<Replica>, replica: ReplicaId, process: u32) -> Self {
        Self {
            links: own.links.clone(),
            process,
            group: own.group,
            replica: replica.0,
            own: Arc::downgrade(own),
            sender_term: None,
        }
    }

    /// A source for a caller that need not have an open replica of the group.
    pub(crate) fn of(links: Arc<Links>, group: u64, replica: ReplicaId, process: u32) -> Self {
        Self { links, process, group, replica: replica.0, own: Weak::new(), sender_term: None }
    }

    /// A source that fails once the sender's term is over. Otherwise a hung, deposed leader would
    /// block this replica, and also a new leader that needs it for a majority.
    fn leader(own: &Arc<Replica>, head: &SnapshotHeader) -> Self {
        let sender_term = Some((Term(head.vote.leader_id.term), own.state.subscribe()));
        Self { sender_term, ..Self::new(own, ReplicaId(head.sender_replica), head.sender_process) }
    }

    /// Resolves when the sender's term is over or this replica has stopped.
    async fn deposed(&self) {
        let Some((term, state)) = &self.sender_term else { return std::future::pending().await };
        // An error means that the replica is gone.
        let _ = state
            .clone()
            .wait_for(|now| now.leader.term > *term || now.status != GroupStatus::Running)
            .await;
    }
}

impl std::fmt::Debug for ReplicaSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplicaSource")
            .field("process", &self.process)
            .field("replica", &self.replica)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("a request of {0} bytes is too long")]
    TooLong(usize),
    #[error("the sender answered {0:?}")]
    Refused(Status),
    #[error("the sender did not answer in time")]
    Timeout,
    #[error("the sender no longer leads")]
    Deposed,
    #[error("the disk is full")]
    NoRoom,
}

fn failed(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> StateMachineError {
    StateMachineError { verb: "fetch snapshot part", source: source.into() }
}

impl SnapshotSource for ReplicaSource {
    async fn fetch(&self, request: Bytes) -> Result<Bytes, StateMachineError> {
        if request.len() > RAFT_FETCH_REQUEST_BYTES_MAX {
            return Err(failed(FetchError::TooLong(request.len())));
        }
        if let Some(own) = self.own.upgrade() {
            if self.sender_term.is_some() && own.machine.room.refuses_snapshot() {
                return Err(failed(FetchError::NoRoom));
            }
            own.keep_in_step();
        }
        let link = self.links.acquire(self.process, Lane::Fetch).await.map_err(failed)?;
        let head =
            RaftHeader { group: self.group, target: self.replica, message: request }.encode();
        let answer = tokio::select! {
            biased;
            () = self.deposed() => return Err(failed(FetchError::Deposed)),
            answer = link.call(Opcode::FetchPages, &head, SmallVec::new()) => answer,
            () = link.overdue(RAFT_FETCH_TIMEOUT), if self.sender_term.is_none() => {
                return Err(failed(FetchError::Timeout));
            }
        };
        let frame = answer.map_err(failed)?;
        match Status::parse(frame.header.status) {
            Status::Ok => {}
            status => return Err(failed(FetchError::Refused(status))),
        }
        let payload = frame.payload();
        codec::decode_fetch_reply(frame.op_header(), &payload).map_err(failed)?;
        Ok(payload)
    }
}

/// Clears the `installing` flag on drop.
struct InstallGuard(Arc<Replica>);

impl InstallGuard {
    fn begin(replica: &Arc<Replica>) -> Option<Self> {
        let is_first = replica.installing.send_if_modified(|on| !std::mem::replace(on, true));
        is_first.then(|| Self(replica.clone()))
    }
}

impl Drop for InstallGuard {
    fn drop(&mut self) {
        self.0.installing.send_replace(false);
    }
}

/// Receives one part of a leader's snapshot, and installs the snapshot after the last part. Replies
/// with this replica's vote.
pub(crate) async fn receive(replica: Arc<Replica>, part: SnapshotPart, responder: Responder) {
    let head = part.head().clone();
    let known = replica.vote();
    if known > head.vote {
        return responder.send(Status::Ok, &codec::encode_vote_only(&known), Bytes::new());
    }
    // Refuse at the first part, so that the leader does not send the others in vain.
    if *replica.installing.borrow() {
        return responder.status(Status::Overloaded);
    }
    let added = replica.manifest.lock().add(part);
    let snapshot = match added {
        Ok(Some(snapshot)) => snapshot,
        Ok(None) => {
            return responder.send(Status::Ok, &codec::encode_vote_only(&known), Bytes::new());
        }
        Err(error) => {
            let group = replica.group;
            tracing::warn!(target: "controlpath", group, %error, "raft snapshot must start again");
            return responder.bad_request(&error);
        }
    };
    let term_ends = replica.machine.term_ends(&snapshot).await;
    if own_log::settle(&replica, head.vote, &term_ends).await.is_err() {
        return responder.status(Status::DiskFailed);
    }
    let Some(installing) = InstallGuard::begin(&replica) else {
        return responder.status(Status::Overloaded);
    };
    let group = replica.group;
    let result = install(&replica, &head, snapshot).await;
    drop(installing);
    match result {
        Ok(vote) => responder.send(Status::Ok, &vote, Bytes::new()),
        Err(error) if error.is_change_of_leader() => {
            let from = head.sender_process;
            tracing::info!(target: "controlpath", group, from, "raft snapshot given up: its sender no longer leads");
            responder.status(Status::NotReady);
        }
        Err(error) => {
            tracing::warn!(
                target: "controlpath",
                group,
                from = head.sender_process,
                error = &error as &dyn std::error::Error,
                "raft snapshot was not installed"
            );
            responder.status(Status::NotReady);
        }
    }
}

/// Why an installation failed. The leader tries again.
#[derive(Debug, thiserror::Error)]
enum InstallError {
    #[error("install raft snapshot")]
    Machine(#[source] MachineFault),
    #[error("confirm raft snapshot")]
    Raft(#[source] openraft::errors::Fatal<crate::types::TypeConfig>),
    #[error("the snapshot contradicts what is committed here")]
    Contradiction,
    #[error("the snapshot has no position")]
    Empty,
}

impl InstallError {
    /// Whether the install failed because its sender no longer leads. That also happens in a
    /// healthy cluster, because the MDS moves leaders.
    fn is_change_of_leader(&self) -> bool {
        std::iter::successors(std::error::Error::source(self), |&cause| cause.source())
            .any(|cause| matches!(cause.downcast_ref(), Some(FetchError::Deposed)))
    }
}

async fn install(
    replica: &Arc<Replica>,
    head: &SnapshotHeader,
    snapshot: RaftSnapshot,
) -> Result<Bytes, InstallError> {
    let last = snapshot.applied.pos.map(log_id_at).ok_or(InstallError::Empty)?;
    // Refuse a snapshot that contradicts entries known to be committed here. Check the state
    // machine's position as well as openraft's, because on the fast path a former leader may have
    // applied entries that openraft does not know to be committed.
    let known = [replica.committed(), replica.machine.applied().await];
    if known.into_iter().flatten().any(|at| last > at && last.index <= at.index) {
        return Err(InstallError::Contradiction);
    }
    let fault = |e: codec::CodecError| InstallError::Machine(e.into());
    let membership =
        codec::decode_stored_membership(&snapshot.applied.membership).map_err(fault)?;
    let source = ReplicaSource::leader(replica, head);
    let done = replica.machine.install(snapshot, source).await.map_err(InstallError::Machine)?;
    if done == InstallOutcome::Now {
        tracing::info!(target: "controlpath", group = replica.group, index = last.index, "raft snapshot installed");
    }
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: membership };
    let confirmed = Snapshot { meta, snapshot: SnapshotMarker };
    let _pending_vote = replica.authorized();
    // Wait until the core has processed the deferred entries. Snapshots reach it on a separate
    // channel, and would otherwise overtake them.
    replica.raft.with_raft_state(|_| ()).await.map_err(InstallError::Raft)?;
    let answer = replica.raft.install_full_snapshot(head.vote, confirmed).await;
    Ok(codec::encode_vote_only(&answer.map_err(InstallError::Raft)?.vote))
}
