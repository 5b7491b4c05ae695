//! Congestion control for a hydrator: limits the blocks in flight based on observed latency.
//!
//! Guests share the repository and the chunkservers, and suffer when either slows down, whatever
//! the cause. Like TCP, the hydrator halves its window when latency is far above the recent
//! minimum, and otherwise adds one block per round trip. With a window below one block, it pauses
//! after each block. The bandwidth throttle applies separately. Only requests of a similar size are
//! compared, because on a slow link a block that compresses well is much quicker than the others.
//! Reads and copy-ups have separate windows, so that busy chunkservers do not leave such a link
//! idle.
//!
//! Invariants: the hydrator never stops. Latency is averaged over about eight replies, which
//! smooths out a single slow one. The minimum expires after one to two [`FLOOR_LASTS`], so
//! hydration finishes even on a permanently busy cluster.

use crate::limits::HYDRATE_BLOCKS_PARALLEL;
use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::Notify;

/// Latency is high when it exceeds the minimum times this factor, plus `LATE_SLACK`.
const LATE_FACTOR: u32 = 3;
/// Extra latency that guests do not notice.
const LATE_SLACK: Duration = Duration::from_millis(10);
/// The minimum latency is remembered for at least this long.
const FLOOR_LASTS: Duration = Duration::from_secs(300);
/// The smallest window: one block in flight for an eighth of the time.
const WINDOW_MIN: f64 = 0.125;
/// The longest pause after a block.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Latency statistics of requests of one size.
#[derive(Debug, Default)]
struct LatencyStats {
    mean: Option<Duration>,
    /// The lowest latency in the current period, which began at `since`, and that in the previous
    /// period.
    quickest: [Option<Duration>; 2],
    since: Option<Instant>,
}

impl LatencyStats {
    /// Records a sample and returns whether both it and the mean latency are high.
    fn are_late(&mut self, took: Duration, now: Instant) -> bool {
        let since = *self.since.get_or_insert(now);
        if now.saturating_duration_since(since) >= FLOOR_LASTS {
            self.quickest = [None, self.quickest[0]];
            self.since = Some(now);
        }
        self.quickest[0] = Some(self.quickest[0].map_or(took, |quickest| quickest.min(took)));
        let floor = self.quickest.into_iter().flatten().min().unwrap_or(took);
        let mean = self.mean.map_or(took, |mean| (mean * 7 + took) / 8);
        self.mean = Some(mean);
        mean.min(took) > floor * LATE_FACTOR + LATE_SLACK
    }
}

#[derive(Debug, Default)]
struct WindowState {
    /// Blocks allowed in flight.
    window: f64,
    in_flight: u32,
    /// The latency statistics for each request size, rounded up to a power of two.
    latencies: HashMap<usize, LatencyStats>,
    halved: Option<Instant>,
}

impl WindowState {
    fn note(&mut self, bytes: usize, took: Duration, now: Instant) {
        let answers = self.latencies.entry(bytes.next_power_of_two()).or_default();
        if !answers.are_late(took, now) {
            let step = if self.window < 1.0 { WINDOW_MIN } else { 1.0 / self.window };
            self.window = (self.window + step).min(HYDRATE_BLOCKS_PARALLEL as f64);
            return;
        }
        // Halve at most once per round trip: requests in flight were sent under the old window.
        let mean = answers.mean.unwrap_or(took);
        if self.halved.is_none_or(|at| now.saturating_duration_since(at) >= mean) {
            self.window = (self.window / 2.0).max(WINDOW_MIN);
            self.halved = Some(now);
        }
    }

    /// The idle time after a block that took `took`.
    fn pause(&self, took: Duration) -> Duration {
        if self.window >= 1.0 {
            Duration::ZERO
        } else {
            took.mul_f64(1.0 / self.window - 1.0).min(PAUSE_MAX)
        }
    }
}

#[derive(Debug)]
pub(super) struct CongestionWindow {
    state: Mutex<WindowState>,
    ended: Notify,
}

/// Counts a block as in flight until dropped.
pub(super) struct InFlight<'a> {
    congestion: &'a CongestionWindow,
    begun: Instant,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.congestion.state.lock().in_flight -= 1;
        self.congestion.ended.notify_waiters();
    }
}

impl CongestionWindow {
    /// Starts with the largest window.
    pub(super) fn new() -> Self {
        let state =
            WindowState { window: HYDRATE_BLOCKS_PARALLEL as f64, ..WindowState::default() };
        Self { state: Mutex::new(state), ended: Notify::new() }
    }

    /// Waits until the window has room for another block.
    pub(super) async fn begin(&self) -> InFlight<'_> {
        loop {
            let ended = self.ended.notified();
            {
                let mut state = self.state.lock();
                if f64::from(state.in_flight) < state.window.max(1.0).floor() {
                    state.in_flight += 1;
                    return InFlight { congestion: self, begun: clock::now() };
                }
            }
            ended.await;
        }
    }
}

impl InFlight<'_> {
    /// Completes a request that moved `bytes`, after a pause if the window is below one.
    pub(super) async fn end(self, bytes: usize) {
        let took = self.begun.elapsed();
        let pause = {
            let mut state = self.congestion.state.lock();
            state.note(bytes, took, clock::now());
            state.pause(took)
        };
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const QUICK: Duration = Duration::from_millis(20);

    /// Feeds `answers` consecutive samples of `took` and returns the window.
    fn after(
        congestion: &CongestionWindow,
        now: &mut Instant,
        answers: u32,
        took: Duration,
    ) -> f64 {
        for _ in 0..answers {
            *now += took;
            congestion.state.lock().note(1, took, *now);
        }
        congestion.state.lock().window
    }

    #[test]
    fn it_backs_off_while_answers_are_late_and_comes_back() {
        let congestion = CongestionWindow::new();
        let mut now = clock::now();
        let most = HYDRATE_BLOCKS_PARALLEL as f64;
        assert_eq!(after(&congestion, &mut now, 50, QUICK), most);
        assert_eq!(after(&congestion, &mut now, 1, QUICK * 10), most, "one of them is nothing");
        assert_eq!(after(&congestion, &mut now, 50, QUICK), most);
        assert_eq!(after(&congestion, &mut now, 100, QUICK * 10), WINDOW_MIN);
        assert_eq!(congestion.state.lock().pause(QUICK), QUICK * 7);
        let back = after(&congestion, &mut now, 30, QUICK);
        assert!(back > 1.0 && back < most, "{back}");
        assert_eq!(after(&congestion, &mut now, 200, QUICK), most);
        // The minimum survives three minutes, but not fifteen.
        assert_eq!(after(&congestion, &mut now, 180, Duration::from_secs(1)), WINDOW_MIN);
        assert_eq!(after(&congestion, &mut now, 720, Duration::from_secs(1)), most);
    }

    #[test]
    fn large_blocks_are_not_measured_by_a_small_one() {
        let mut state = CongestionWindow::new().state.into_inner();
        let mut now = clock::now();
        state.note(1000, QUICK, now);
        for _ in 0..100 {
            now += QUICK * 50;
            state.note(1 << 20, QUICK * 50, now);
        }
        assert_eq!(state.window, HYDRATE_BLOCKS_PARALLEL as f64);
    }

    #[tokio::test]
    async fn no_more_than_the_window_is_in_flight() {
        let congestion = CongestionWindow::new();
        congestion.state.lock().window = 2.1;
        let first = congestion.begin().await;
        let _second = congestion.begin().await;
        let mut third = Box::pin(congestion.begin());
        assert!(third.as_mut().now_or_never().is_none());
        first.end(1).await;
        let _third = third.await;
        assert_eq!(congestion.state.lock().in_flight, 2);
    }
}
