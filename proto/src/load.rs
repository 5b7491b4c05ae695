//! Measurements that chunkservers and clients report to the MDS, and arithmetic on them.
//!
//! Counters only grow while a process lives, so the difference of two reports describes the time
//! between them.

use crate::mds::{DiskLoad, LoopLag, VolumeLoad};
use ogee_common::clock;
use std::convert::Infallible;
use std::time::Duration;

const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Timers have a resolution of 1 ms, so a smaller delay means nothing.
const LATE: Duration = Duration::from_millis(3);

/// Calls `record` twenty times a second with how late this thread's event loop woke up. After a
/// stall every missed probe is recorded too, so the share of late probes is the share of time lost.
pub async fn probe_lag(mut record: impl FnMut(Duration)) -> Infallible {
    let mut probes = tokio::time::interval(PROBE_INTERVAL);
    loop {
        record(probes.tick().await.elapsed());
    }
}

impl LoopLag {
    /// Counts one probe of [`probe_lag`].
    pub fn record(&mut self, delay: Duration) {
        self.probes += 1;
        if delay >= LATE {
            self.late += 1;
            self.late_micros += clock::micros(delay);
        }
    }

    /// The share of time in which the loop did not react, from 0 to 100.
    pub fn late_percent(&self) -> u64 {
        (self.late.saturating_mul(100) / self.probes.max(1)).min(100)
    }

    /// How long an event waited for the loop on average, in microseconds.
    pub fn mean_micros(&self) -> u64 {
        self.late_micros / self.probes.max(1)
    }
}

/// The number of buckets in a latency histogram. The last one has no upper bound.
pub const LATENCY_BUCKETS: usize = 26;

/// The bucket for a latency: bucket `i` counts those of `2^i` to `2^(i+1)` microseconds.
pub fn latency_bucket(micros: u64) -> usize {
    (micros.max(1).ilog2() as usize).min(LATENCY_BUCKETS - 1)
}

/// Combines two histograms bucket by bucket. They come from the network, and may have any length.
fn combined(a: &[u64], b: &[u64], combine: fn(u64, u64) -> u64) -> Vec<u64> {
    let at = |counts: &[u64], bucket| counts.get(bucket).copied().unwrap_or(0);
    let buckets = 0..a.len().max(b.len()).min(LATENCY_BUCKETS);
    buckets.map(|bucket| combine(at(a, bucket), at(b, bucket))).collect()
}

impl DiskLoad {
    /// What happened after `earlier`. `None` if the chunkserver restarted in between.
    pub fn since(&self, earlier: &Self) -> Option<Self> {
        let grown = |of: fn(&Self) -> u64| of(self).checked_sub(of(earlier));
        Some(Self {
            micros: grown(|l| l.micros)?,
            lag: Some(LoopLag {
                probes: grown(|l| l.loop_lag().probes)?,
                late: grown(|l| l.loop_lag().late)?,
                late_micros: grown(|l| l.loop_lag().late_micros)?,
            }),
            flushes: grown(|l| l.flushes)?,
            flush_micros: grown(|l| l.flush_micros)?,
            reads: grown(|l| l.reads)?,
            read_micros: grown(|l| l.read_micros)?,
            read_bytes: grown(|l| l.read_bytes)?,
            writes: grown(|l| l.writes)?,
            write_bytes: grown(|l| l.write_bytes)?,
            copied_in_bytes: grown(|l| l.copied_in_bytes)?,
            copied_out_bytes: grown(|l| l.copied_out_bytes)?,
            latencies: combined(&self.latencies, &earlier.latencies, u64::saturating_sub),
        })
    }

    /// The lag of its event loop; zeros if none was reported.
    pub fn loop_lag(&self) -> LoopLag {
        self.lag.unwrap_or_default()
    }

    /// One of its counters as a rate.
    pub fn per_second(&self, count: u64) -> u64 {
        let millis = (self.micros / 1000).max(1);
        count.saturating_mul(1000).saturating_add(millis / 2) / millis
    }
}

impl VolumeLoad {
    /// Reads and writes per second.
    pub fn iops(&self) -> u64 {
        self.reads.saturating_add(self.writes)
    }

    /// The sum of two loads, with the volume id of `self`. The arithmetic saturates, because the
    /// figures come from clients and may be arbitrary.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let sum = |of: fn(&Self) -> u64| of(self).saturating_add(of(other));
        let ios = sum(Self::iops).max(1);
        Self {
            volume: self.volume,
            reads: sum(|l| l.reads),
            read_bytes: sum(|l| l.read_bytes),
            writes: sum(|l| l.writes),
            write_bytes: sum(|l| l.write_bytes),
            mean_micros: sum(|l| l.mean_micros.saturating_mul(l.iops())) / ios,
            limit_micros: sum(|l| l.limit_micros.saturating_mul(l.iops())) / ios,
            in_flight: sum(|l| l.in_flight),
            latencies: combined(&self.latencies, &other.latencies, u64::saturating_add),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_stall_counts_for_as_long_as_it_lasted() {
        let mut lag = LoopLag::default();
        let stall = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            tokio::time::advance(Duration::from_secs(8)).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        tokio::select! {
            () = stall => {}
            never = probe_lag(|delay| lag.record(delay)) => match never {},
        }
        assert!((78..=81).contains(&lag.late_percent()), "{lag:?}");
    }
}
