//! Per-volume IO counters and coarse latency histograms.
//!
//! The IO path updates them with relaxed atomics; the command line reads them. Only the gauge
//! `inflight` ever decreases. To get rates or percentiles, subtract two samples.

use crate::cluster::locality::Distance;
use crate::failed_reads::FailedRanges;
use ogee_common::clock;
use ogee_common::id::{ChunkserverId, CopysetId};
use ogee_proto::load::probe_lag;
use ogee_proto::mds::{ClientSample, LoopLag, RequestTimes};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Buckets of a latency histogram. Bucket `i` counts IOs that took `[2^i, 2^(i+1))` microseconds;
/// the last bucket has no upper bound.
pub const LATENCY_BUCKETS: usize = ogee_proto::load::LATENCY_BUCKETS;
/// A request that succeeds after at least this long has waited in a queue, and so shows that the
/// queue is moving. A faster request may never have been queued, so it proves nothing.
const QUEUED_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoKind {
    Read,
    Write,
    Flush,
    Discard,
    WriteZeroes,
}

impl IoKind {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Flush => "flush",
            Self::Discard => "discard",
            Self::WriteZeroes => "write zeroes",
        }
    }
}

/// Counters of one kind of IO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct OpStats {
    /// Finished IOs, including failed ones.
    pub ops: u64,
    /// Failed IOs.
    pub errors: u64,
    /// Bytes of successful IOs.
    pub bytes: u64,
    /// The sum of all latencies, in microseconds.
    pub micros: u64,
    /// Histogram of durations, see [`LATENCY_BUCKETS`].
    pub latency_us_log2: [u64; LATENCY_BUCKETS],
}

/// Counters for all handles of a volume since it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct VolumeStats {
    /// Reads.
    pub read: OpStats,
    /// Writes.
    pub write: OpStats,
    /// Flushes.
    pub flush: OpStats,
    /// Discards.
    pub discard: OpStats,
    /// Write-zeroes.
    pub write_zeroes: OpStats,
    /// IOs in flight.
    pub inflight: u64,
    /// Attempts that did not end in success, redirects included.
    pub retries: u64,
    /// Attempts that got a `NotLeader` reply.
    pub redirects: u64,
    /// Attempts that timed out or lost their connection.
    pub unknown_outcomes: u64,
    /// Read replies and writes whose checksums did not match.
    pub checksum_mismatches: u64,
    /// Times that writes were quiesced for a volume snapshot.
    pub quiesces: u64,
    /// IOs that waited for the volume's limits before they began.
    pub throttled: u64,
    /// Microseconds that IOs waited for the volume's limits.
    pub limit_micros: u64,
    /// Microseconds that requests waited in the client because their path was full.
    pub queue_micros: u64,
    /// Microseconds that requests spent on finding the leader and on failed attempts.
    pub retry_micros: u64,
    /// Microseconds that requests and replies were on their way.
    pub transit_micros: u64,
    /// Microseconds that requests spent in chunkservers.
    pub server_micros: u64,
    /// Bytes read from chunkservers on this host.
    pub local_read_bytes: u64,
    /// Bytes read from other hosts of this zone.
    pub zone_read_bytes: u64,
    /// Bytes read from all other chunkservers.
    pub remote_read_bytes: u64,
    /// Reads that were meant for a nearby follower, but went to the leader.
    pub follower_misses: u64,
}

#[derive(Debug, Default)]
struct OpCounters {
    ops: AtomicU64,
    errors: AtomicU64,
    bytes: AtomicU64,
    micros: AtomicU64,
    latency: [AtomicU64; LATENCY_BUCKETS],
}

impl OpCounters {
    fn snapshot(&self) -> OpStats {
        let get = |a: &AtomicU64| a.load(Ordering::Relaxed);
        OpStats {
            ops: get(&self.ops),
            errors: get(&self.errors),
            bytes: get(&self.bytes),
            micros: get(&self.micros),
            latency_us_log2: std::array::from_fn(|i| get(&self.latency[i])),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Stats {
    kinds: [OpCounters; 5],
    inflight: AtomicU64,
    pub(crate) retries: AtomicU64,
    pub(crate) redirects: AtomicU64,
    pub(crate) unknown_outcomes: AtomicU64,
    pub(crate) checksum_mismatches: AtomicU64,
    pub(crate) quiesces: AtomicU64,
    pub(crate) throttled: AtomicU64,
    pub(crate) failed_reads: FailedRanges,
    limit_micros: AtomicU64,
    queue_micros: AtomicU64,
    retry_micros: AtomicU64,
    transit_micros: AtomicU64,
    server_micros: AtomicU64,
    /// Bytes read, indexed by the [`Distance`] of the chunkserver that served them.
    read_bytes: [AtomicU64; 3],
    pub(crate) follower_misses: AtomicU64,
    /// The number of IOs that are waiting for the cluster, keyed by the time at which they began to
    /// wait.
    waiting: Mutex<BTreeMap<clock::Instant, u32>>,
    /// When a request last succeeded after a long time in queues.
    queue_moved: Mutex<Option<clock::Instant>>,
    /// The number of `sample` calls in progress. While it is 0, requests skip updating `by_leader`.
    sampling: AtomicU64,
    by_leader: Mutex<BTreeMap<(CopysetId, ChunkserverId), RequestTimes>>,
}

pub(crate) fn bump(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// The counters of `sum` and `other`, combined one by one.
fn combine(sum: RequestTimes, other: &RequestTimes, op: fn(u64, u64) -> u64) -> RequestTimes {
    RequestTimes {
        reads: op(sum.reads, other.reads),
        read_micros: op(sum.read_micros, other.read_micros),
        writes: op(sum.writes, other.writes),
        write_micros: op(sum.write_micros, other.write_micros),
        transit_micros: op(sum.transit_micros, other.transit_micros),
        retry_micros: op(sum.retry_micros, other.retry_micros),
        ..sum
    }
}

impl Stats {
    /// Counts a request that succeeded.
    pub(crate) fn answered(&self, times: RequestTimes) {
        self.retry_micros.fetch_add(times.retry_micros, Ordering::Relaxed);
        self.transit_micros.fetch_add(times.transit_micros, Ordering::Relaxed);
        self.server_micros.fetch_add(times.read_micros + times.write_micros, Ordering::Relaxed);
        if self.sampling.load(Ordering::Relaxed) > 0 {
            let mut all = self.by_leader.lock();
            let sum = all
                .entry((CopysetId(times.copyset), ChunkserverId(times.chunkserver)))
                .or_default();
            *sum = combine(times, sum, u64::saturating_add);
        }
    }

    pub(crate) fn read_from(&self, distance: Distance, bytes: u32) {
        self.read_bytes[distance as usize].fetch_add(bytes.into(), Ordering::Relaxed);
    }

    /// Counts a wait for room in a congestion window.
    pub(crate) fn was_queued(&self, time: Duration) {
        self.queue_micros.fetch_add(clock::micros(time), Ordering::Relaxed);
    }

    /// Watches the IO for `time`, for `ogee volume why`. Samples may overlap; do not cancel one.
    pub(crate) async fn sample(&self, time: Duration) -> ClientSample {
        let began = clock::now();
        let before = self.snapshot();
        let earlier = self.by_leader.lock().clone();
        let mut lag = LoopLag::default();
        bump(&self.sampling);
        let Err(_elapsed) = tokio::time::timeout(time, probe_lag(|delay| lag.record(delay))).await;
        self.sampling.fetch_sub(1, Ordering::Relaxed);
        let now = self.snapshot();
        let later = self.by_leader.lock().clone();
        // Leave out flushes, because they only wait for writes, whose time is already counted.
        let grown = |of: fn(&OpStats) -> u64| {
            let sum =
                |s: &VolumeStats| of(&s.read) + of(&s.write) + of(&s.discard) + of(&s.write_zeroes);
            sum(&now) - sum(&before)
        };
        let requests = later.into_iter().map(|(key, times)| {
            earlier.get(&key).map_or(times, |old| combine(times, old, u64::saturating_sub))
        });
        ClientSample {
            micros: clock::micros(began.elapsed()),
            lag: Some(lag),
            ios: grown(|o| o.ops),
            errors: grown(|o| o.errors),
            bytes: grown(|o| o.bytes),
            in_flight: now.inflight,
            io_micros: grown(|o| o.micros),
            limit_micros: now.limit_micros - before.limit_micros,
            queue_micros: now.queue_micros - before.queue_micros,
            requests: requests.filter(|times| times.reads + times.writes > 0).collect(),
            ..ClientSample::default()
        }
    }

    /// Counts an IO from now until [`OpTimer::done`]; one that is dropped counts as failed.
    pub(crate) fn start(&self, kind: IoKind) -> OpTimer<'_> {
        bump(&self.inflight);
        OpTimer { stats: self, kind, started: clock::now(), bytes: None }
    }

    /// Counts an IO as waiting for the cluster until the result is dropped.
    pub(crate) fn start_waiting(&self) -> Waiting<'_> {
        let since = clock::now();
        *self.waiting.lock().entry(since).or_default() += 1;
        Waiting { stats: self, since }
    }

    /// How long the oldest IO has waited. Time spent on the volume's limits does not count.
    pub(crate) fn longest_wait(&self) -> Option<Duration> {
        self.waiting.lock().keys().next().map(clock::Instant::elapsed)
    }

    /// Records that a request has succeeded after taking the time `after`. A slow success shows
    /// that a long queue is still moving.
    pub(crate) fn note_success(&self, after: Duration) {
        if after >= QUEUED_AFTER {
            *self.queue_moved.lock() = Some(clock::now());
        }
    }

    /// Whether a request that had been queued for long has succeeded in the last `within`. If so,
    /// the volume is slow rather than stalled.
    pub(crate) fn has_queue_moved(&self, within: Duration) -> bool {
        self.queue_moved.lock().is_some_and(|at| at.elapsed() < within)
    }

    /// Samples the counters one by one, not atomically.
    pub(crate) fn snapshot(&self) -> VolumeStats {
        let get = |a: &AtomicU64| a.load(Ordering::Relaxed);
        let of = |kind: IoKind| self.kinds[kind as usize].snapshot();
        VolumeStats {
            read: of(IoKind::Read),
            write: of(IoKind::Write),
            flush: of(IoKind::Flush),
            discard: of(IoKind::Discard),
            write_zeroes: of(IoKind::WriteZeroes),
            inflight: get(&self.inflight),
            retries: get(&self.retries),
            redirects: get(&self.redirects),
            unknown_outcomes: get(&self.unknown_outcomes),
            checksum_mismatches: get(&self.checksum_mismatches),
            quiesces: get(&self.quiesces),
            throttled: get(&self.throttled),
            limit_micros: get(&self.limit_micros),
            queue_micros: get(&self.queue_micros),
            retry_micros: get(&self.retry_micros),
            transit_micros: get(&self.transit_micros),
            server_micros: get(&self.server_micros),
            local_read_bytes: get(&self.read_bytes[Distance::Host as usize]),
            zone_read_bytes: get(&self.read_bytes[Distance::Zone as usize]),
            remote_read_bytes: get(&self.read_bytes[Distance::Far as usize]),
            follower_misses: get(&self.follower_misses),
        }
    }
}

pub(crate) struct Waiting<'a> {
    stats: &'a Stats,
    since: clock::Instant,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.stats.waiting.lock().entry(self.since) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// Times one IO and records it on drop.
#[derive(Debug)]
pub(crate) struct OpTimer<'a> {
    stats: &'a Stats,
    kind: IoKind,
    started: clock::Instant,
    bytes: Option<u64>,
}

impl OpTimer<'_> {
    /// Counts the time so far as a wait for the volume's limits.
    pub(crate) fn was_throttled(&self) {
        bump(&self.stats.throttled);
        self.stats.limit_micros.fetch_add(clock::micros(self.started.elapsed()), Ordering::Relaxed);
    }

    /// Marks the IO as successful.
    pub(crate) fn done(mut self, bytes: u64) {
        self.bytes = Some(bytes);
    }
}

impl Drop for OpTimer<'_> {
    fn drop(&mut self) {
        let counters = &self.stats.kinds[self.kind as usize];
        bump(&counters.ops);
        match self.bytes {
            Some(bytes) => _ = counters.bytes.fetch_add(bytes, Ordering::Relaxed),
            None => bump(&counters.errors),
        }
        let took = self.started.elapsed();
        bump(&counters.latency[bucket(took)]);
        counters.micros.fetch_add(clock::micros(took), Ordering::Relaxed);
        self.stats.inflight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The histogram bucket of a duration. Pure.
fn bucket(took: Duration) -> usize {
    let us = took.as_micros().max(1);
    (us.ilog2() as usize).min(LATENCY_BUCKETS - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_powers_of_two_microseconds() {
        let of = |us| bucket(Duration::from_micros(us));
        assert_eq!((of(0), of(1), of(2), of(3), of(4), of(1023), of(1024)), (0, 0, 1, 1, 2, 9, 10));
        assert_eq!(of(u64::MAX), LATENCY_BUCKETS - 1);
    }

    #[test]
    fn ops_bytes_errors_and_inflight_are_counted() {
        let stats = Stats::default();
        let timer = stats.start(IoKind::Write);
        assert_eq!(stats.snapshot().inflight, 1);
        timer.done(4096);
        drop(stats.start(IoKind::Write));
        let s = stats.snapshot();
        assert_eq!((s.inflight, s.write.ops, s.write.errors, s.write.bytes), (0, 2, 1, 4096));
        assert_eq!(s.write.latency_us_log2.iter().sum::<u64>(), 2);
        assert_eq!(s.read, OpStats::default());
    }
}
