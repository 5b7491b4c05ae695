//! Detects followers that lost entries they had acknowledged to this leader.
//!
//! This happens if a disk was restored from an older copy, or a copy ran in its place for a while.
//! openraft never resends acknowledged entries, so the follower lags for the rest of the term, and
//! the commits that counted on it lack one copy. It may also have forgotten a vote, so it cannot be
//! repaired in place. This module reports it, and the owner replaces it with a new replica.
//!
//! Invariant: a follower is reported only after it refuses two frames that began at or before its
//! acknowledged position in the same term. The second frame must be sent after the first refusal,
//! because a single refusal may be stale.

use crate::types::LogId;
use ogee_common::clock::Instant;
use parking_lot::Mutex;

#[derive(Debug, Clone, Copy)]
struct Suspect {
    term: u64,
    replica: u64,
    /// Time of the first refusal.
    since: Instant,
    sure: bool,
}

/// The followers that a leader suspects or knows to have lost entries that they had acknowledged.
#[derive(Debug, Default)]
pub(crate) struct LogReversions(Mutex<Vec<Suspect>>);

impl LogReversions {
    /// Records that `replica`, which had acknowledged up to `matching`, refused a frame at `now`.
    /// The frame belonged to `term`, was sent at `sent` and began after `prev`.
    pub(crate) fn refused(
        &self,
        (term, replica): (u64, u64),
        prev: &LogId,
        matching: Option<&LogId>,
        (sent, now): (Instant, Instant),
    ) {
        if matching.is_none_or(|upto| upto < prev) {
            return;
        }
        let mut suspects = self.0.lock();
        suspects.retain(|s| s.term >= term);
        match suspects.iter_mut().find(|s| (s.term, s.replica) == (term, replica)) {
            Some(known) if sent > known.since && !known.sure => {
                known.sure = true;
                let lost =
                    "a follower has lost entries that it had acknowledged: it must be replaced";
                tracing::error!(target: "controlpath", replica, %prev, "{lost}");
            }
            Some(_) => {}
            None => suspects.push(Suspect { term, replica, since: now, sure: false }),
        }
    }

    /// The followers confirmed in `term` to have lost entries.
    pub(crate) fn sure(&self, term: u64) -> Vec<u64> {
        let suspects = self.0.lock();
        suspects.iter().filter(|s| s.sure && s.term == term).map(|s| s.replica).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::LogPos;
    use crate::types::log_id_at;
    use ogee_common::clock;
    use ogee_common::id::Term;
    use std::time::Duration;

    #[test]
    fn a_follower_is_named_after_a_second_refusal_that_is_no_old_one() {
        let short = LogReversions::default();
        let start = clock::now();
        let at = |ms| start + Duration::from_millis(ms);
        let id = |index| log_id_at(LogPos { term: Term(5), index });
        short.refused((5, 2), &id(10), Some(&id(9)), (at(0), at(1)));
        short.refused((5, 2), &id(10), None, (at(2), at(3)));
        assert!(short.sure(5).is_empty(), "a leader that searches for where the logs match");
        short.refused((5, 2), &id(10), Some(&id(10)), (at(4), at(6)));
        short.refused((5, 2), &id(10), Some(&id(10)), (at(5), at(7)));
        assert!(short.sure(5).is_empty(), "both were in flight together");
        short.refused((5, 2), &id(10), Some(&id(10)), (at(8), at(9)));
        assert_eq!(short.sure(5), [2]);
        assert!(short.sure(6).is_empty(), "a new leader finds out where the logs match");
        short.refused((6, 3), &id(10), Some(&id(10)), (at(10), at(11)));
        assert!(short.sure(5).is_empty() && short.sure(6).is_empty());
    }
}
