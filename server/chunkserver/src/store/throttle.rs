//! [`Throttle`] slows down background work, to leave CPU, disk and network to the guests.
//!
//! All tasks that do one kind of work share one `Throttle`. It limits their bytes per second. If
//! guests were served during a [`WorkBatch`], it also rests `BACKGROUND_REST` times as long as
//! the batch took. So the work's share is bounded on any machine and shrinks under load, while an
//! idle machine runs it at the full rate. Invariant: no work is dropped or starved. Batches run in
//! FIFO order, and even many simultaneous rests end within `BACKGROUND_REST_MAX`.

use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Background work that competes with guests pauses for this multiple of its run time, so it gets
/// an eighth of the time.
const BACKGROUND_REST: u32 = 7;
/// Upper limit of that pause, so that background work finishes even on the busiest machine. It must
/// stay far below `RAFT_FETCH_TIMEOUT`, because a fetch from another replica also waits for that
/// replica's pause.
const BACKGROUND_REST_MAX: Duration = Duration::from_millis(500);

/// Counts the guest requests that this process served: reads, and writes on all its replicas.
#[derive(Debug, Default)]
pub(crate) struct GuestActivity {
    requests: AtomicU64,
    /// The last request count that [`Self::is_recent`] saw, and when it first saw that count.
    seen: Mutex<(u64, Option<Instant>)>,
}

impl GuestActivity {
    pub(crate) fn served(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Whether guests were active recently: this call, or one within the last second, saw the
    /// request count change.
    pub(crate) fn is_recent(&self) -> bool {
        let (count, since) = &mut *self.seen.lock();
        if std::mem::replace(count, self.count()) != *count {
            *since = Some(clock::now());
        }
        since.is_some_and(|since| since.elapsed() < Duration::from_secs(1))
    }
}

/// A rate limiter for background work.
#[derive(Debug)]
pub struct Throttle {
    bytes_per_second: AtomicU64,
    /// When the next caller may proceed.
    free_at: Mutex<Option<Instant>>,
}

/// Guard for a unit of background work. Dropping it starts the rest period.
#[derive(Debug)]
pub(crate) struct WorkBatch<'a> {
    throttle: &'a Throttle,
    guests: &'a GuestActivity,
    served: u64,
    since: Instant,
}

impl Drop for WorkBatch<'_> {
    fn drop(&mut self) {
        if self.guests.count() != self.served {
            let rest =
                self.since.elapsed().saturating_mul(BACKGROUND_REST).min(BACKGROUND_REST_MAX);
            self.throttle.rest(rest);
        }
    }
}

impl Throttle {
    /// Creates a limiter. A rate of 0 is unlimited, but rests still apply.
    pub const fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: AtomicU64::new(bytes_per_second), free_at: Mutex::new(None) }
    }

    /// Changes the rate for the next batches. 0 means no limit.
    pub(crate) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Charges `bytes` and waits for the caller's turn.
    pub(crate) async fn pass(&self, bytes: usize) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let micros = (bytes as u64).saturating_mul(1_000_000).checked_div(rate);
        self.take_turn(Duration::from_micros(micros.unwrap_or(0))).await;
    }

    /// Waits for the caller's turn, which lasts `time`.
    pub(crate) async fn take_turn(&self, time: Duration) {
        let start = self.reserve(time);
        if start > clock::now() {
            tokio::time::sleep_until(start).await;
        }
    }

    /// Begins work that competes with the guests.
    pub(crate) fn work<'a>(&'a self, guests: &'a GuestActivity) -> WorkBatch<'a> {
        WorkBatch { throttle: self, guests, served: guests.count(), since: clock::now() }
    }

    /// Delays the next callers by a further `time`, but not beyond `BACKGROUND_REST_MAX` from now.
    /// Without that limit, the pauses after many batches could add up and make a caller time out.
    fn rest(&self, time: Duration) {
        let now = clock::now();
        let mut free_at = self.free_at.lock();
        let taken = free_at.unwrap_or(now).max(now);
        *free_at = Some(taken.max((taken + time).min(now + BACKGROUND_REST_MAX)));
    }

    /// Reserves the next slot of length `time` and returns its start.
    fn reserve(&self, time: Duration) -> Instant {
        let mut free_at = self.free_at.lock();
        let start = free_at.unwrap_or_else(clock::now).max(clock::now());
        *free_at = Some(start + time);
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_rate_is_kept_over_many_batches_of_two_at_once() {
        let throttle = Throttle::new(1 << 20);
        let start = clock::now();
        let take = async || {
            for _ in 0..10 {
                throttle.pass(64 << 10).await;
            }
        };
        tokio::join!(take(), take());
        // 20 batches of 1/16 s; nothing waits for the last one.
        assert_eq!(start.elapsed(), Duration::from_millis(1188));
        tokio::time::advance(Duration::from_secs(60)).await;
        let start = clock::now();
        throttle.pass(1 << 20).await;
        assert_eq!(
            start.elapsed(),
            Duration::ZERO,
            "idle time is no credit, but the first batch waits for nobody"
        );
        throttle.pass(1).await;
        assert_eq!(start.elapsed(), Duration::from_secs(1), "and the minute was not saved up");
    }

    #[tokio::test(start_paused = true)]
    async fn work_beside_guests_is_followed_by_a_rest() {
        let throttle = Throttle::new(0);
        let guests = GuestActivity::default();
        let work = async |served: bool, time: Duration| {
            let batch = throttle.work(&guests);
            if served {
                guests.served();
            }
            tokio::time::advance(time).await;
            drop(batch);
            let start = clock::now();
            throttle.pass(1).await;
            start.elapsed()
        };
        let time = Duration::from_millis(10);
        assert_eq!(work(false, time).await, Duration::ZERO, "nobody to give way to");
        let rest = work(true, time).await;
        assert_eq!(rest, time * BACKGROUND_REST);
        let rest = work(true, Duration::from_secs(3600)).await;
        assert_eq!(rest, BACKGROUND_REST_MAX, "guests do not stop it altogether");
        let many: Vec<_> = (0..16).map(|_| throttle.work(&guests)).collect();
        guests.served();
        tokio::time::advance(Duration::from_secs(1)).await;
        drop(many);
        let start = clock::now();
        throttle.pass(1).await;
        let rest = start.elapsed();
        assert_eq!(rest, BACKGROUND_REST_MAX, "the rests of many do not add up");
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_rate_nothing_waits() {
        let throttle = Throttle::new(0);
        let start = clock::now();
        for _ in 0..100 {
            throttle.pass(usize::MAX).await;
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}
