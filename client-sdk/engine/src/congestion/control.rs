//! The congestion control law, which sizes a window from the latency of its requests. It does no
//! IO.
//!
//! A window is the measured rate times a target latency, plus a small increment. The target is the
//! latency of the empty path, called the *base*, plus a short queueing delay. A
//! volume's *neighbours* are the other active volumes that compete with it. ADR 0033 gives the
//! reasons.
//!
//! Times are microseconds. Instants count from the Unix epoch, so that all clients probe together.

/// Queueing delay allowed to a volume without neighbours. It is long enough to ride out brief
/// pauses, and far below any timeout.
const QUEUE_ALONE: u64 = 200_000;
/// Lowest target latency of a guest with neighbours. It gives competing volumes on a short path the
/// same target, even if their probes measured different bases.
const TARGET_SHARED_MIN: u64 = 11_000;
/// A fast path stays busy with this many bytes queued. If they take less time than
/// `TARGET_SHARED_MIN` allows, the target latency is lowered to match.
const QUEUE_BYTES_ENOUGH: u64 = 2 << 20;
/// Longest queueing delay allowed to a guest with neighbours.
const QUEUE_SHARED_MAX: u64 = 80_000;
/// The window before anything is measured.
const INITIAL_BYTES_ALONE: u64 = 3 << 20;
const INITIAL_BYTES_SHARED: u64 = 256 << 10;
/// Number of consecutive probes, of which the fastest is used. The first probe may be delayed by
/// queues that are still draining.
const PROBES: u32 = 2;
/// The interval between measurements of the base latency, as a multiple of that latency and within
/// the bounds below. Most paths get the shortest interval, so that competing volumes probe at the
/// same time and none of them keeps a queue while the others measure.
const PROBE_AFTER_BASES: u64 = 16;
const PROBE_PERIOD_MIN: u64 = 1 << 20;
const PROBE_PERIOD_MAX: u64 = 1 << 24;
/// A guest's smallest window, in halves of `WindowControl::unit`. It lets three pieces of an IO be
/// in flight. With fewer, the pieces tend to travel together, so the link and the disk take turns
/// being idle.
const GUEST_HALF_UNITS_MIN: u64 = 5;
/// A window of at most this many times `WindowControl::unit` suggests that the base latency was
/// underestimated. A much slower probe is then accepted instead of being ignored as an outlier.
const SQUEEZED_UNITS: u64 = 4;
const SECOND: u64 = 1_000_000;

/// How much room a window must leave for other volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// No other volume is active.
    Alone,
    /// A guest with neighbours.
    Equal,
    /// Bulk work with neighbours.
    Yielding,
}

/// A request's state at the time when it entered the window.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sent {
    pub(crate) at: u64,
    pub(crate) bytes: u64,
    /// Bytes in flight, including this request.
    pub(crate) in_flight: u64,
    /// Set by [`WindowControl::sending`].
    pub(crate) round: u64,
    /// Whether the request is a probe, which is sent alone to measure the base latency.
    pub(crate) is_probe: bool,
}

/// Sums over the answered requests that were sent since the window last changed.
#[derive(Debug, Default)]
struct Round {
    number: u64,
    requests: u64,
    bytes: u64,
    latency: u64,
    /// Peak number of bytes in flight. The mean at sending time would miss half of each batch.
    peak: u64,
}

#[derive(Debug)]
pub(crate) struct WindowControl {
    /// The smallest window, in bytes.
    unit: u64,
    pub(crate) sharing: Sharing,
    /// The throughput of each of the last two rounds, in bytes per second. The higher value is
    /// used, so that one slow disk flush does not shrink the window.
    rates: Option<[u64; 2]>,
    /// Mean latency of the last round.
    latency: Option<u64>,
    base: Option<u64>,
    /// Number of probes answered in the current series; `fastest_probe` is their lowest latency.
    probes: u32,
    fastest_probe: u64,
    probed_at: u64,
    round: Round,
}

impl WindowControl {
    pub(crate) fn new(unit: u64) -> Self {
        Self {
            unit,
            sharing: Sharing::Alone,
            rates: None,
            latency: None,
            base: None,
            probes: 0,
            fastest_probe: u64::MAX,
            probed_at: 0,
            round: Round::default(),
        }
    }

    /// The mean latency of the last round, or a default before the first round.
    pub(crate) fn latency(&self) -> u64 {
        self.latency.unwrap_or(QUEUE_ALONE)
    }

    fn rate(&self) -> Option<u64> {
        self.rates.map(|[older, newer]| older.max(newer))
    }

    fn target(&self) -> u64 {
        let base = self.base.unwrap_or(0);
        let time_of = |bytes| bytes * SECOND / self.rate().unwrap_or(0).max(1);
        // Allow a queueing delay of about two disk flushes, because a write may have to wait for
        // flushes in progress. Estimate the duration of a flush as the base latency minus the time
        // that the probe's own bytes took to transfer.
        let flushes = 2 * base.saturating_sub(time_of(self.unit) * 5 / 4);
        let least = TARGET_SHARED_MIN.saturating_sub(base).min(time_of(QUEUE_BYTES_ENOUGH));
        let shared = flushes.clamp(least, QUEUE_SHARED_MAX);
        base + match self.sharing {
            Sharing::Alone => flushes + QUEUE_ALONE,
            Sharing::Equal => shared,
            Sharing::Yielding => shared / 2,
        }
    }

    /// The bytes that may be in flight.
    pub(crate) fn window(&self) -> u64 {
        let Some(rate) = self.rate() else {
            let is_alone = self.sharing == Sharing::Alone;
            return if is_alone { INITIAL_BYTES_ALONE } else { INITIAL_BYTES_SHARED };
        };
        let carried = rate.saturating_mul(self.target()) / SECOND;
        // This increment is relatively larger for a small window than for a large one, which makes
        // the windows of competing volumes converge.
        let extra = carried.saturating_mul(self.unit).isqrt() / 2;
        let half_units = if self.sharing == Sharing::Yielding { 2 } else { GUEST_HALF_UNITS_MIN };
        (carried + extra).max(half_units * self.unit / 2)
    }

    /// Whether the window should drain now and then send a probe. The probe measures the base
    /// latency. A window that is not full holds back no request, so it needs no such measurement.
    ///
    /// Even the first probe waits for the start of a period, when other clients drain too. At any
    /// other time it would include their queues in the base, and the window would then add to those
    /// queues.
    pub(crate) fn wants_probe(&self, now: u64, is_full: bool) -> bool {
        if self.probes > 0 {
            return true;
        }
        let Some(latency) = self.latency.filter(|_| is_full) else { return false };
        let period = match (self.sharing, self.base) {
            (Sharing::Alone, _) if latency < QUEUE_ALONE => return false,
            (_, None) => PROBE_PERIOD_MIN,
            (Sharing::Alone, _) => PROBE_PERIOD_MAX,
            (_, Some(base)) => (PROBE_AFTER_BASES * base).next_power_of_two(),
        };
        let period = period.clamp(PROBE_PERIOD_MIN, PROBE_PERIOD_MAX);
        now / period > self.probed_at / period && now % period < 2 * latency
    }

    /// Assigns a request to the current round.
    pub(crate) fn sending(&mut self, sent: &mut Sent) {
        sent.round = self.round.number;
        self.round.peak = self.round.peak.max(sent.in_flight);
    }

    /// Updates the estimates with the latency of a successful request.
    pub(crate) fn answered(&mut self, sent: &Sent, now: u64) {
        let latency = now.saturating_sub(sent.at).max(1);
        if sent.is_probe {
            return self.probe_answered(latency, now);
        }
        // The base latency cannot be much higher than that of any request, so lower it if
        // necessary. Allow a margin of 50 %, because this request may have been fast by chance.
        self.base = self.base.map(|base| base.min(latency * 3 / 2));
        let round = &mut self.round;
        if sent.round != round.number {
            return;
        }
        round.requests += 1;
        round.bytes += sent.bytes;
        round.latency += latency;
        if round.bytes >= round.peak {
            self.end_round();
        }
    }

    fn end_round(&mut self) {
        let number = self.round.number + 1;
        let round = std::mem::replace(&mut self.round, Round { number, ..Round::default() });
        let latency = round.latency / round.requests;
        // By Little's law, the throughput is the bytes in flight divided by the latency.
        let rate = round.peak * SECOND / latency;
        let last = self.rates.map_or(rate, |[_, newer]| newer);
        // Below the target latency, a lower rate only means lower demand, so keep the old rate.
        self.rates = Some([last, if latency < self.target() { rate.max(last) } else { rate }]);
        self.latency = Some(latency);
    }

    fn probe_answered(&mut self, latency: u64, now: u64) {
        self.fastest_probe = self.fastest_probe.min(latency);
        self.probes = (self.probes + 1) % PROBES;
        if self.probes > 0 {
            return;
        }
        let probed = std::mem::replace(&mut self.fastest_probe, u64::MAX);
        // Raise the base slowly, and ignore outliers, because probes may have waited in the queues
        // of other clients. If the path has really become much slower, the window becomes tiny, and
        // then the outlier is accepted.
        let is_squeezed = self.window() <= SQUEEZED_UNITS * self.unit;
        self.base = Some(match self.base {
            Some(base) if probed > 2 * base && !is_squeezed => base,
            Some(base) if probed > base => (3 * base + probed) / 4,
            _ => probed,
        });
        self.probed_at = now;
    }
}
