//! Decides for how long a replica ignores requests from members that it cannot reach itself (ADR
//! 0026).
//!
//! The replica prefers a leader among the members that it can reach. Those may not be working, so
//! if no leader emerges, it *tolerates* the unreachable members for a while. An unreachable leader
//! is deposed only if a majority ignores it *at the same time*. So the tolerance ends as soon as a
//! majority of reachable members asks for an election.
//!
//! This affects only liveness: to Raft, an ignored request is a lost one.

use ogee_common::clock::Instant;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long to ignore unreachable members while there is no quorum. It allows for several
/// elections.
const IGNORE_WITHOUT_QUORUM: Duration = Duration::from_secs(6);
const TOLERATE_FOR: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) enum Tolerance {
    #[default]
    Idle,
    /// Requests from unreachable members are ignored. `since` is the time of the first ignored
    /// request after the last contact with a quorum. An outage before that request does not count
    /// towards the limit, because no election could have succeeded during it.
    Ignoring { since: Instant },
    /// Requests from unreachable members are accepted up to `until`. `candidates` are the reachable
    /// processes that have asked for votes meanwhile.
    Tolerating { until: Instant, candidates: BTreeSet<u32> },
}

impl Tolerance {
    /// Whether to ignore a request from an unreachable member.
    pub(crate) fn ignores(&mut self, now: Instant, quorum_seen: Option<Instant>) -> bool {
        match *self {
            Self::Tolerating { until, .. } if now < until => {}
            Self::Ignoring { since } if quorum_seen <= Some(since) => {
                if now > since + IGNORE_WITHOUT_QUORUM {
                    let until = now + TOLERATE_FOR;
                    *self = Self::Tolerating { until, candidates: BTreeSet::new() };
                }
            }
            _ => *self = Self::Ignoring { since: now },
        }
        matches!(self, Self::Ignoring { .. })
    }

    /// Records that a reachable process has asked for votes, which shows that its replica works and
    /// has no leader. `suffice` tells whether a set of processes forms a majority with this
    /// replica.
    pub(crate) fn heard_candidate(
        &mut self,
        process: u32,
        suffice: impl FnOnce(&BTreeSet<u32>) -> bool,
    ) {
        if let Self::Tolerating { candidates, .. } = self {
            candidates.insert(process);
            if suffice(candidates) {
                *self = Self::Idle;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds() -> impl Fn(u64) -> Instant {
        let start = ogee_common::clock::now();
        move |seconds| start + Duration::from_secs(seconds)
    }

    #[test]
    fn a_replica_gives_in_only_after_it_has_ignored_in_vain() {
        let at = seconds();
        let mut tolerance = Tolerance::default();
        let ignored = [100, 106, 107, 166, 167].map(|now| tolerance.ignores(at(now), Some(at(0))));
        assert_eq!(ignored, [true, true, false, false, true]);
        assert!((168..300).all(|now| tolerance.ignores(at(now), Some(at(now - 1)))));
    }

    #[test]
    fn a_majority_of_candidates_ends_the_tolerance() {
        let at = seconds();
        let mut tolerance = Tolerance::default();
        assert_eq!([0, 7].map(|now| tolerance.ignores(at(now), None)), [true, false]);
        let ignored = [2, 2, 3].map(|process| {
            tolerance.heard_candidate(process, |others| others.len() == 2);
            tolerance.ignores(at(8), None)
        });
        assert_eq!(ignored, [false, false, true]);
    }
}
