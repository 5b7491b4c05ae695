//! Delays IO to enforce the rate limits of an open volume.
//!
//! `volume.rs` calls [`Throttle::enter`] first for reads, writes, discards and write-zeroes. It
//! precedes admission, so quiesces and flushes never wait for throttled IO. It also precedes the
//! write order, so a throttled write blocks no overlapping one. As without limits, concurrent
//! overlapping writes are unordered, and a write that starts after another has completed is applied
//! after it.
//!
//! Invariants: without limits, an IO costs one load and one branch. An IO allocates only its queue
//! entry, whose memory is reused. A timer task on the control thread, started with the first limit,
//! wakes the waiters. After [`Throttle::close`] all IO passes, and admission refuses it. Time spent
//! here does not count towards the IO timeout. The limits come from the MDS (`volume/watch.rs`),
//! and each client of a volume enforces them separately.

use crate::qos::token_bucket::{Lane, ThrottleQueues};
use ogee_common::clock::{self, Instant};
use ogee_common::qos::VolumeLimits;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::Notify;

/// Collected under the lock and woken after it is released.
type Wakers = SmallVec<[Waker; 16]>;

#[derive(Debug, Default)]
struct ThrottleState {
    lines: ThrottleQueues<Option<Waker>>,
    closed: bool,
}

#[derive(Debug)]
pub(crate) struct Throttle {
    /// Whether there are limits. A hint that may be briefly stale.
    active: AtomicBool,
    /// Whether the timer task was started.
    timed: AtomicBool,
    start: Instant,
    state: Mutex<ThrottleState>,
    /// Wakes the timer task when the next deadline may have moved earlier.
    timer: Arc<Notify>,
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            active: AtomicBool::new(false),
            timed: AtomicBool::new(false),
            start: clock::now(),
            state: Mutex::default(),
            timer: Arc::default(),
        }
    }
}

impl Throttle {
    fn now(&self) -> Duration {
        clock::now().saturating_duration_since(self.start)
    }

    pub(crate) fn limits(&self) -> VolumeLimits {
        self.state.lock().lines.limits()
    }

    /// Sets the limits and wakes IOs that may now pass. If true, the caller must start the timer
    /// task, which repeats [`Self::tick`].
    #[must_use]
    pub(crate) fn set(&self, limits: VolumeLimits) -> bool {
        let mut state = self.state.lock();
        if state.closed || state.lines.limits() == limits {
            return false;
        }
        state.lines.set(self.now(), limits);
        self.active.store(!limits.is_none(), Ordering::Relaxed);
        self.advance(state);
        self.timer.notify_one();
        !limits.is_none() && !self.timed.swap(true, Ordering::Relaxed)
    }

    /// Removes the limits permanently.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        state.lines.set(self.now(), VolumeLimits::NONE);
        self.active.store(false, Ordering::Relaxed);
        self.advance(state);
    }

    /// Waits until an IO may start, and returns whether it had to wait. Cancellation-safe: an IO
    /// that is dropped while queued takes no tokens.
    pub(crate) async fn enter(&self, lane: Lane, bytes: u64) -> bool {
        if !self.active.load(Ordering::Relaxed) {
            return false;
        }
        let Some(number) = self.ask(lane, bytes) else { return false };
        ThrottleWait { throttle: self, lane, number, passed: false }.await;
        true
    }

    /// Queues an IO. Returns its number if it must wait, or `None` if it has passed.
    fn ask(&self, lane: Lane, bytes: u64) -> Option<u64> {
        let mut wakers = Wakers::new();
        let mut state = self.state.lock();
        let number = state.lines.join(lane, bytes);
        // Admit all queued IOs that are due, not only this one, because the timer task may be late.
        state.lines.advance(self.now(), |waker| wakers.extend(waker));
        let waits = state.lines.waker(lane, number).is_some();
        let is_head = state.lines.is_head(lane, number);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        if waits && is_head {
            self.timer.notify_one();
        }
        waits.then_some(number)
    }

    /// Wakes the IOs that are due. The future ends when more may be due. It does not borrow the
    /// throttle, so the timer task does not keep a volume alive.
    pub(crate) fn tick(&self) -> impl Future<Output = ()> + use<> {
        let due = self.advance(self.state.lock());
        let timer = self.timer.clone();
        async move {
            match due {
                Some(due) => _ = tokio::time::timeout(due, timer.notified()).await,
                None => timer.notified().await,
            }
        }
    }

    /// Admits all eligible IOs and returns the time until the next one is due.
    fn advance(&self, mut state: MutexGuard<'_, ThrottleState>) -> Option<Duration> {
        let mut wakers = Wakers::new();
        let due = state.lines.advance(self.now(), |waker| wakers.extend(waker));
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        due
    }
}

struct ThrottleWait<'a> {
    throttle: &'a Throttle,
    lane: Lane,
    number: u64,
    passed: bool,
}

impl Future for ThrottleWait<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let throttle = self.throttle;
        let mut state = throttle.state.lock();
        match state.lines.waker(self.lane, self.number) {
            Some(slot) => {
                if slot.as_ref().is_none_or(|waker| !waker.will_wake(cx.waker())) {
                    *slot = Some(cx.waker().clone());
                }
                Poll::Pending
            }
            None => {
                drop(state);
                self.passed = true;
                Poll::Ready(())
            }
        }
    }
}

impl Drop for ThrottleWait<'_> {
    fn drop(&mut self) {
        if !self.passed {
            let mut state = self.throttle.state.lock();
            state.lines.leave(self.lane, self.number);
            self.throttle.advance(state);
            self.throttle.timer.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use ogee_common::qos::{LimitKind, RateLimit};

    fn limited(kind: LimitKind, rate: u64) -> Throttle {
        let throttle = Throttle::default();
        assert!(
            throttle.set(VolumeLimits::NONE.with(kind, RateLimit { rate, ..RateLimit::NONE })),
            "the timer is wanted"
        );
        throttle
    }

    #[tokio::test(start_paused = true)]
    async fn without_limits_nobody_waits() {
        let throttle = Throttle::default();
        assert_eq!(throttle.enter(Lane::Write, u64::MAX).now_or_never(), Some(false));
        assert!(!throttle.set(VolumeLimits::NONE));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_io_passes_when_the_limit_is_lifted_or_the_throttle_closed() {
        let lifts: [fn(&Throttle); 2] = [|t| assert!(!t.set(VolumeLimits::NONE)), Throttle::close];
        for lift in lifts {
            let throttle = limited(LimitKind::Iops, 1);
            assert_eq!(throttle.enter(Lane::Read, 512).now_or_never(), Some(false));
            let mut first = Box::pin(throttle.enter(Lane::Read, 512));
            let mut second = Box::pin(throttle.enter(Lane::Write, 512));
            assert!(
                (&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none()
            );
            lift(&throttle);
            assert_eq!((first.now_or_never(), second.now_or_never()), (Some(true), Some(true)));
            assert_eq!(throttle.enter(Lane::Read, 512).now_or_never(), Some(false));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_throttle_takes_no_limits() {
        let throttle = limited(LimitKind::Iops, 1);
        throttle.close();
        assert!(!throttle.set(
            VolumeLimits::NONE.with(LimitKind::Iops, RateLimit { rate: 1, ..RateLimit::NONE })
        ));
        for _ in 0..9 {
            assert_eq!(throttle.enter(Lane::Write, 512).now_or_never(), Some(false));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_is_given_up_makes_room() {
        let throttle = limited(LimitKind::WriteIops, 1);
        assert_eq!(throttle.enter(Lane::Write, 512).now_or_never(), Some(false));
        let mut first = Box::pin(throttle.enter(Lane::Write, 512));
        let mut second = Box::pin(throttle.enter(Lane::Write, 512));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        tokio::time::advance(Duration::from_millis(1001)).await;
        drop(first);
        assert_eq!(second.now_or_never(), Some(true), "it has the token of the one that left");
    }
}
