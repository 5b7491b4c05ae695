//! Tracks how slow the path to each host has recently been. Timeouts are extended accordingly, by
//! an amount called *slack* (ADR 0032).
//!
//! Invariant: only a path that works but is slow gets slack. A peer that hangs or pauses once gets
//! none, and neither does a slow disk.

use super::Network;
use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Round trips that a timeout must allow for. Connecting with TLS takes four, and a probe six.
const ROUND_TRIPS: u32 = 8;
/// The margin that every timeout already includes, which is subtracted from the slack.
const SPARE: Duration = Duration::from_millis(500);
/// Upper limit of the slack: enough for TCP to lose a packet five times in a row.
pub(super) const SLACK_MAX: Duration = Duration::from_secs(10);
/// Extra silence allowed on a congested path, where TCP waits seconds before it retransmits a
/// packet and doubles that wait each time.
const CONGESTED_SILENCE: Duration = Duration::from_secs(60);
/// How long a peak is remembered. A lower value may replace it after half of this time.
const MEMORY: Duration = Duration::from_secs(30);

/// The highest recent value for each key.
#[derive(Debug, Default)]
struct Peaks(Mutex<BTreeMap<String, (Duration, Instant)>>);

impl Peaks {
    fn get(&self, key: &str) -> Duration {
        let peak = self.0.lock().get(key).copied();
        peak.filter(|(_, at)| at.elapsed() < MEMORY).map_or(Duration::ZERO, |(peak, _)| peak)
    }

    fn raise(&self, key: &str, value: Duration) {
        let value = value.min(SLACK_MAX);
        let mut all = self.0.lock();
        all.retain(|_, (_, at)| at.elapsed() < MEMORY);
        if all.get(key).is_none_or(|(peak, at)| value >= *peak || at.elapsed() >= MEMORY / 2) {
            all.insert(key.to_owned(), (value, clock::now()));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Delays {
    /// Keyed by host, because all daemons of a host share the path.
    slack: Peaks,
    /// For each address, the length of the silence after which we last closed a connection.
    silences: Peaks,
    queue_moved: Mutex<Option<Instant>>,
}

/// The slack that a path with this round trip needs.
pub(super) fn slack_for(round_trip: Duration) -> Duration {
    (round_trip * ROUND_TRIPS).saturating_sub(SPARE).min(SLACK_MAX)
}

/// The host part of `host:port`.
pub fn host_of(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host)
}

impl Network {
    /// What to add to a timeout for `host:port`. Zero on a fast path, and at most 10 s.
    pub fn slack(&self, addr: &str) -> Duration {
        self.delays.slack.get(host_of(addr))
    }

    /// Records a round-trip time. It must not include time that the peer spent on processing.
    pub(crate) fn note_round_trip(&self, addr: &str, time: Duration) {
        let slack = slack_for(time);
        if !slack.is_zero() {
            self.delays.slack.raise(host_of(addr), slack);
        }
    }

    /// When bytes last arrived on a connection whose queueing delay is several seconds.
    pub fn long_queue_moved(&self) -> Option<Instant> {
        *self.delays.queue_moved.lock()
    }

    pub(crate) fn note_long_queue_moved(&self) {
        *self.delays.queue_moved.lock() = Some(clock::now());
    }

    /// Whether round trips to `addr` take over a second. Reconnecting on such a path only adds to
    /// the load.
    pub(crate) fn is_congested(&self, addr: &str) -> bool {
        self.slack(addr) == SLACK_MAX
    }

    /// How much longer than usual a connection to `addr` may be silent.
    pub(crate) fn extra_silence(&self, addr: &str) -> Duration {
        if self.is_congested(addr) {
            return CONGESTED_SILENCE;
        }
        self.slack(addr).max(self.delays.silences.get(addr))
    }

    /// Records that we closed a silent connection. In case the peer was only slow, the next
    /// connection gets more time.
    pub(crate) fn note_silence(&self, addr: &str, time: Duration) {
        self.delays.silences.raise(addr, time);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_host_has_slack_and_only_for_a_while() {
        let network = Network::default();
        network.note_round_trip("fast:1", Duration::from_millis(50));
        network.note_silence("fast:1", Duration::from_secs(2));
        network.note_round_trip("slow:1", Duration::from_secs(60));
        network.note_round_trip("slow:1", Duration::from_millis(100));
        assert_eq!(network.slack("fast:1"), Duration::ZERO);
        assert_eq!(network.slack("slow:2"), SLACK_MAX);
        tokio::time::advance(MEMORY).await;
        assert_eq!(network.slack("slow:1") + network.extra_silence("fast:1"), Duration::ZERO);
    }
}
