//! Turns a volume's counters into the rates that `ogee top` shows.
//!
//! The client reports rates, not counters, so a lost report or a new MDS leader changes nothing.

use crate::stats::{LATENCY_BUCKETS, VolumeStats};
use ogee_common::clock::{self, Instant};
use ogee_proto::mds::VolumeLoad;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;

/// Rates are averages over about this time.
const WINDOW: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default)]
struct Totals {
    reads: u64,
    read_bytes: u64,
    writes: u64,
    write_bytes: u64,
    micros: u64,
    limit_micros: u64,
    in_flight: u64,
    latencies: [u64; LATENCY_BUCKETS],
}

impl Totals {
    /// Sums a volume's counters. Flushes are left out, because they only wait for writes, whose
    /// time is already counted.
    fn of(stats: &VolumeStats) -> Self {
        let VolumeStats { read, write, discard, write_zeroes, .. } = stats;
        Self {
            reads: read.ops,
            read_bytes: read.bytes,
            writes: write.ops + discard.ops + write_zeroes.ops,
            write_bytes: write.bytes,
            micros: read.micros + write.micros + discard.micros + write_zeroes.micros,
            limit_micros: stats.limit_micros,
            in_flight: stats.inflight,
            latencies: std::array::from_fn(|bucket| {
                let kinds = [read, write, discard, write_zeroes];
                kinds.iter().map(|kind| kind.latency_us_log2[bucket]).sum()
            }),
        }
    }
}

/// The readings of the last [`WINDOW`] and the one before them, oldest first. Never empty.
#[derive(Debug)]
pub(crate) struct LoadMeter(Mutex<VecDeque<(Instant, Totals)>>);

impl LoadMeter {
    pub(crate) fn since(stats: &VolumeStats) -> Self {
        Self(Mutex::new([(clock::now(), Totals::of(stats))].into()))
    }

    /// Takes a reading and returns the volume's rates over about the last [`WINDOW`], rounded up.
    /// Returns `None` for an idle volume: no IO has ended in that time, and none was in flight at
    /// its start or none is now.
    pub(super) fn read(&self, stats: &VolumeStats) -> Option<VolumeLoad> {
        let now = Totals::of(stats);
        let mut readings = self.0.lock();
        while readings.get(1).is_some_and(|(at, _)| at.elapsed() >= WINDOW) {
            readings.pop_front();
        }
        let (since, then) = readings[0];
        readings.push_back((clock::now(), now));
        let millis = (clock::micros(since.elapsed()) / 1000).max(1000);
        let grown = |of: fn(&Totals) -> u64| of(&now).saturating_sub(of(&then));
        let rate = |of| grown(of).saturating_mul(1000).div_ceil(millis);
        let ios = grown(|t| t.reads + t.writes);
        (ios > 0 || then.in_flight.min(now.in_flight) > 0).then(|| VolumeLoad {
            volume: 0,
            reads: rate(|t| t.reads),
            read_bytes: rate(|t| t.read_bytes),
            writes: rate(|t| t.writes),
            write_bytes: rate(|t| t.write_bytes),
            mean_micros: grown(|t| t.micros) / ios.max(1),
            limit_micros: grown(|t| t.limit_micros) / ios.max(1),
            in_flight: stats.inflight,
            latencies: std::iter::zip(now.latencies, then.latencies)
                .map(|(now, then)| now.saturating_sub(then))
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rates_follow_the_last_seconds_however_often_they_are_read() {
        let meter = LoadMeter::since(&VolumeStats::default());
        let mut stats = VolumeStats::default();
        let mut rates = vec![];
        for writes in [300, 300, 300, 300, 0, 0, 0] {
            tokio::time::advance(Duration::from_secs(1)).await;
            stats.write.ops += writes;
            stats.write.micros += 700 * writes;
            let load = meter.read(&stats);
            assert_eq!(meter.read(&stats), load, "a repeated report");
            assert!(load.as_ref().is_none_or(|load| load.mean_micros == 700));
            rates.extend(load.map(|load| load.writes));
        }
        assert_eq!(rates, [300, 300, 300, 300, 200, 100]);
        stats.inflight = 1;
        assert!(meter.read(&stats).is_none(), "an IO that has just begun is no stall");
        tokio::time::advance(WINDOW).await;
        assert!(meter.read(&stats).is_some(), "a stalled volume is not idle");
    }
}
