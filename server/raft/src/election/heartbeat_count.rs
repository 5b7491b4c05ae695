//! [`HeartbeatCount`]: how many heartbeats a follower has accepted from one leader since process
//! start.
//!
//! A heartbeat carries the leader's commit index as of the previous heartbeat. From the third
//! heartbeat on, that index was sampled after the first heartbeat was accepted, and so after this
//! process started. It therefore covers everything that this replica can have applied before a
//! restart, provided that the leader has committed an entry of its own term.

use parking_lot::Mutex;

const ENOUGH: u64 = 3;

/// The latest term and the number of heartbeats accepted in it.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatCount(Mutex<(u64, u64)>);

impl HeartbeatCount {
    /// Records an accepted heartbeat from the leader of `term`.
    pub(crate) fn heard(&self, term: u64) {
        let mut seen = self.0.lock();
        *seen = if seen.0 == term { (term, seen.1.saturating_add(1)) } else { (term, 1) };
    }

    /// Whether enough heartbeats have arrived from the leader of `term` that its commit index
    /// covers everything this replica applied before the process started.
    pub(crate) fn is_enough(&self, term: u64) -> bool {
        let seen = self.0.lock();
        seen.0 == term && seen.1 >= ENOUGH
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_heartbeats_of_one_term_are_enough() {
        let count = HeartbeatCount::default();
        for _ in 0..2 {
            count.heard(5);
        }
        assert!(!count.is_enough(5));
        count.heard(6);
        count.heard(6);
        assert!(!count.is_enough(6) && !count.is_enough(5));
        count.heard(6);
        assert!(count.is_enough(6) && !count.is_enough(5));
    }
}
