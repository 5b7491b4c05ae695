//! Exponential backoff between retries.
//!
//! The jitter comes from [`crate::rng`] instead of `backon`, so that simulations are deterministic.

use crate::rng;
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use std::time::Duration;

/// An endless series of delays that double up to a limit.
#[derive(Debug)]
pub struct Backoff(ExponentialBackoff);

impl Backoff {
    /// Delays from `min` to `max`. Jitter shortens each by up to half.
    pub fn new(min: Duration, max: Duration) -> Self {
        let policy = ExponentialBuilder::new().with_min_delay(min).with_max_delay(max);
        Self(policy.without_max_times().build())
    }

    /// The next delay.
    pub fn next_delay(&mut self) -> Duration {
        rng::jitter(self.0.next().expect("the series is endless"))
    }

    /// Sleeps for the next delay.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_limit_and_never_end() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        for full in [1, 2, 4].into_iter().chain([5; 1000]).map(Duration::from_secs) {
            assert!((full / 2..=full).contains(&backoff.next_delay()));
        }
    }
}
