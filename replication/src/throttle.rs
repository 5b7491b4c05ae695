//! A bandwidth limit, shared by all transfers of one command.
//!
//! Invariant: the bytes that pass in any interval are at most the rate times the interval, plus one
//! request.

use ogee_common::clock::{self, Instant};
use parking_lot::{Mutex, MutexGuard};
use std::time::Duration;

/// How soon a waiting request notices a new rate.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A limit of bytes per second; none by default.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<Account>);

/// Each request adds its bytes to `booked`, and `paid` catches up at the configured rate. A request
/// may proceed once all earlier requests are paid for.
#[derive(Debug, Default)]
struct Account {
    /// Bytes per second; 0 is no limit.
    rate: u64,
    /// The total bytes requested so far. Like `paid`, it counts in billionths of a byte, so that
    /// each nanosecond adds exactly `rate` to `paid`.
    booked: u128,
    paid: u128,
    updated: Option<Instant>,
}

impl Throttle {
    /// At most `rate` bytes per second; 0 is no limit.
    pub fn new(rate: u64) -> Self {
        Self(Mutex::new(Account { rate, ..Account::default() }))
    }

    /// Brings the account up to date and locks it. Idle time earns no credit for later bursts.
    fn account(&self) -> MutexGuard<'_, Account> {
        let mut account = self.0.lock();
        let now = clock::now();
        let elapsed = account.updated.replace(now).map_or(0, |then| (now - then).as_nanos());
        account.paid = match account.rate {
            0 => account.booked,
            rate => account.booked.min(account.paid + elapsed * u128::from(rate)),
        };
        account
    }

    /// Changes the rate, also for the requests that wait.
    pub fn set_rate(&self, rate: u64) {
        self.account().rate = rate;
    }

    /// Waits until the bytes that have already passed are within the rate. A request passes before
    /// its own bytes are accounted for, so without this call, a series of short transfers with a
    /// new throttle each would not be limited at all.
    pub async fn settle(&self) {
        self.until_paid(self.book(0)).await;
    }

    /// Waits until `bytes` more may pass.
    pub async fn pass(&self, bytes: u64) {
        if bytes > 0 {
            self.until_paid(self.book(bytes)).await;
        }
    }

    /// Books `bytes`, and returns the total that was booked before them.
    fn book(&self, bytes: u64) -> u128 {
        let mut account = self.account();
        let before = account.booked;
        account.booked += u128::from(bytes) * 1_000_000_000;
        before
    }

    async fn until_paid(&self, booked: u128) {
        loop {
            let Account { rate, paid, .. } = *self.account();
            if paid >= booked {
                return;
            }
            let nanos = u64::try_from((booked - paid).div_ceil(rate.into())).unwrap_or(u64::MAX);
            tokio::time::sleep(Duration::from_nanos(nanos).min(RECHECK_INTERVAL)).await;
        }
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
    async fn waiting_requests_follow_a_new_rate() {
        for (rate, seconds) in [(0, 3), (1000, 12)] {
            let throttle = Throttle::new(1);
            let start = clock::now();
            let change = async {
                tokio::time::sleep(Duration::from_millis(2500)).await;
                throttle.set_rate(rate);
            };
            tokio::join!(throttle.pass(5000), throttle.pass(5000), throttle.pass(5000), change);
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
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
