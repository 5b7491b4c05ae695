//! Applies a follower's own log before a snapshot replaces it.
//!
//! After a restart, a follower does not know which of its entries were committed, and a leader that
//! has purged them cannot tell it through AppendEntries. They should still be applied: they may be
//! the last good copy of their data, and they would keep the shared log from being trimmed for as
//! long as the install takes.
//!
//! Invariant: openraft's core gets only AppendEntries requests that the snapshot's sender could
//! have sent if it had not purged its log.

use crate::api::LogPos;
use crate::group::RaftGroup;
use crate::replica::Replica;
use crate::types::{AppendRequest, AppendResponse, LogId, TypeConfig, Vote, log_id_at};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::Fatal;
use std::sync::Arc;

/// Applies and checkpoints the committed part of this follower's own log before a snapshot is
/// installed.
///
/// `term_ends` comes from the sender's snapshot, and lists the last committed entry of each term
/// ([`crate::api::StateMachine::term_ends`]). A local entry is committed if its term is in that
/// list and its index is not beyond that term's last entry. Local entries that conflict with the
/// list are truncated.
pub(crate) async fn settle(
    replica: &Arc<Replica>,
    vote: Vote,
    term_ends: &[LogPos],
) -> Result<(), Fatal<TypeConfig>> {
    // Find our newest committed entry. A term has only one leader, so our entries of a term match
    // the sender's, up to the lower of our last index and the sender's last index in that term.
    let shared = term_ends.iter().rev().find_map(|end| {
        let own = replica.wal.last_of_term(replica.group, end.term.0)?;
        Some(LogPos { term: end.term, index: own.min(end.index) })
    });
    let Some(shared) = shared else { return Ok(()) };
    let last = log_id_at(shared);
    if !matches!(append(replica, vote, last, Some(last)).await?, AppendResponse::Success) {
        return Ok(());
    }
    if let Some(next) = term_ends.iter().find(|end| end.index > shared.index) {
        // Send an empty append that names the next committed entry as its predecessor. If our entry
        // at that index has a different term, openraft sees a conflict and truncates our log there.
        append(replica, vote, log_id_at(LogPos { index: shared.index + 1, ..*next }), None).await?;
    }
    let mut metrics = replica.metrics.clone();
    let applied = metrics.wait_until(|now| now.last_applied >= Some(last));
    applied.await.map_err(|_| Fatal::Stopped)?;
    RaftGroup(replica.clone()).checkpoint().await.map_err(|_| Fatal::Stopped)
}

async fn append(
    replica: &Replica,
    vote: Vote,
    prev: LogId,
    leader_commit: Option<LogId>,
) -> Result<AppendResponse, Fatal<TypeConfig>> {
    let _pending_vote = replica.authorized();
    let request = AppendRequest { vote, prev_log_id: Some(prev), entries: vec![], leader_commit };
    replica.raft.append_entries(request).await.map_err(|_| Fatal::Stopped)
}
