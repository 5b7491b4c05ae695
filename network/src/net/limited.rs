//! Remembers the identities that a daemon keeps refusing because of their limits, for
//! `ogee status`.
//!
//! Invariants: a short burst of refusals is not reported, because a large host causes one after
//! every election. The memory use and the report are bounded.

use super::Network;
use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// An identity is reported once it has been refused in this many different seconds.
const SECONDS_MIN: u64 = 5;
/// An identity is forgotten this long after its last refusal.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
const IDENTITIES_MAX: usize = 256;
const REPORTED_MAX: usize = 16;

#[derive(Debug)]
struct Refusals {
    seconds: u64,
    last: Instant,
}

#[derive(Debug, Default)]
pub(super) struct LimitedIdentities(Mutex<BTreeMap<String, Refusals>>);

impl LimitedIdentities {
    pub(super) fn note(&self, who: &str) {
        let now = clock::now();
        let mut all = self.0.lock();
        all.retain(|_, refusals| now < refusals.last + FORGOTTEN_AFTER);
        if all.len() < IDENTITIES_MAX || all.contains_key(who) {
            let known = all.entry(who.to_owned()).or_insert(Refusals { seconds: 1, last: now });
            if now >= known.last + Duration::from_secs(1) {
                *known = Refusals { seconds: known.seconds + 1, last: now };
            }
        }
    }
}

impl Network {
    /// Notes that this daemon has refused a call, because the identity `who` has too many open.
    pub fn note_limited(&self, who: &str) {
        self.quotas.limited.note(who);
    }

    /// Up to 16 identities whose connections or calls this daemon keeps refusing.
    pub fn limited_identities(&self) -> Vec<String> {
        let all = self.quotas.limited.0.lock();
        let lasting = all.iter().filter(|(_, refusals)| {
            refusals.seconds >= SECONDS_MIN && refusals.last.elapsed() < FORGOTTEN_AFTER
        });
        lasting.map(|(who, _)| who.clone()).take(REPORTED_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_refusals_that_go_on_are_reported() {
        let network = Network::default();
        (0..1000).for_each(|_| network.note_limited("host:burst"));
        for _ in 0..2 * SECONDS_MIN {
            network.note_limited("host:full");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(network.limited_identities(), ["host:full"]);
        tokio::time::sleep(FORGOTTEN_AFTER).await;
        assert!(network.limited_identities().is_empty());
    }
}
