//! A bandwidth limit, shared by all transfers of one command.
//!
//! Invariant: in any interval, at most the rate times the interval passes, plus one request.

use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A limit of bytes per second; none by default.
#[derive(Debug, Default)]
pub struct Throttle {
    /// Bytes per second; 0 is no limit.
    rate: AtomicU64,
    /// When the next request may pass.
    paid: Mutex<Option<Instant>>,
}

impl Throttle {
    /// At most `rate` bytes per second; 0 is no limit.
    pub fn new(rate: u64) -> Self {
        Self { rate: rate.into(), paid: Mutex::default() }
    }

    /// Changes the rate for later requests.
    pub(crate) fn set_rate(&self, rate: u64) {
        self.rate.store(rate, Relaxed);
    }

    /// Waits out the time that the last request has taken in advance. Many short transfers with a
    /// throttle each would otherwise have no limit.
    pub(crate) async fn settle(&self) {
        let paid = *self.paid.lock();
        if let Some(until) = paid {
            tokio::time::sleep_until(until).await;
        }
    }

    /// Waits until `bytes` more may pass.
    pub async fn pass(&self, bytes: u64) {
        let rate = self.rate.load(Relaxed);
        if rate == 0 || bytes == 0 {
            return;
        }
        let micros =
            u64::try_from(u128::from(bytes) * 1_000_000 / u128::from(rate)).unwrap_or(u64::MAX);
        let cost = Duration::from_micros(micros);
        let until = {
            let mut paid = self.paid.lock();
            let from = paid.unwrap_or_else(clock::now).max(clock::now());
            *paid = Some(from + cost);
            from
        };
        tokio::time::sleep_until(until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_of_one_request_each_keep_their_rates_if_they_settle() {
        let start = clock::now();
        for rate in [1000, 500, 100] {
            let throttle = Throttle::default();
            throttle.set_rate(rate);
            throttle.pass(1000).await;
            throttle.settle().await;
        }
        assert_eq!(start.elapsed().as_secs(), 1 + 2 + 10);
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_is_kept() {
        let throttle = Throttle::new(1000);
        let start = clock::now();
        for _ in 0..11 {
            throttle.pass(500).await;
        }
        let spent = (clock::now() - start).as_millis();
        assert!((5000..5100).contains(&spent), "{spent}");
        Throttle::default().pass(u64::MAX).await;
    }
}
