//! The only place that reads the time. A simulation controls this clock by pausing tokio's.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A monotonic instant.
pub type Instant = tokio::time::Instant;

/// Monotonic now.
#[must_use]
pub fn now() -> Instant {
    Instant::now()
}

/// Wall-clock milliseconds since the Unix epoch. It can jump, so use [`now`] for timeouts.
#[must_use]
#[allow(clippy::disallowed_methods)] // this is the seam the lint points to
pub fn unix_ms() -> u64 {
    if let Some(now) = crate::sim::tick_ns() {
        return now / 1_000_000;
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A duration in whole microseconds.
#[must_use]
pub fn micros(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Shows microseconds for people: `85 µs`, `1.4 ms`, `2.0 s`.
#[derive(Debug, Clone, Copy)]
pub struct Micros(pub u64);

impl std::fmt::Display for Micros {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            n @ ..1000 => write!(f, "{n} µs"),
            n @ 1000..1_000_000 => write!(f, "{:.1} ms", n as f64 / 1e3),
            n => write!(f, "{:.1} s", n as f64 / 1e6),
        }
    }
}
