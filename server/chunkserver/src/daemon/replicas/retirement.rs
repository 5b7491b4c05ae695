//! Delays the deletion of a replica until a remaining member has verified that it needs none of its
//! pages ([`crate::copyset::retirement`]).
//!
//! Invariant: nothing here deletes a replica. That requires an order from the MDS that arrives
//! after the check has finished.

use crate::copyset::CopysetFetch;
use crate::copyset::retirement::RetirementRequest;
use crate::store::error::Result;
use crate::store::{ChunkStoreError, CopysetStore};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ogee_common::id::{CopysetId, ReplicaId};
use ogee_raft::api::{FetchHandler, StateMachineError};
use ogee_raft::{GroupStatus, Members, RaftProcess};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Pause before asking again, after none of the remaining members could finish its check.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a member works on a retirement request before it replies "not now". This is shorter
/// than the caller's fetch timeout, after which the caller would suspect the connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// Serves retirement requests, and passes all other fetches to the store.
#[derive(Clone)]
pub(super) struct MemberFetch {
    pub(super) store: Arc<CopysetStore>,
    pub(super) process: Weak<RaftProcess>,
}

impl MemberFetch {
    async fn serve(self, request: RetirementRequest) -> Result<Bytes> {
        let id = self.store.id().0.into();
        let process = self.process.upgrade().ok_or(ChunkStoreError::Stopped)?;
        let group = process.group(id).ok_or(ChunkStoreError::Stopped)?;
        let is_running = group.state().borrow().status == GroupStatus::Running;
        let applied = self.store.state().applied_index();
        if !is_running || applied < request.applied && !group.has_caught_up().await {
            return Err(ChunkStoreError::Busy);
        }
        let leaving = process.source(id, request.replica, request.process);
        self.store.serve_retirement(&request, &leaving).await
    }
}

impl FetchHandler for MemberFetch {
    fn fetch(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes, StateMachineError>> {
        Box::pin(async move {
            let Some(request) = RetirementRequest::decode(&request) else {
                return CopysetFetch::new(self.store.clone()).fetch(request).await;
            };
            // An empty answer tells the caller to retry; the store has already recorded any fatal
            // error. The work runs in its own task and continues after the timeout, so that it
            // makes progress even when bad sectors make reads slow.
            let step = tokio::spawn(self.clone().serve(request));
            match tokio::time::timeout(ANSWER_TIMEOUT, step).await {
                Ok(Ok(Ok(answer))) => Ok(answer),
                _ => Ok(Bytes::new()),
            }
        })
    }
}

/// The check for one leaving replica. Dropping it cancels it.
struct Check {
    members: Members,
    task: JoinHandle<()>,
}

impl Drop for Check {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The checks for the replicas that leave this chunkserver.
#[derive(Default)]
pub(super) struct Retirements(BTreeMap<ReplicaId, Check>);

impl Retirements {
    /// Forgets the replicas that are no longer to be deleted.
    pub(super) fn retain(&mut self, is_leaving: impl Fn(ReplicaId) -> bool) {
        self.0.retain(|replica, _| is_leaving(*replica));
    }

    /// Whether one of `members` has confirmed that it needs none of the leaving replica's pages.
    /// Starts that check if it is not running yet.
    pub(super) fn is_done(
        &mut self,
        process: &RaftProcess,
        copyset: CopysetId,
        request: RetirementRequest,
        members: Members,
    ) -> bool {
        let replica = request.replica;
        if let Some(check) = self.0.get(&replica).filter(|check| check.members == members) {
            return check.task.is_finished();
        }
        tracing::info!(%copyset, %replica, "a replica is kept until another has verified its own pages");
        // Ask the newest member first, because it is the least likely to be removed next.
        let sources =
            members.iter().rev().map(|(id, on)| process.source(copyset.0.into(), *id, *on));
        let mut attempts: Vec<_> = sources.map(|member| (member, request)).collect();
        let task = tokio::spawn(async move {
            loop {
                for (member, request) in &mut attempts {
                    if request.complete(&*member).await {
                        return;
                    }
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        });
        self.0.insert(replica, Check { members, task });
        false
    }
}
