//! Tracks the leases that a replica has promised to a leader without openraft's knowledge.
//!
//! An idle leader sends a [`crate::beat`] instead of an AppendEntries. By accepting it, the
//! follower promises not to vote or campaign for one lease. openraft's core never sees the beat and
//! does not renew its own lease, so this module enforces the promise. Invariants:
//!
//! 1. While a promise is valid, the core is not told to campaign, and it gets only vote requests
//!    that the leader authorized ([`Promise::ballot`]).
//! 2. A replica makes a promise for a term only while its core still follows that term. The core's
//!    vote can change unnoticed in only two ways: by an admitted vote request or by its own
//!    election. Both hold a [`Doubt`] from before the core can see them until it has. After a doubt
//!    or a start, the replica promises nothing until the core accepts an AppendEntries of that term
//!    that was queued after the doubt ended. This suffices because the core's queue is ordered, and
//!    an accepted AppendEntries cancels a pre-vote.
//! 3. A leader that admits a vote request may grant it before its metrics show that. Its lease is
//!    therefore void as soon as the doubt opens ([`Promise::may_lead`]).
//!
//! ```text
//!   Doubtful --an AppendEntries of term T, queued with no doubt open, is accepted--> Trusted(T) --beat of T--> promised
//!      ^                                                                                |
//!      +------------ vote let through, election asked for, lead handed here ------------+
//! ```
//! A higher term that arrives by AppendEntries needs no doubt: other replicas elected its leader,
//! and each of them kept its own promises.

use ogee_common::clock::Instant;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug, Default)]
struct PromiseState {
    /// Time of the last promise.
    made: Option<Instant>,
    /// Incremented whenever a doubt opens or closes.
    count: u64,
    open: u32,
    /// The count and the term of the last AppendEntries that the core has accepted.
    trusted: Option<(u64, u64)>,
    /// The highest term in which this replica may have granted a vote.
    voted: u64,
}

/// The promises of one replica.
#[derive(Debug, Default)]
pub(crate) struct Promise(Mutex<PromiseState>);

impl Promise {
    #[cfg(test)]
    fn runs(&self, now: Instant, lease: Duration) -> bool {
        self.0.lock().made.is_some_and(|at| now < at + lease)
    }

    /// Call this before passing the core a vote request or election that no leader authorized.
    /// Returns `None` while a promise is valid.
    pub(crate) fn ballot(self: &Arc<Self>, now: Instant, lease: Duration) -> Option<Doubt> {
        let mut inner = self.0.lock();
        if inner.made.is_some_and(|at| now < at + lease) {
            return None;
        }
        inner.open = inner.open + 1;
        inner.count = inner.count + 1;
        Some(Doubt { promise: self.clone(), term: 0 })
    }

    /// Like [`Self::ballot`], for a request that the leader authorized. Ignores the promise.
    pub(crate) fn authorized(self: &Arc<Self>) -> Doubt {
        let mut inner = self.0.lock();
        inner.open = inner.open + 1;
        inner.count = inner.count + 1;
        Doubt { promise: self.clone(), term: 0 }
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

    /// Promises the leader of `term` a lease from `now` on, if the core certainly follows it.
    pub(crate) fn renew(&self, term: u64, now: Instant) -> bool {
        let mut inner = self.0.lock();
        let sure = inner.open == 0 && inner.trusted == Some((inner.count, term));
        if sure {
            inner.made = inner.made.max(Some(now));
        }
        sure
    }

    /// Whether this replica, as leader of `term`, has certainly not voted in a later term.
    pub(crate) fn may_lead(&self, term: u64) -> bool {
        let inner = self.0.lock();
        inner.open == 0 && inner.voted <= term
    }
}

/// The doubt count when an AppendEntries arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrival(u64);

/// Guards a request that may change the core's vote. Drop it after the core has replied or the
/// request is in its queue.
#[derive(Debug)]
pub(crate) struct Doubt {
    promise: Arc<Promise>,
    term: u64,
}

impl Doubt {
    /// Notes a vote request for `term`. It counts as granted unless [`Doubt::refused`] follows.
    pub(crate) fn over(mut self, term: u64) -> Self {
        self.term = term;
        self
    }

    /// The core did not give its vote.
    pub(crate) fn refused(&mut self) {
        self.term = 0;
    }
}

impl Drop for Doubt {
    fn drop(&mut self) {
        let mut inner = self.promise.0.lock();
        inner.open = inner.open - 1;
        inner.count = inner.count + 1;
        inner.voted = inner.voted.max(self.term);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_common::clock;

    const LEASE: Duration = Duration::from_millis(900);

    fn trusted(term: u64) -> Arc<Promise> {
        let promise = Arc::new(Promise::default());
        promise.accepted(term, promise.arrival());
        promise
    }

    #[test]
    fn nothing_is_promised_before_the_core_has_accepted_the_term() {
        let promise = Arc::new(Promise::default());
        let now = clock::now();
        assert!(!promise.renew(5, now), "just started");
        promise.accepted(5, promise.arrival());
        assert!(!promise.renew(4, now) && !promise.renew(6, now), "another term");
        assert!(!promise.runs(now, LEASE));
        assert!(promise.renew(5, now) && promise.runs(now, LEASE));
        promise.accepted(4, promise.arrival());
        assert!(promise.renew(5, now), "terms do not go back");
    }

    #[test]
    fn a_promise_keeps_ballots_out_for_a_lease() {
        let promise = trusted(5);
        let now = clock::now();
        assert!(promise.renew(5, now));
        assert!(promise.ballot(now + LEASE - Duration::from_millis(1), LEASE).is_none());
        assert!(promise.ballot(now + LEASE, LEASE).is_some());
        assert!(
            promise.renew(5, now - LEASE) || promise.runs(now, LEASE),
            "an older beat takes nothing back"
        );
    }

    #[test]
    fn a_doubt_ends_with_what_was_queued_after_it() {
        let promise = trusted(5);
        let now = clock::now();
        let before = promise.arrival();
        let doubt = promise.ballot(now, LEASE).expect("nothing was promised");
        assert!(!promise.renew(5, now), "while the core has not answered");
        let during = promise.arrival();
        promise.accepted(5, during);
        assert!(!promise.renew(5, now));
        drop(doubt);
        promise.accepted(5, before);
        promise.accepted(5, during);
        assert!(!promise.renew(5, now), "both may have been accepted before the vote was given");
        promise.accepted(5, promise.arrival());
        assert!(promise.renew(5, now));
    }

    #[test]
    fn doubts_overlap() {
        let promise = trusted(5);
        let now = clock::now();
        let first = promise.authorized();
        let second = promise.ballot(now, LEASE).expect("nothing was promised");
        drop(first);
        promise.accepted(5, promise.arrival());
        assert!(!promise.renew(5, now), "the second is open");
        drop(second);
        promise.accepted(5, promise.arrival());
        assert!(promise.renew(5, now));
    }

    #[test]
    fn a_leader_that_may_have_voted_leads_no_more() {
        let promise = trusted(5);
        let now = clock::now();
        assert!(promise.may_lead(5));
        let mut doubt = promise.ballot(now, LEASE).expect("nothing was promised").over(6);
        assert!(!promise.may_lead(5), "the core is deciding");
        doubt.refused();
        drop(doubt);
        assert!(promise.may_lead(5));
        drop(promise.ballot(now, LEASE).expect("nothing was promised").over(6));
        assert!(!promise.may_lead(5), "given, or nobody knows");
        assert!(promise.may_lead(6));
    }
}
