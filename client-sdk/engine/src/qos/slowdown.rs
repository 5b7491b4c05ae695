//! Slows a volume's writes so that a pool move can catch up.
//!
//! The user has not asked for this limit, so it must not look like a hung disk. Invariants: large
//! writes keep flowing, and no write waits here for longer than [`WAIT_MAX`], however deep the
//! queue is.

use crate::limits::SLOWDOWN_GENTLE_MIN;
use crate::qos::throttle::Throttle;
use crate::qos::token_bucket::Lane;
use ogee_common::limits::PAGE_BYTES;
use ogee_common::qos::{LimitKind, RateLimit, VolumeLimits};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Longest delay of a write: a third of Linux's default IO timeout.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// At least this many writes of up to [`LARGE_BYTES`] pass per second, unless the rate is below
/// `SLOWDOWN_GENTLE_MIN`.
const WRITES_MIN: u64 = 3;
const LARGE_BYTES: u64 = 2 << 20;
const MICROS_PER_SECOND: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(crate) struct Slowdown {
    /// Bytes per second; 0 means no limit.
    rate: AtomicU64,
    /// A write is charged the microseconds that it takes at the current rate, rather than its
    /// bytes. Otherwise lowering the rate would prolong the wait that an earlier write has caused.
    pub(crate) throttle: Throttle,
}

impl Slowdown {
    /// Sets the rate. Like [`Throttle::set`], returns true if the caller must start the timer task.
    #[must_use]
    pub(crate) fn set(&self, bytes_per_second: u64) -> bool {
        self.rate.store(bytes_per_second, Ordering::Relaxed);
        let rate = if bytes_per_second == 0 { 0 } else { MICROS_PER_SECOND };
        let limit = RateLimit { rate, ..RateLimit::NONE };
        self.throttle.set(VolumeLimits::NONE.with(LimitKind::WriteBytes, limit))
    }

    /// Waits until a write may start, and returns whether it had to wait. Cancellation-safe.
    pub(crate) async fn enter(&self, bytes: u64) -> bool {
        let rate = self.rate.load(Ordering::Relaxed);
        if rate == 0 {
            return false;
        }
        // Charge at least one page, because the pool move copies a whole page even for a smaller
        // write.
        let bytes = bytes.max(PAGE_BYTES.into());
        let per_large = rate.max(SLOWDOWN_GENTLE_MIN) / WRITES_MIN;
        let counted = bytes.min(per_large.saturating_mul(bytes.div_ceil(LARGE_BYTES)));
        let micros = (counted * MICROS_PER_SECOND).div_ceil(rate);
        Box::pin(tokio::time::timeout(WAIT_MAX, self.throttle.enter(Lane::Write, micros)))
            .await
            .unwrap_or(true)
    }
}
