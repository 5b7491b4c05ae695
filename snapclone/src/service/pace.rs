//! How many blocks a hydrator has under way: as many as the repository and the chunkservers answer
//! in time.
//!
//! Guests are behind both, and feel it when these answer later, whoever it is that keeps them busy.
//! So the hydrator goes by its own answers: when they take much longer than the quickest of the
//! last minutes, it halves what it has under way, and while they do not, it adds one for each round
//! (as TCP does). Below one block it pauses after each. Invariants: it never stops; one slow answer
//! does not count, because a mean over about eight does; what was quick is forgotten after
//! [`FLOOR_LASTS`] to twice that, so a cluster that is busy for good is not left without an end.
//! Absent: the throttle by bytes, which holds besides.

use ogee_common::clock::{self, Instant};
use ogee_common::limits::HYDRATE_BLOCKS_PARALLEL;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Answers are late when they take so many times as long as the quickest ...
const LATE_FACTOR: u32 = 3;
/// ... and this much besides, which nobody feels.
const LATE_SLACK: Duration = Duration::from_millis(10);
/// For so long the quickest answer is remembered, at least.
const FLOOR_LASTS: Duration = Duration::from_secs(300);
/// The least that is under way: one block in an eighth of the time.
const WINDOW_MIN: f64 = 0.125;
/// The longest pause after a block.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Who was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Asked {
    /// For a block.
    Repository,
    /// To paste it.
    Chunkservers,
}

/// Answers of one kind.
#[derive(Debug, Default)]
struct Answers {
    mean: Option<Duration>,
    /// The quickest since `since`, and of the time before that.
    quickest: [Option<Duration>; 2],
    since: Option<Instant>,
}

impl Answers {
    /// Whether answers are late, this one among them.
    fn are_late(&mut self, took: Duration, now: Instant) -> bool {
        let since = *self.since.get_or_insert(now);
        if now.saturating_duration_since(since) >= FLOOR_LASTS {
            (self.quickest, self.since) = ([None, self.quickest[0]], Some(now));
        }
        self.quickest[0] = Some(self.quickest[0].map_or(took, |quickest| quickest.min(took)));
        let floor = self.quickest.into_iter().flatten().min().unwrap_or(took);
        let mean = self.mean.map_or(took, |mean| (mean * 7 + took) / 8);
        self.mean = Some(mean);
        mean > floor * LATE_FACTOR + LATE_SLACK
    }
}

#[derive(Debug)]
struct State {
    /// Blocks that may be under way.
    window: f64,
    under_way: u32,
    repository: Answers,
    chunkservers: Answers,
    halved: Option<Instant>,
}

impl State {
    fn note(&mut self, asked: Asked, took: Duration, now: Instant) {
        let answers = match asked {
            Asked::Repository => &mut self.repository,
            Asked::Chunkservers => &mut self.chunkservers,
        };
        if !answers.are_late(took, now) {
            // Two answers belong to each block.
            let step = if self.window < 1.0 { WINDOW_MIN / 2.0 } else { 0.5 / self.window };
            self.window = (self.window + step).min(HYDRATE_BLOCKS_PARALLEL as f64);
            return;
        }
        // What is under way now was asked for before: it is judged once.
        let mean = answers.mean.unwrap_or(took);
        if self.halved.is_none_or(|at| now.saturating_duration_since(at) >= mean) {
            (self.window, self.halved) = ((self.window / 2.0).max(WINDOW_MIN), Some(now));
        }
    }

    /// How long to do nothing after a block that took so long.
    fn pause(&self, took: Duration) -> Duration {
        if self.window >= 1.0 {
            Duration::ZERO
        } else {
            took.mul_f64(1.0 / self.window - 1.0).min(PAUSE_MAX)
        }
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Pace {
    state: Mutex<State>,
    ended: Notify,
}

/// A block that is under way until this is dropped.
pub(super) struct UnderWay<'a> {
    pace: &'a Pace,
    begun: Instant,
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.pace.state().under_way -= 1;
        self.pace.ended.notify_waiters();
    }
}

impl Pace {
    /// The pace of one hydrator. It begins with all that it may have under way.
    pub(super) fn new() -> Self {
        let window = HYDRATE_BLOCKS_PARALLEL as f64;
        let (repository, chunkservers, halved) = Default::default();
        Self {
            state: Mutex::new(State { window, under_way: 0, repository, chunkservers, halved }),
            ended: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until one more block may be under way.
    pub(super) async fn begin(&self) -> UnderWay<'_> {
        loop {
            let ended = self.ended.notified();
            {
                let mut state = self.state();
                if f64::from(state.under_way) < state.window.max(1.0).floor() {
                    state.under_way += 1;
                    return UnderWay { pace: self, begun: clock::now() };
                }
            }
            ended.await;
        }
    }

    /// Asks, and notes how long the answer took.
    pub(super) async fn timed<T>(&self, asked: Asked, ask: impl Future<Output = T>) -> T {
        let begun = clock::now();
        let answer = ask.await;
        let now = clock::now();
        self.state().note(asked, now.saturating_duration_since(begun), now);
        answer
    }
}

impl UnderWay<'_> {
    /// Ends a block, after a pause if there is to be one.
    pub(super) async fn end(self) {
        let pause = self.pace.state().pause(self.begun.elapsed());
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

    /// Has so many answers of the chunkservers that take so long, one after the other; what may be
    /// under way then.
    fn after(pace: &Pace, now: &mut Instant, answers: u32, took: Duration) -> f64 {
        for _ in 0..answers {
            *now += took;
            pace.state().note(Asked::Chunkservers, took, *now);
        }
        pace.state().window
    }

    #[test]
    fn it_backs_off_while_answers_are_late_and_comes_back() {
        let (pace, mut now) = (Pace::new(), clock::now());
        let most = HYDRATE_BLOCKS_PARALLEL as f64;
        assert_eq!(after(&pace, &mut now, 50, QUICK), most);
        assert_eq!(after(&pace, &mut now, 1, QUICK * 10), most, "one of them is nothing");
        assert_eq!(after(&pace, &mut now, 50, QUICK), most);
        assert_eq!(after(&pace, &mut now, 100, QUICK * 10), WINDOW_MIN);
        assert_eq!(pace.state().pause(QUICK), QUICK * 7);
        let back = after(&pace, &mut now, 30, QUICK);
        assert!(back > 1.0 && back < most, "{back}");
        assert_eq!(after(&pace, &mut now, 200, QUICK), most);
        // Three minutes are not enough to forget, a quarter of an hour is.
        assert_eq!(after(&pace, &mut now, 180, Duration::from_secs(1)), WINDOW_MIN);
        assert_eq!(after(&pace, &mut now, 720, Duration::from_secs(1)), most);
    }

    #[test]
    fn a_slow_repository_is_not_measured_by_quick_chunkservers() {
        let (pace, mut now) = (Pace::new(), clock::now());
        for _ in 0..100 {
            now += QUICK;
            pace.state().note(Asked::Chunkservers, QUICK / 10, now);
            pace.state().note(Asked::Repository, QUICK * 10, now);
        }
        assert_eq!(pace.state().window, HYDRATE_BLOCKS_PARALLEL as f64);
    }

    #[tokio::test]
    async fn no_more_than_that_is_under_way() {
        let pace = Pace::new();
        pace.state().window = 2.9;
        let (first, _second) = (pace.begin().await, pace.begin().await);
        let mut third = Box::pin(pace.begin());
        assert!(third.as_mut().now_or_never().is_none());
        first.end().await;
        let _third = third.await;
        assert_eq!(pace.state().under_way, 2);
    }
}
