//! Lets a follower serve reads under a *read lease* from its leader (ADR 0034).
//!
//! A follower asks for a lease at its first read, and renews it while reads continue. A group
//! without follower reads has no overhead. Invariant: a read lease ends before another leader can
//! be elected.

use crate::api::RaftError;
use crate::codec::{ReadFloor, ReadLease, ReadLeaseRequest};
use crate::read_lease::{LeaseHolder, call};
use crate::replica::{LeaseRead, Replica};
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_proto::data::{Opcode, RaftHeader};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A lease is renewed for this long after the last read.
const RENEW_FOR: Duration = Duration::from_secs(3);
/// How long a read waits for a lease that has been asked for.
const LEASE_WAIT: Duration = Duration::from_millis(100);
/// After an urgent request for a read lease, entries are replicated and applied without batching
/// for this long, so that the follower catches up.
const URGENT_FOR: Duration = Duration::from_millis(20);
/// The interval at which a follower repeats its urgent request to the leader while a read is
/// waiting for entries.
const URGE_INTERVAL: Duration = Duration::from_millis(10);
/// Replaces `URGE_INTERVAL` for reads that fail at once instead of waiting. It is longer so that
/// batching stays on most of the time, which keeps small writes cheap.
const REFUSED_URGE_INTERVAL: Duration = Duration::from_millis(200);

/// Allows one read of a follower's state machine.
#[derive(Debug)]
#[must_use]
pub struct FollowerReadPermit {
    installing: watch::Receiver<bool>,
}

impl FollowerReadPermit {
    /// Check this after the read, and discard the result if it is false: a Raft snapshot install
    /// began during the read.
    pub fn is_valid(&self) -> bool {
        self.installing.has_changed().is_ok_and(|has_changed| !has_changed)
    }
}

/// Handles a follower's request for a read lease. Returns `None` unless this replica could serve a
/// read itself.
pub(crate) fn grant(replica: &Replica, request: ReadLeaseRequest) -> Option<ReadLease> {
    let now = clock::now();
    let LeaseRead::Granted(Term(term)) = replica.lease_read(now) else { return None };
    let members = replica.metrics.borrow_watched().membership_config.clone();
    let process = members.get_node(&request.holder)?.process;
    let answered = |sets: &[BTreeSet<u64>]| replica.lease.held(term, replica.id.0, sets, now);
    // Grant the lease only if the follower has itself answered us recently. If we cannot reach a
    // lease holder, fencing a writer must wait until its lease expires.
    let since = answered(members.get_joint_config())?.min(answered(&[[request.holder].into()])?);
    let until = since + replica.tuning.read_lease();
    // Shorten the lease by a tenth, as a margin for drift of the holder's clock.
    let duration = until.checked_duration_since(now)? * 9 / 10;
    let holder = LeaseHolder { replica: request.holder, process, until };
    let applied = ReadFloor { term, index: replica.machine.applied_prefix().index() };
    let floor = replica.granted_leases.grant(holder, applied)?;
    replica.grants.withhold_vote(since);
    if request.is_urgent {
        replica.keep_in_step_for(URGENT_FOR);
    }
    Some(ReadLease { floor, duration })
}

/// Why a follower cannot serve a read yet.
enum Obstacle {
    NoLease,
    Behind,
}

/// See [`crate::RaftGroup::follower_barrier`].
pub(crate) async fn barrier(
    replica: &Arc<Replica>,
    term: Term,
    index: u64,
    time_limit: Duration,
) -> Result<FollowerReadPermit, RaftError> {
    let began = clock::now();
    let mut now = began;
    let mut metrics = None;
    while let Some(obstacle) = obstacle(replica, term, index, now)? {
        let limit = match obstacle {
            Obstacle::NoLease => LEASE_WAIT,
            Obstacle::Behind => {
                let waits = !time_limit.is_zero();
                urge(replica, if waits { URGE_INTERVAL } else { REFUSED_URGE_INTERVAL });
                time_limit
            }
        };
        if now >= began + limit {
            return Err(RaftError::NoQuorum);
        }
        let metrics = metrics.get_or_insert_with(|| replica.metrics.clone());
        tokio::select! {
            biased;
            changed = metrics.changed() => changed.map_err(|_| RaftError::Stopped)?,
            () = replica.on_lease.notified() => {}
            () = tokio::time::sleep(URGE_INTERVAL) => {}
        }
        now = clock::now();
    }
    Ok(FollowerReadPermit { installing: replica.installing.subscribe() })
}

/// What keeps a read from being served `now`. Fails if waiting would not help.
fn obstacle(
    replica: &Arc<Replica>,
    Term(term): Term,
    index: u64,
    now: Instant,
) -> Result<Option<Obstacle>, RaftError> {
    if !replica.is_running() || replica.disk.is_hung() {
        return Err(RaftError::Stopped);
    }
    let metrics = replica.metrics.borrow_watched();
    let follows = metrics.current_term == term && metrics.state != ServerState::Leader;
    // Use the applied index only if that entry is from the leader's current term. Only such an
    // entry proves that this replica has the leader's history, since a salvage may have reused
    // older indexes.
    let applied = metrics.last_applied.filter(|id| id.leader_id.term == term).map(|id| id.index);
    drop(metrics);
    if !follows {
        return Err(RaftError::NotLeader(replica.leader()));
    }
    if *replica.installing.borrow() {
        return Err(RaftError::NoQuorum);
    }
    let mut held = replica.held_lease.lock();
    if held.used.replace(now).is_none() {
        held.is_refused = false;
        tokio::spawn(keep_renewing(replica.clone()));
    }
    match held.floor(term, now) {
        None if !held.is_refused => Ok(Some(Obstacle::NoLease)),
        None | Some(ReadFloor::NEVER) => Err(RaftError::NoQuorum),
        Some(floor) => Ok((applied < Some(floor.max(index))).then_some(Obstacle::Behind)),
    }
}

/// Asks the leader and this follower to suspend batching briefly, so that the follower catches up.
/// Does nothing if it already asked within `interval`.
fn urge(replica: &Arc<Replica>, interval: Duration) {
    let mut held = replica.held_lease.lock();
    if held.urged.is_some_and(|at| at.elapsed() < interval) {
        return;
    }
    held.urged = Some(clock::now());
    drop(held);
    replica.lazy.keep_in_step_for(URGENT_FOR);
    replica.deliver_deferred();
    tokio::spawn(renew(replica.clone(), true));
}

async fn keep_renewing(replica: Arc<Replica>) {
    let links = replica.links.clone();
    let interval = replica.tuning.heartbeat;
    let weak = Arc::downgrade(&replica);
    drop(replica);
    while let Some(replica) = weak.upgrade() {
        if replica.held_lease.lock().used.take_if(|at| at.elapsed() >= RENEW_FOR).is_some() {
            return;
        }
        renew(replica, false).await;
        // Sleep until a time that all groups share, so that their renewals go out in the same
        // system calls and packets.
        tokio::time::sleep_until(links.next_multiple(interval)).await;
    }
}

async fn renew(replica: Arc<Replica>, is_urgent: bool) {
    let sent = clock::now();
    let answer = tokio::time::timeout(replica.tuning.read_lease(), ask(&replica, is_urgent)).await;
    let lease = answer.ok().flatten();
    let mut held = replica.held_lease.lock();
    held.is_refused = lease.is_none();
    if let Some(lease) = lease {
        held.renew(sent, lease);
    }
    replica.on_lease.notify_waiters();
}

async fn ask(replica: &Replica, is_urgent: bool) -> Option<ReadLease> {
    let target = replica.metrics.borrow_watched().current_leader?;
    let process = replica.leader().process;
    if target == replica.id.0 || process == 0 || !replica.is_running() {
        return None;
    }
    let message = ReadLeaseRequest { holder: replica.id.0, is_urgent }.encode();
    let head = RaftHeader { group: replica.group, target, message };
    let reply = call(&replica.links, process, Opcode::RaftReadLease, head).await?;
    ReadLease::decode(reply.op_header()).ok()
}
