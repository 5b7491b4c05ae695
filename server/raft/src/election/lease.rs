//! Tracks when a majority last acknowledged this replica as leader. Lease reads depend on it.
//!
//! [`crate::transport::append_stream`] and [`crate::heartbeat`] record when each answered frame was
//! **sent**, and [`crate::replica`] reads the result. openraft has its own clock, but it credits a
//! reply to all earlier requests with the same last entry, even those that never arrived. With a
//! one-way partition and a slow flush, its lease is too long by the duration of the flush.
//!
//! Invariants: only a reply advances the clock, and only to the send time of its own frame. Each
//! term has its own clock. A follower's lease starts later, on receipt, and is at least as long.
//! Accepting a coalesced heartbeat also starts one ([`crate::election::grants`]).

use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
struct LeaseState {
    term: u64,
    /// Per replica: the send time of the latest frame it answered.
    answered: Vec<(u64, Instant)>,
    /// Per replica: when its latest answer arrived. No lease depends on this.
    contacts: BTreeMap<u64, Instant>,
    /// Per replica: the send time and commit index of the latest coalesced heartbeat it accepted.
    heartbeats: Vec<(u64, Instant, u64)>,
}

/// Records when each follower last acknowledged this replica as leader, from which the leader's
/// lease is calculated.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock(Mutex<LeaseState>);

impl LeaseClock {
    /// Records that `replica` accepted, in `term`, a frame sent at `sent`.
    pub(crate) fn answered(&self, term: u64, replica: u64, sent: Instant) {
        let mut inner = self.0.lock();
        if term > inner.term {
            *inner = LeaseState { term, ..LeaseState::default() };
        }
        if term == inner.term {
            inner.contacts.insert(replica, clock::now());
            match inner.answered.iter_mut().find(|(id, _)| *id == replica) {
                Some((_, at)) => *at = sent.max(*at),
                None => inner.answered.push((replica, sent)),
            }
        }
    }

    /// Records that `replica` accepted, in `term`, a coalesced heartbeat sent at `sent` with index
    /// `committed`.
    pub(crate) fn heartbeat_accepted(
        &self,
        term: u64,
        replica: u64,
        sent: Instant,
        committed: u64,
    ) {
        self.answered(term, replica, sent);
        let mut inner = self.0.lock();
        if term == inner.term {
            match inner.heartbeats.iter_mut().find(|(id, ..)| *id == replica) {
                Some(known) if known.1 > sent => {}
                Some(known) => *known = (replica, sent, committed),
                None => inner.heartbeats.push((replica, sent, committed)),
            }
        }
    }

    /// Records that `replica` refused a coalesced heartbeat. openraft's next heartbeat to that
    /// replica is then sent over the network, instead of being answered locally.
    pub(crate) fn refused(&self, replica: u64) {
        let mut inner = self.0.lock();
        inner.heartbeats.retain(|(id, ..)| *id != replica);
    }

    /// Whether `replica` accepted, in `term`, a coalesced heartbeat sent at or after `since` with a
    /// commit index of at least `committed`.
    pub(crate) fn knows(&self, term: u64, replica: u64, since: Instant, committed: u64) -> bool {
        let inner = self.0.lock();
        let known = |(id, sent, upto): &(u64, Instant, u64)| {
            *id == replica && *sent >= since && *upto >= committed
        };
        inner.term == term && inner.heartbeats.iter().any(known)
    }

    /// The time since the last answer of `replica` arrived; `None` if it has given none in `term`.
    pub(crate) fn silence(&self, term: u64, replica: u64) -> Option<std::time::Duration> {
        let inner = self.0.lock();
        inner.contacts.get(&replica).filter(|_| inner.term == term).map(Instant::elapsed)
    }

    /// The replicas whose last reply in `term` arrived less than `age` ago. This uses arrival
    /// times, so it must not be used as a lease.
    pub(crate) fn answering(&self, term: u64, age: std::time::Duration) -> Vec<u64> {
        let inner = self.0.lock();
        let recent =
            inner.contacts.iter().filter(|(_, at)| inner.term == term && at.elapsed() < age);
        recent.map(|(replica, _)| *replica).collect()
    }

    /// The start of the lease: the latest time at which a majority of each of `configs` followed
    /// `me` in `term`. `None` if one of them has no majority.
    pub(crate) fn held(
        &self,
        term: u64,
        me: u64,
        configs: &[BTreeSet<u64>],
        now: Instant,
    ) -> Option<Instant> {
        self.held_without(None, (term, me), configs, now)
    }

    /// Like [`Self::held`], but ignores the replies of `left_out`.
    pub(crate) fn held_without(
        &self,
        left_out: Option<u64>,
        (term, me): (u64, u64),
        configs: &[BTreeSet<u64>],
        now: Instant,
    ) -> Option<Instant> {
        let inner = self.0.lock();
        let answered: &[(u64, Instant)] = if inner.term == term { &inner.answered } else { &[] };
        let known = |id| answered.iter().find(|(known, _)| *known == id && Some(id) != left_out);
        let of = |id: u64| if id == me { Some(now) } else { known(id).map(|(_, at)| *at) };
        let mut oldest = Some(now).filter(|_| !configs.is_empty());
        for config in configs {
            let mut times: smallvec::SmallVec<[Instant; 8]> =
                config.iter().filter_map(|id| of(*id)).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            oldest = oldest.min(times.get(config.len() / 2).copied());
        }
        oldest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn three() -> Vec<BTreeSet<u64>> {
        vec![BTreeSet::from([1, 2, 3])]
    }

    #[test]
    fn the_second_best_of_three_counts() {
        let lease = LeaseClock::default();
        let t = clock::now();
        let at = |ms| t + Duration::from_millis(ms);
        assert_eq!(lease.held(5, 1, &three(), at(100)), None, "nobody answered");
        lease.answered(5, 2, at(10));
        assert_eq!(lease.held(5, 1, &three(), at(100)), Some(at(10)));
        lease.answered(5, 3, at(30));
        lease.answered(5, 2, at(5));
        assert_eq!(
            lease.held(5, 1, &three(), at(100)),
            Some(at(30)),
            "an older answer moves nothing back"
        );
        assert_eq!(
            lease.held(5, 9, &three(), at(100)),
            Some(at(10)),
            "a leader that is no voter counts for nothing"
        );
        assert_eq!(lease.held_without(Some(3), (5, 1), &three(), at(100)), Some(at(10)));
        assert_eq!(
            lease.held_without(Some(3), (5, 9), &three(), at(100)),
            None,
            "one is no majority"
        );
    }

    #[test]
    fn terms_do_not_mix() {
        let lease = LeaseClock::default();
        let t = clock::now();
        lease.answered(5, 2, t);
        assert_eq!(lease.held(6, 1, &three(), t), None);
        assert_eq!(lease.held(4, 1, &three(), t), None);
        lease.answered(6, 3, t);
        lease.answered(5, 2, t);
        assert_eq!(
            lease.held(6, 1, &[BTreeSet::from([1, 2])], t),
            None,
            "a late answer to an old term"
        );
    }

    #[test]
    fn a_heartbeat_counts_as_an_answer_and_says_what_the_follower_knows() {
        let lease = LeaseClock::default();
        let t = clock::now();
        let at = |ms| t + Duration::from_millis(ms);
        lease.heartbeat_accepted(5, 2, at(10), 100);
        assert_eq!(lease.held(5, 1, &three(), at(20)), Some(at(10)));
        assert!(lease.knows(5, 2, at(10), 100) && lease.knows(5, 2, at(5), 7));
        assert!(!lease.knows(5, 2, at(11), 100), "too long ago");
        assert!(!lease.knows(5, 2, at(10), 101), "something newer");
        assert!(!lease.knows(5, 3, at(10), 100) && !lease.knows(4, 2, at(10), 100));
        lease.refused(2);
        assert!(!lease.knows(5, 2, at(10), 100));
        lease.heartbeat_accepted(5, 2, at(30), 100);
        lease.answered(6, 3, at(30));
        assert!(
            !lease.knows(6, 2, at(10), 100) && !lease.knows(5, 2, at(10), 100),
            "terms do not mix"
        );
    }

    #[test]
    fn every_config_of_a_joint_membership_counts() {
        let lease = LeaseClock::default();
        let t = clock::now();
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])];
        lease.answered(1, 2, t);
        assert_eq!(lease.held(1, 1, &joint, t), None);
        lease.answered(1, 4, t);
        assert_eq!(lease.held(1, 1, &joint, t), Some(t));
        assert_eq!(lease.held(1, 1, &[BTreeSet::from([1])], t), Some(t), "alone is a majority");
        assert_eq!(lease.held(1, 1, &[], t), None, "no membership, no lead");
    }
}
