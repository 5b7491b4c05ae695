//! The read leases that a replica has granted as leader, and the one that it holds as follower.
//!
//! [`crate::follower_reads`] grants and uses them, and `docs/internals/follower-reads.md` has the
//! proof. A lease has a *floor*: the log index that the follower must have applied before it serves
//! a read. Invariants: a floor never falls. A leader tracks each holder for at least as long as the
//! holder may use its lease.

use crate::codec::{ReadFloor, ReadLease};
use crate::transport::links::{Lane, Links};
use futures_util::future::join_all;
use ogee_common::clock::{self, Instant};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::data::{Frame, Opcode, RaftHeader, Status};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;

/// The *floor*, the index that a follower must have applied to serve reads, trails the leader's
/// applied index by at most three times this delay. If it did not advance, a stuck follower could
/// serve a tenant data that was erased long before that tenant got the volume.
const FLOOR_DELAY: Duration = Duration::from_secs(10);

/// A follower with a lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseHolder {
    pub(crate) replica: u64,
    pub(crate) process: u32,
    pub(crate) until: Instant,
}

#[derive(Debug, Default)]
struct GrantedState {
    floor: ReadFloor,
    /// The leader's applied index at an earlier time, and that time. It becomes the floor after
    /// `FLOOR_DELAY`.
    next_floor: Option<(ReadFloor, Instant)>,
    holders: Vec<LeaseHolder>,
}

impl GrantedState {
    /// Advances the floor to the index that the leader had applied at least [`FLOOR_DELAY`] ago, or
    /// to `applied` if the last sample is too old.
    fn follow(&mut self, applied: ReadFloor) {
        let floor = match self.next_floor {
            Some((_, at)) if at.elapsed() < FLOOR_DELAY => return,
            Some((earlier, at)) if at.elapsed() < 2 * FLOOR_DELAY => earlier,
            _ => applied,
        };
        self.floor = self.floor.max(floor);
        self.next_floor = Some((applied, clock::now()));
    }
}

/// The read leases that this replica has granted to followers as their leader.
#[derive(Debug, Default)]
pub(crate) struct GrantedLeases(Mutex<GrantedState>);

impl GrantedLeases {
    /// Records a lease and returns its floor, or returns `None` if the leases of this term have
    /// been recalled. The first floor of a term is what the leader has `applied`, which covers all
    /// earlier fences.
    pub(crate) fn grant(&self, mut holder: LeaseHolder, applied: ReadFloor) -> Option<ReadFloor> {
        let mut state = self.0.lock();
        if applied.term > state.floor.term {
            *state = GrantedState { floor: applied, ..GrantedState::default() };
        }
        if applied.term < state.floor.term || state.floor.index == ReadFloor::NEVER {
            return None;
        }
        if let Some(at) = state.holders.iter().position(|known| known.replica == holder.replica) {
            holder.until = holder.until.max(state.holders.swap_remove(at).until);
        }
        state.holders.push(holder);
        state.follow(applied);
        Some(state.floor)
    }

    /// Waits until no lease of this leader lets a follower serve reads without having applied
    /// `index`.
    pub(crate) async fn raise_floor(&self, links: &Arc<Links>, group: u64, index: u64) {
        let term = self.0.lock().floor.term;
        self.announce(links, group, ReadFloor { term, index }).await;
    }

    /// Revokes the leases of `term`, and waits until no follower can use one any more.
    pub(crate) async fn recall(&self, links: &Arc<Links>, group: u64, term: u64) {
        self.announce(links, group, ReadFloor { term, index: ReadFloor::NEVER }).await;
    }

    /// Waits until each holder has acknowledged `floor`, or its current lease has expired.
    async fn announce(&self, links: &Arc<Links>, group: u64, floor: ReadFloor) {
        let holders = {
            let mut state = self.0.lock();
            state.floor = state.floor.max(floor);
            state.holders.retain(|holder| clock::now() < holder.until);
            state.holders.clone()
        };
        let tell = |holder: LeaseHolder| {
            let head = RaftHeader { group, target: holder.replica, message: floor.encode() };
            let links = links.clone();
            tokio::time::timeout_at(holder.until, async move {
                if call(&links, holder.process, Opcode::RaftReadFloor, head).await.is_none() {
                    // Wait for the lease to expire, because a holder that we cannot reach may still
                    // serve clients on its own host.
                    std::future::pending::<()>().await;
                }
            })
        };
        let told = join_all(holders.into_iter().map(tell));
        if sim::injected(InjectedBug::SkipLeaseWait) {
            tokio::spawn(told);
        } else {
            told.await;
        }
    }
}

/// The read lease that this replica holds as a follower.
#[derive(Debug, Default)]
pub(crate) struct HeldLease {
    floor: ReadFloor,
    /// The term of the lease, and its end.
    until: Option<(u64, Instant)>,
    /// When this follower last served a read. `None` while no task is renewing the lease.
    pub(crate) used: Option<Instant>,
    /// When this follower last asked the leader to stop batching, so that it could catch up for a
    /// read.
    pub(crate) urged: Option<Instant>,
    /// The last request for a lease failed, so reads do not wait for one.
    pub(crate) is_refused: bool,
}

impl HeldLease {
    pub(crate) fn raise_floor(&mut self, floor: ReadFloor) {
        self.floor = self.floor.max(floor);
    }

    /// Stores a lease that the leader has granted. The lease counts from `sent`, the time at which
    /// we sent the request.
    pub(crate) fn renew(&mut self, sent: Instant, lease: ReadLease) {
        self.raise_floor(lease.floor);
        self.until = self.until.max(Some((lease.floor.term, sent + lease.duration)));
    }

    /// The log index that this follower must have applied before it serves a read. `None` if it has
    /// no valid lease of `term`.
    pub(crate) fn floor(&self, term: u64, now: Instant) -> Option<u64> {
        let is_valid = self.until.is_some_and(|(of, until)| of == term && now < until);
        (is_valid && self.floor.term == term).then_some(self.floor.index)
    }
}

/// Sends a read lease message to `process` and returns the reply. Returns `None` if the call fails
/// or the peer refuses it.
pub(crate) async fn call(
    links: &Arc<Links>,
    process: u32,
    opcode: Opcode,
    head: RaftHeader,
) -> Option<Frame> {
    let link = links.acquire(process, Lane::Control).await.ok()?;
    let reply = link.call(opcode, &head.encode(), SmallVec::new()).await.ok()?;
    (reply.header.status == Status::Ok.code()).then_some(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_floor_follows_the_leader_with_and_without_pauses() {
        let granted = GrantedLeases::default();
        let began = clock::now();
        // The leader applies one entry a second.
        for pause in [[1; 40], [19; 40], [3600; 40]].concat() {
            let index = began.elapsed().as_secs();
            let holder = LeaseHolder { replica: 2, process: 2, until: clock::now() };
            let floor = granted.grant(holder, ReadFloor { term: 1, index }).expect("not recalled");
            assert!(index < floor.index + 30, "{floor:?} at {index}");
            assert!(pause > 1 || floor.index <= index.saturating_sub(10), "a follower may lag");
            tokio::time::sleep(Duration::from_secs(pause)).await;
        }
    }

    #[test]
    fn a_late_lease_neither_lowers_the_floor_nor_serves_another_term() {
        let now = clock::now();
        let duration = Duration::from_millis(500);
        let lease = |term, index| ReadLease { floor: ReadFloor { term, index }, duration };
        let mut held = HeldLease::default();
        held.raise_floor(ReadFloor { term: 3, index: 20 });
        held.renew(now, lease(2, 30));
        assert_eq!((held.floor(2, now), held.floor(3, now)), (None, None));
        held.renew(now, lease(3, 10));
        assert_eq!((held.floor(3, now), held.floor(3, now + duration)), (Some(20), None));
    }
}
