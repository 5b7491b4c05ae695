//! [`Pace`] throttles background work, to leave CPU, disk and network to the guests.
//!
//! All tasks that do one kind of work share one `Pace`. It limits their bytes per second. If guests
//! were served during a [`Portion`], it also rests [`BACKGROUND_REST`] times as long as the portion
//! took. So the work's share is bounded on any machine and shrinks under load, while an idle
//! machine runs it at the full rate. Invariant: no work is dropped or starved. Portions run in FIFO
//! order, and even many simultaneous rests end within [`BACKGROUND_REST_MAX`].

use ogee_common::clock::{self, Instant};
use ogee_common::limits::{BACKGROUND_REST, BACKGROUND_REST_MAX};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Counts the guest requests that this process served: reads, and writes on all its replicas.
#[derive(Debug, Default)]
pub(crate) struct GuestActivity(AtomicU64);

impl GuestActivity {
    pub(crate) fn served(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A rate limiter for background work.
#[derive(Debug)]
pub struct Pace {
    bytes_per_second: AtomicU64,
    /// When the next caller may proceed.
    free_at: Mutex<Option<Instant>>,
}

/// Guard for a unit of background work. Dropping it starts the rest period.
#[derive(Debug)]
pub(crate) struct Portion<'a> {
    pace: &'a Pace,
    guests: &'a GuestActivity,
    served: u64,
    since: Instant,
}

impl Drop for Portion<'_> {
    fn drop(&mut self) {
        if self.guests.count() != self.served {
            let rest =
                self.since.elapsed().saturating_mul(BACKGROUND_REST).min(BACKGROUND_REST_MAX);
            self.pace.rest(rest);
        }
    }
}

impl Pace {
    /// Creates a limiter. A rate of 0 is unlimited, but rests still apply.
    pub const fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: AtomicU64::new(bytes_per_second), free_at: Mutex::new(None) }
    }

    /// Changes the rate for the next portions. 0 means no limit.
    pub(crate) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Charges `bytes` and waits for the caller's turn.
    pub(crate) async fn pass(&self, bytes: usize) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let micros = (bytes as u64).saturating_mul(1_000_000).checked_div(rate);
        let turn = self.reserve(Duration::from_micros(micros.unwrap_or(0)));
        if turn > clock::now() {
            tokio::time::sleep_until(turn).await;
        }
    }

    /// Begins work that competes with the guests.
    pub(crate) fn work<'a>(&'a self, guests: &'a GuestActivity) -> Portion<'a> {
        Portion { pace: self, guests, served: guests.count(), since: clock::now() }
    }

    /// Delays callers by another `time`, but not beyond [`BACKGROUND_REST_MAX`] from now. The rests
    /// of many portions must not add up to a timeout.
    fn rest(&self, time: Duration) {
        let now = clock::now();
        let mut free_at = self.free_at.lock();
        let taken = free_at.unwrap_or(now).max(now);
        *free_at = Some(taken.max((taken + time).min(now + BACKGROUND_REST_MAX)));
    }

    /// Reserves the next slot of length `time` and returns its start.
    fn reserve(&self, time: Duration) -> Instant {
        let mut free_at = self.free_at.lock();
        let turn = free_at.unwrap_or_else(clock::now).max(clock::now());
        *free_at = Some(turn + time);
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_rate_is_kept_over_many_portions_of_two_at_once() {
        let pace = Pace::new(1 << 20);
        let start = clock::now();
        let take = async || {
            for _ in 0..10 {
                pace.pass(64 << 10).await;
            }
        };
        tokio::join!(take(), take());
        // 20 portions of 1/16 s; nothing waits for the last one.
        let took = start.elapsed();
        assert!(
            took >= Duration::from_millis(1180) && took <= Duration::from_millis(1200),
            "{took:?}"
        );
        tokio::time::advance(Duration::from_secs(60)).await;
        let start = clock::now();
        pace.pass(1 << 20).await;
        assert_eq!(
            start.elapsed(),
            Duration::ZERO,
            "idle time is no credit, but the first portion waits for nobody"
        );
        pace.pass(1).await;
        assert!(start.elapsed() >= Duration::from_secs(1), "and the minute was not saved up");
    }

    #[tokio::test(start_paused = true)]
    async fn work_beside_guests_is_followed_by_a_rest() {
        let pace = Pace::new(0);
        let guests = GuestActivity::default();
        let work = async |served: bool, time: Duration| {
            let portion = pace.work(&guests);
            if served {
                guests.served();
            }
            tokio::time::advance(time).await;
            drop(portion);
            let start = clock::now();
            pace.pass(1).await;
            start.elapsed()
        };
        let time = Duration::from_millis(10);
        assert_eq!(work(false, time).await, Duration::ZERO, "nobody to give way to");
        let rest = work(true, time).await;
        assert!(rest >= time * BACKGROUND_REST && rest < time * (BACKGROUND_REST + 1), "{rest:?}");
        let rest = work(true, Duration::from_secs(3600)).await;
        assert!(
            rest <= BACKGROUND_REST_MAX + Duration::from_millis(1),
            "{rest:?}: guests do not stop it altogether"
        );
        let many: Vec<_> = (0..16).map(|_| pace.work(&guests)).collect();
        guests.served();
        tokio::time::advance(Duration::from_secs(1)).await;
        drop(many);
        let start = clock::now();
        pace.pass(1).await;
        let rest = start.elapsed();
        assert!(
            rest <= BACKGROUND_REST_MAX + Duration::from_millis(1),
            "{rest:?}: the rests of many do not add up"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_rate_nothing_waits() {
        let pace = Pace::new(0);
        let start = clock::now();
        for _ in 0..100 {
            pace.pass(usize::MAX).await;
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}
