//! Followers whose log is shorter than what they acknowledged to this leader.
//!
//! A disk that was restored from an older copy, or a copy of it that answered for a while in its
//! place, leaves such a follower. openraft never sends it the missing entries: it takes them for
//! acknowledged, so the follower stays behind for as long as this leader leads, and every commit
//! that counted on it has one copy less. It cannot be mended in place, because it may also have
//! forgotten a vote. So it is named here, and its owner replaces it by a new replica.
//!
//! Invariant: a follower is named only after it has refused two frames, the second one sent after
//! the first refusal, that began at or before what it had acknowledged in the same term. A single
//! refusal may be an old one that was overtaken.

use crate::alias::LogId;
use ogee_common::clock::Instant;
use std::sync::{Mutex, PoisonError};

#[derive(Debug, Clone, Copy)]
struct Suspect {
    term: u64,
    replica: u64,
    /// When it was first refused.
    since: Instant,
    sure: bool,
}

/// What a leader knows of them.
#[derive(Debug, Default)]
pub(crate) struct ShortLogs(Mutex<Vec<Suspect>>);

impl ShortLogs {
    /// `replica` refused, at `now`, a frame of `term` that was sent at `sent` and began behind
    /// `prev`; it had acknowledged everything up to `matching`.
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
        let mut suspects = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Those that are known for sure in `term`.
    pub(crate) fn sure(&self, term: u64) -> Vec<u64> {
        let suspects = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        suspects.iter().filter(|s| s.sure && s.term == term).map(|s| s.replica).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alias::log_id_at;
    use crate::api::LogPos;
    use ogee_common::clock;
    use ogee_common::id::Term;
    use std::time::Duration;

    #[test]
    fn a_follower_is_named_after_a_second_refusal_that_is_no_old_one() {
        let (short, start) = (ShortLogs::default(), clock::now());
        let at = |ms| start + Duration::from_millis(ms);
        let id = |index| log_id_at(LogPos { term: Term(5), index });
        short.refused((5, 2), &id(10), Some(&id(9)), (at(0), at(1)));
        short.refused((5, 2), &id(10), None, (at(2), at(3)));
        assert!(short.sure(5).is_empty(), "a leader that searches for where the logs match");
        short.refused((5, 2), &id(10), Some(&id(10)), (at(4), at(6)));
        short.refused((5, 2), &id(10), Some(&id(10)), (at(5), at(7)));
        assert!(short.sure(5).is_empty(), "both were under way together");
        short.refused((5, 2), &id(10), Some(&id(10)), (at(8), at(9)));
        assert_eq!(short.sure(5), [2]);
        assert!(short.sure(6).is_empty(), "a new leader finds out where the logs match");
        short.refused((6, 3), &id(10), Some(&id(10)), (at(10), at(11)));
        assert!(short.sure(5).is_empty() && short.sure(6).is_empty());
    }
}
