//! Token buckets for a volume's limits, and the order in which IOs pass them. Time is injected.
//!
//! A **bucket** gains `rate` tokens per second, up to its capacity. An IO costs one token (IOPS) or
//! one per byte (bandwidth). It passes if there are enough tokens **or the bucket is full**, which
//! can leave the bucket in debt. So IOs larger than the capacity pass too, and any interval `t`
//! admits at most `rate * t + max(capacity, largest IO)`. A limit with a burst has two buckets. The
//! sustained bucket saves up `(burst - rate) * seconds` tokens while the volume is idle, so running
//! at `burst` empties it in exactly `seconds`. The peak bucket caps the rate at `burst`. Both hold
//! an extra [`SLACK`] worth of tokens, because timers can fire late.
//!
//! **Order.** Reads wait in one FIFO queue; writes, discards and write-zeroes in another. So a
//! write limit never delays a read. If both heads need a shared bucket, the older goes first,
//! however small the younger is. A head that waits for its own lane's buckets does not block the
//! other lane. No IO starves: a head's own buckets fill only for it, and once they suffice, it
//! eventually becomes the oldest.
//!
//! Used by `throttle.rs` under its lock. Each waiting IO takes one small entry. The front ends
//! bound their number (`VHOST_QUEUE_REQUESTS_MAX` per virtqueue, `NBD_CONNECTION_REQUESTS_MAX` per
//! NBD connection).

use ogee_common::qos::{LimitKind, RateLimit, VolumeLimits};
use std::collections::VecDeque;
use std::time::Duration;

/// Besides its burst, every bucket holds the tokens it gains in this time, and at least one. Timers
/// have millisecond precision, and a busy machine can wake a thread even later.
const SLACK: Duration = Duration::from_millis(100);
/// Bucket levels are stored in billionths of a token, so that a rate of one token per second adds
/// exactly one part per nanosecond.
const PARTS: i128 = 1_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    Read = 0,
    /// Writes, discards, write-zeroes.
    Write = 1,
}

impl Lane {
    const BOTH: [Self; 2] = [Self::Read, Self::Write];

    /// The limits that apply only to this lane.
    const fn own(self) -> [LimitKind; 2] {
        match self {
            Self::Read => [LimitKind::ReadIops, LimitKind::ReadBytes],
            Self::Write => [LimitKind::WriteIops, LimitKind::WriteBytes],
        }
    }
}

/// The limits that both lanes share.
const SHARED: [LimitKind; 2] = [LimitKind::Iops, LimitKind::Bytes];

/// One bucket. Levels and capacity are in [`PARTS`].
#[derive(Debug, Clone, Copy)]
struct Bucket {
    rate: i128,
    capacity: i128,
    /// Negative when the bucket is in debt.
    level: i128,
}

impl Bucket {
    /// A full bucket that holds `burst` tokens and the slack.
    fn full(rate: u64, burst: i128) -> Self {
        let rate = i128::from(rate);
        let slack = (rate * nanos(SLACK)).max(PARTS);
        let capacity = slack.saturating_add(burst.saturating_mul(PARTS));
        Self { rate, capacity, level: capacity }
    }

    fn gain(&mut self, elapsed: Duration) {
        let gained = self.rate.saturating_mul(nanos(elapsed));
        self.level = self.level.saturating_add(gained).min(self.capacity);
    }

    /// Time until an IO of this cost may pass. An IO with cost 0 passes even if there is a debt.
    fn wait(&self, cost: u64) -> Duration {
        let missing = parts(cost).min(self.capacity) - self.level;
        if missing <= 0 || cost == 0 {
            return Duration::ZERO;
        }
        // Round up to avoid repeated early wakeups. The debt is at most one IO.
        let wait = missing.div_euclid(self.rate).saturating_add(1);
        Duration::from_nanos(u64::try_from(wait).unwrap_or(u64::MAX))
    }

    fn take(&mut self, cost: u64) {
        self.level = self.level.saturating_sub(parts(cost));
    }
}

fn nanos(duration: Duration) -> i128 {
    i128::try_from(duration.as_nanos()).unwrap_or(i128::MAX)
}

fn parts(tokens: u64) -> i128 {
    i128::from(tokens) * PARTS
}

#[derive(Debug, Clone, Copy)]
struct Meter {
    limit: RateLimit,
    sustained: Bucket,
    peak: Option<Bucket>,
}

impl Meter {
    /// Creates the buckets for a limit, or returns `None` if the rate is unlimited.
    fn new(limit: RateLimit) -> Option<Self> {
        let saved =
            i128::from(limit.burst.saturating_sub(limit.rate)) * i128::from(limit.burst_seconds);
        let peak = (saved > 0).then(|| Bucket::full(limit.burst, 0));
        (!limit.is_none()).then(|| Self { limit, sustained: Bucket::full(limit.rate, saved), peak })
    }

    /// Carries saved tokens over from the previous limit, up to the new capacity. A debt is carried
    /// over too. Otherwise a tenant could exceed its ceiling by changing its limits after each
    /// large IO.
    fn after(mut self, before: &Self) -> Self {
        self.sustained.level = before.sustained.level.min(self.sustained.capacity);
        self
    }

    fn buckets(&mut self) -> impl Iterator<Item = &mut Bucket> {
        std::iter::once(&mut self.sustained).chain(&mut self.peak)
    }

    fn wait(&self, cost: u64) -> Duration {
        let peak = self.peak.as_ref().map_or(Duration::ZERO, |peak| peak.wait(cost));
        self.sustained.wait(cost).max(peak)
    }
}

#[derive(Debug)]
struct QueuedIo<W> {
    bytes: u64,
    /// Arrival order across both lanes.
    arrival: u64,
    /// The IO was cancelled.
    gone: bool,
    waker: W,
}

/// The entry at position `i` has the number `first + i`. All lower numbers have passed.
#[derive(Debug, Default)]
struct LaneQueue<W> {
    first: u64,
    queue: VecDeque<QueuedIo<W>>,
}

/// A volume's limits and the IOs that wait for them. `W` is the waker type. It starts empty and
/// unlimited. Times are durations since an origin that the caller chooses.
#[derive(Debug, Default)]
pub(crate) struct ThrottleQueues<W> {
    limits: VolumeLimits,
    meters: [Option<Meter>; LimitKind::ALL.len()],
    lines: [LaneQueue<W>; 2],
    arrivals: u64,
    now: Duration,
}

impl<W: Default> ThrottleQueues<W> {
    pub(crate) fn limits(&self) -> VolumeLimits {
        self.limits
    }

    /// Sets the limits. Unchanged limits keep their buckets; new limits start full. IOs that become
    /// eligible pass on the next [`ThrottleQueues::advance`].
    pub(crate) fn set(&mut self, now: Duration, limits: VolumeLimits) {
        self.gain(now);
        for kind in LimitKind::ALL {
            let slot = &mut self.meters[kind as usize];
            let limit = limits.get(kind);
            *slot = match *slot {
                Some(meter) if meter.limit == limit => Some(meter),
                Some(before) => Meter::new(limit).map(|meter| meter.after(&before)),
                None => Meter::new(limit),
            };
        }
        self.limits = limits;
    }

    /// Appends an IO to its queue and returns its number.
    pub(crate) fn join(&mut self, lane: Lane, bytes: u64) -> u64 {
        let arrival = self.arrivals;
        self.arrivals += 1;
        let line = &mut self.lines[lane as usize];
        line.queue.push_back(QueuedIo { bytes, arrival, gone: false, waker: W::default() });
        line.first + line.queue.len() as u64 - 1
    }

    /// The IO's waker slot, or `None` if the IO has passed.
    pub(crate) fn waker(&mut self, lane: Lane, number: u64) -> Option<&mut W> {
        let line = &mut self.lines[lane as usize];
        let at = usize::try_from(number.checked_sub(line.first)?).ok()?;
        line.queue.get_mut(at).map(|waiting| &mut waiting.waker)
    }

    pub(crate) fn is_head(&self, lane: Lane, number: u64) -> bool {
        self.lines[lane as usize].first == number
    }

    /// Cancels a waiting IO. It takes no tokens.
    pub(crate) fn leave(&mut self, lane: Lane, number: u64) {
        let line = &mut self.lines[lane as usize];
        let at = number.checked_sub(line.first).and_then(|at| usize::try_from(at).ok());
        if let Some(waiting) = at.and_then(|at| line.queue.get_mut(at)) {
            waiting.gone = true;
            waiting.waker = W::default();
        }
    }

    /// Admits all eligible IOs in order and calls `passed` with each waker. Returns the time until
    /// the next IO is due, or `None` if no IO is waiting.
    pub(crate) fn advance(&mut self, now: Duration, mut passed: impl FnMut(W)) -> Option<Duration> {
        self.gain(now);
        loop {
            let mut due = None;
            let mut oldest: Option<(u64, Lane)> = None;
            for lane in Lane::BOTH {
                let Some((arrival, bytes)) = self.head(lane) else { continue };
                let own = self.wait(lane.own(), bytes);
                if own > Duration::ZERO {
                    due = earlier(due, own);
                } else if oldest.is_none_or(|(first, _)| arrival < first) {
                    oldest = Some((arrival, lane));
                }
            }
            let Some((_, lane)) = oldest else { return due };
            let bytes = self.head(lane).map_or(0, |(_, bytes)| bytes);
            let shared = self.wait(SHARED, bytes);
            if shared > Duration::ZERO {
                return earlier(due, shared);
            }
            self.take(lane, bytes);
            let line = &mut self.lines[lane as usize];
            if let Some(waiting) = line.queue.pop_front() {
                line.first += 1;
                passed(waiting.waker);
            }
        }
    }

    fn gain(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.now);
        self.now = self.now.max(now);
        for bucket in self.meters.iter_mut().flatten().flat_map(Meter::buckets) {
            bucket.gain(elapsed);
        }
    }

    /// Arrival number and size of the first IO in the lane that was not cancelled.
    fn head(&mut self, lane: Lane) -> Option<(u64, u64)> {
        let line = &mut self.lines[lane as usize];
        while line.queue.front().is_some_and(|waiting| waiting.gone) {
            line.queue.pop_front();
            line.first += 1;
        }
        line.queue.front().map(|waiting| (waiting.arrival, waiting.bytes))
    }

    fn wait(&self, kinds: [LimitKind; 2], bytes: u64) -> Duration {
        let of = |kind: LimitKind| {
            self.meters[kind as usize].map_or(Duration::ZERO, |meter| meter.wait(cost(kind, bytes)))
        };
        kinds.map(of).into_iter().max().unwrap_or_default()
    }

    fn take(&mut self, lane: Lane, bytes: u64) {
        for kind in SHARED.into_iter().chain(lane.own()) {
            if let Some(meter) = &mut self.meters[kind as usize] {
                meter.buckets().for_each(|bucket| bucket.take(cost(kind, bytes)));
            }
        }
    }
}

/// The tokens that an IO of `bytes` costs under this kind of limit.
const fn cost(kind: LimitKind, bytes: u64) -> u64 {
    if kind.counts_bytes() { bytes } else { 1 }
}

fn earlier(a: Option<Duration>, b: Duration) -> Option<Duration> {
    Some(a.map_or(b, |a| a.min(b)))
}

#[cfg(test)]
mod tests;
