//! Tracks the leases that a replica has granted to a leader without openraft's knowledge.
//!
//! An idle leader sends a coalesced heartbeat instead of an AppendEntries. A follower that accepts
//! it grants a lease: it will neither vote nor campaign for that long. openraft's core never sees
//! the heartbeat and does not renew its own lease, so this module enforces the grant. Invariants:
//!
//! 1. While a grant is valid, the core is not told to campaign, and it gets only vote requests
//!    that the leader authorized ([`LeaseGrants::admit_vote`]).
//! 2. A replica grants a lease for a term only while its core still follows that term. The core's
//!    vote can change unnoticed in only two ways: by an admitted vote request or by its own
//!    election. Both hold a [`PendingVote`] from before the core can see them until it has. After
//!    that, and after a start, the replica grants nothing until the core accepts an AppendEntries
//!    of that term that was queued later. This suffices because the core's queue is ordered, and an
//!    accepted AppendEntries cancels a pre-vote.
//! 3. A leader that admits a vote request may vote before its metrics show that. Its lease is
//!    therefore void while the vote is pending ([`LeaseGrants::may_lead`]).
//!
//! ```text
//!   unsure --core accepts an append of term T--> follows T --heartbeat of T--> lease granted
//!      ^                                             |
//!      +---- vote request, election or transfer -----+
//! ```
//! A higher term that arrives by AppendEntries needs no guard: other replicas elected its leader,
//! and each of them kept its own grants.

use ogee_common::clock::Instant;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Default)]
struct GrantState {
    /// Time of the last lease grant.
    made: Option<Instant>,
    /// Incremented whenever a pending vote begins or ends. An unchanged value proves that no vote
    /// request or election has reached the core in between.
    count: u64,
    open: u32,
    /// The value of `count` and the term when the core last accepted an AppendEntries. Heartbeats
    /// of that term may renew the lease as long as `count` still has this value.
    trusted: Option<(u64, u64)>,
    /// The highest term in which this replica may have granted a vote.
    voted: u64,
}

/// The lease grants of one replica.
#[derive(Debug, Default)]
pub(crate) struct LeaseGrants(Mutex<GrantState>);

impl LeaseGrants {
    #[cfg(test)]
    fn runs(&self, now: Instant, lease: Duration) -> bool {
        self.0.lock().made.is_some_and(|at| now < at + lease)
    }

    /// Call this before passing the core a vote request or election that no leader authorized.
    /// Returns `None` while a lease grant is valid.
    pub(crate) fn admit_vote(
        self: &Arc<Self>,
        now: Instant,
        lease: Duration,
    ) -> Option<PendingVote> {
        let mut inner = self.0.lock();
        if inner.made.is_some_and(|at| now < at + lease) {
            return None;
        }
        inner.open += 1;
        inner.count += 1;
        Some(PendingVote { grants: self.clone(), term: 0 })
    }

    /// Like [`Self::admit_vote`], for a request that the leader authorized. Ignores the lease
    /// grant.
    pub(crate) fn authorized(self: &Arc<Self>) -> PendingVote {
        let mut inner = self.0.lock();
        inner.open += 1;
        inner.count += 1;
        PendingVote { grants: self.clone(), term: 0 }
    }

    /// Call this when an AppendEntries arrives, before passing it to the core.
    pub(crate) fn arrival(&self) -> Arrival {
        Arrival(self.0.lock().count)
    }

    /// Records that the core accepted the AppendEntries of `arrival` in `term`.
    pub(crate) fn accepted(&self, term: u64, arrival: Arrival) {
        let mut inner = self.0.lock();
        if inner.open == 0
            && inner.count == arrival.0
            && inner.trusted.is_none_or(|(_, known)| known <= term)
        {
            inner.trusted = Some((arrival.0, term));
        }
    }

    /// Grants the leader of `term` a lease that starts at `now`, but only if openraft's core is
    /// certain to be following that leader. Returns whether the lease was granted.
    pub(crate) fn renew(&self, term: u64, now: Instant) -> bool {
        let mut inner = self.0.lock();
        let sure = inner.open == 0 && inner.trusted == Some((inner.count, term));
        if sure {
            inner.made = inner.made.max(Some(now));
        }
        sure
    }

    /// Makes the leader itself refuse to vote until the lease that began at `since` has ended, even
    /// if it steps down. Otherwise its vote could elect a new leader while a follower still serves
    /// reads under its read lease.
    pub(crate) fn withhold_vote(&self, since: Instant) {
        let mut inner = self.0.lock();
        inner.made = inner.made.max(Some(since));
    }

    /// Whether this replica, as leader of `term`, has certainly not voted in a later term.
    pub(crate) fn may_lead(&self, term: u64) -> bool {
        let inner = self.0.lock();
        inner.open == 0 && inner.voted <= term
    }
}

/// The value of `count` when an AppendEntries arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrival(u64);

/// Marks a vote request or election that is on its way to openraft's core and may change the core's
/// vote. While it exists, heartbeats grant no lease. Drop it after the core has replied or the
/// request is in its queue.
#[derive(Debug)]
pub(crate) struct PendingVote {
    grants: Arc<LeaseGrants>,
    term: u64,
}

impl PendingVote {
    /// Notes a vote request for `term`. It counts as granted unless [`PendingVote::refused`]
    /// follows.
    pub(crate) fn over(mut self, term: u64) -> Self {
        self.term = term;
        self
    }

    /// Records that openraft's core refused the vote request.
    pub(crate) fn refused(&mut self) {
        self.term = 0;
    }
}

impl Drop for PendingVote {
    fn drop(&mut self) {
        let mut inner = self.grants.0.lock();
        inner.open -= 1;
        inner.count += 1;
        inner.voted = inner.voted.max(self.term);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::clock;

    const LEASE: Duration = Duration::from_millis(900);

    fn trusted(term: u64) -> Arc<LeaseGrants> {
        let grants = Arc::new(LeaseGrants::default());
        grants.accepted(term, grants.arrival());
        grants
    }

    #[test]
    fn nothing_is_granted_before_the_core_has_accepted_the_term() {
        let grants = Arc::new(LeaseGrants::default());
        let now = clock::now();
        assert!(!grants.renew(5, now), "just started");
        grants.accepted(5, grants.arrival());
        assert!(!grants.renew(4, now) && !grants.renew(6, now), "another term");
        assert!(!grants.runs(now, LEASE));
        assert!(grants.renew(5, now) && grants.runs(now, LEASE));
        grants.accepted(4, grants.arrival());
        assert!(grants.renew(5, now), "terms do not go back");
    }

    #[test]
    fn a_grant_keeps_votes_out_for_a_lease() {
        let grants = trusted(5);
        let now = clock::now();
        assert!(grants.renew(5, now));
        assert!(grants.admit_vote(now + LEASE - Duration::from_millis(1), LEASE).is_none());
        assert!(grants.admit_vote(now + LEASE, LEASE).is_some());
        assert!(
            grants.renew(5, now - LEASE) || grants.runs(now, LEASE),
            "an older heartbeat takes nothing back"
        );
    }

    #[test]
    fn a_pending_vote_ends_with_what_was_queued_after_it() {
        let grants = trusted(5);
        let now = clock::now();
        let before = grants.arrival();
        let pending_vote = grants.admit_vote(now, LEASE).expect("nothing was granted");
        assert!(!grants.renew(5, now), "while the core has not answered");
        let during = grants.arrival();
        grants.accepted(5, during);
        assert!(!grants.renew(5, now));
        drop(pending_vote);
        grants.accepted(5, before);
        grants.accepted(5, during);
        assert!(!grants.renew(5, now), "both may have been accepted before the vote was given");
        grants.accepted(5, grants.arrival());
        assert!(grants.renew(5, now));
    }

    #[test]
    fn pending_votes_overlap() {
        let grants = trusted(5);
        let now = clock::now();
        let first = grants.authorized();
        let second = grants.admit_vote(now, LEASE).expect("nothing was granted");
        drop(first);
        grants.accepted(5, grants.arrival());
        assert!(!grants.renew(5, now), "the second is open");
        drop(second);
        grants.accepted(5, grants.arrival());
        assert!(grants.renew(5, now));
    }

    #[test]
    fn a_leader_that_may_have_voted_leads_no_more() {
        let grants = trusted(5);
        let now = clock::now();
        assert!(grants.may_lead(5));
        let mut pending_vote = grants.admit_vote(now, LEASE).expect("nothing was granted").over(6);
        assert!(!grants.may_lead(5), "the core is deciding");
        pending_vote.refused();
        drop(pending_vote);
        assert!(grants.may_lead(5));
        drop(grants.admit_vote(now, LEASE).expect("nothing was granted").over(6));
        assert!(!grants.may_lead(5), "given, or nobody knows");
        assert!(grants.may_lead(6));
    }
}
