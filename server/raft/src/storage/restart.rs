//! Prepares the log of a replica whose group has lost committed entries, before Raft starts.
//!
//! Invariant: the replica's term is then above all that the group had before. Clients and the MDS
//! ignore a leader with a lower term than one they know. Each step may be repeated after a crash.

use crate::storage::log_store::LogStore;
use crate::storage::machine::SharedMachine;
use crate::storage::repair::{self, RepairError};
use crate::types::{Entry, LogId, Membership, PeerNode, Vote, point};
use futures_util::future::BoxFuture;
use ogee_common::clock;
use ogee_common::id::ReplicaId;
use ogee_wal::completion;
use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, RaftLogReader as _};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// How far a restart after data loss raises the term. It exceeds the number of elections that the
/// replica can have missed, so the new term is higher than any that the group used before.
const TERM_LEAP: u64 = 1 << 20;

/// How a replica continues from its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// Where it stopped.
    Normal,
    /// In a much higher term. This is always safe.
    HigherTerm,
    /// In a much higher term, as the only member. Its whole log becomes committed, and entries that
    /// it lacks are lost. The replica must have a new id, or the old members could overrule it.
    Alone,
}

/// A Raft snapshot install may have left data that is newer than the log. A replica that continues
/// alone then applies the log that it has, and skips to the position of that data, so that no new
/// entry reuses the index of a lost one.
async fn skip_missing_entries(log: &mut LogStore, machine: &SharedMachine) -> io::Result<()> {
    let ahead = machine.ahead().await;
    let Some(target) = ahead.filter(|at| !log.wal().holds(log.group(), point(at))) else {
        return Ok(());
    };
    loop {
        let next = machine.applied().await.map_or(0, |at| at.index + 1);
        let entries = log.limited_get_log_entries(next, target.index.max(next)).await?;
        if entries.is_empty() {
            return Ok(machine.skip_to(target).await?);
        }
        machine.apply(entries, None).await?;
    }
}

pub(crate) fn prepare<'a>(
    log: &'a mut LogStore,
    machine: &'a SharedMachine,
    replica: ReplicaId,
    process: u32,
    restart: Restart,
) -> BoxFuture<'a, Result<(), RepairError>> {
    Box::pin(async move {
        repair::align(log, machine.applied().await).await?;
        if restart == Restart::Alone {
            skip_missing_entries(log, machine).await?;
            repair::align(log, machine.applied().await).await?;
        }
        if restart == Restart::Normal {
            return Ok(());
        }
        let applied = machine.applied().await;
        let logged = log.get_log_state().await?.last_log_id;
        let last = logged.into_iter().chain(applied).max_by_key(|id| id.index);
        let voted = log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
        let known = voted.max(last.map_or(0, |id| id.leader_id.term));
        // Also derive the term from the clock. The same copy of a disk may be restored twice, and
        // the second restart must get a higher term than the first.
        let term = (known + TERM_LEAP).max(clock::unix_ms() * 1000);
        log.save_vote(&Vote::new(term + 1, replica.0)).await?;
        if restart == Restart::HigherTerm {
            return Ok(());
        }
        if let Some(checkpoint) = last.filter(|_| last != logged) {
            log.purge(checkpoint).await?;
        }
        let nodes = BTreeMap::from([(replica.0, PeerNode { process })]);
        let alone = Membership::new(vec![BTreeSet::from([replica.0])], nodes);
        let payload = EntryPayload::Membership(alone.map_err(io::Error::other)?);
        let log_id = LogId::new(term.into(), last.map_or(0, |id| id.index + 1));
        let (done, durable) = completion();
        log.append_for_core(&[Entry { log_id, payload }], done).await?;
        Ok(durable.wait("replace the members").await.map_err(io::Error::from)?)
    })
}
