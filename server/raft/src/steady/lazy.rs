//! Sends entries in batches to the follower that a commit does not need (ADR 0021).
//!
//! Two of three replicas commit an entry, and the third costs as much as the second. So a follower
//! whose last reply came after the commit is *lazy*: [`crate::transport::append_stream`] delays its
//! next entries until a batch interval ends. The follower stops being lazy as soon as one of its
//! replies arrives before the commit.
//!
//! Invariant: this only delays messages, which Raft tolerates, and by at most [`BATCH_INTERVAL`]. A
//! batch interval ends early if a proposal is late, so a slow or dead follower costs a few
//! milliseconds.

use ogee_common::clock::{self, Instant};
use ogee_common::sim;
use parking_lot::Mutex;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The longest time for which entries are held back from a lazy follower. The intervals of all
/// groups end together, so that their entries share a frame and a flush.
pub(crate) const BATCH_INTERVAL: Duration = Duration::from_millis(40);
/// A batch interval ends at this many entries or bytes, because larger batches save little more.
const BATCH_ENTRIES: usize = 32;
const BATCH_BYTES: usize = 128 << 10;
/// A proposal counts as late if it has no reply after this time plus twice the average latency. The
/// entries that were held back are then sent at once, in case the commit needs the lazy follower.
const LATE_AFTER: Duration = Duration::from_millis(1);

/// Entries are never held back from a follower while the average proposal takes longer than this.
/// Under such load entries are batched anyway, and on slow disks, committing with the faster of two
/// followers is worth more than the saved CPU time.
const USUAL_MAX: Duration = Duration::from_millis(2);

/// Whether this many entries or bytes fill a batch, and so should be sent without delay.
pub(crate) const fn fills_batch(entries: usize, bytes: usize) -> bool {
    entries >= BATCH_ENTRIES || bytes >= BATCH_BYTES
}

#[derive(Debug, Default)]
struct IntervalState {
    number: u64,
    /// The entries, and their `bytes`, that were proposed since a lazy follower began to wait for
    /// the end of the interval.
    entries: usize,
    bytes: usize,
    waiting: Vec<Waker>,
    /// Moving average of the time from proposal to reply.
    usual: Duration,
    in_step_until: Option<Instant>,
}

/// The batch intervals of one leader. It can end an interval early.
#[derive(Debug, Default)]
pub(crate) struct LazyReplication(Mutex<IntervalState>);

impl LazyReplication {
    /// Registers that a follower starts to wait. Returns the interval's number for
    /// [`Self::poll_ended`].
    pub(crate) fn join(&self) -> u64 {
        let mut state = self.0.lock();
        state.entries = 0;
        state.bytes = 0;
        state.number
    }

    /// The number of the current interval.
    pub(crate) fn current(&self) -> u64 {
        self.0.lock().number
    }

    /// Ready once interval `number` has ended early.
    pub(crate) fn poll_ended(&self, number: u64, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.number != number {
            return Poll::Ready(());
        }
        if !state.waiting.iter().any(|known| known.will_wake(cx.waker())) {
            state.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Sends all delayed entries now, and releases the replies that were held back.
    pub(crate) fn end(&self) {
        let mut state = self.0.lock();
        state.number += 1;
        state.entries = 0;
        state.bytes = 0;
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Suspends lazy replication and [`crate::steady::deferred`] for a moment. Replicas that repair
    /// or compare busy rows need to have applied the same entries, and so does a follower that
    /// serves a read of new data.
    pub(crate) fn keep_in_step_for(&self, time: Duration) {
        let mut state = self.0.lock();
        state.in_step_until = state.in_step_until.max(Some(clock::now() + time));
        drop(state);
        self.end();
    }

    /// Ready while [`Self::keep_in_step_for`] is in force.
    pub(crate) fn poll_in_step(&self, cx: &Context<'_>) -> Poll<()> {
        if self.is_in_step() { Poll::Ready(()) } else { self.poll_ended(self.current(), cx) }
    }

    /// Whether [`Self::keep_in_step_for`] is in force.
    pub(crate) fn is_in_step(&self) -> bool {
        self.0.lock().in_step_until.is_some_and(|until| clock::now() < until)
    }

    /// Whether entries may be held back from a follower now. A simulation ignores the latency
    /// limit, because its disks are so slow that lazy replication would never be tested.
    pub(crate) fn may_delay(&self) -> bool {
        !self.is_in_step() && (self.0.lock().usual <= USUAL_MAX || sim::is_scaled_down())
    }

    /// Counts a proposed command of `bytes`.
    pub(crate) fn proposed(&self, bytes: usize) {
        let mut state = self.0.lock();
        state.entries += 1;
        state.bytes += bytes;
        if fills_batch(state.entries, state.bytes) {
            drop(state);
            self.end();
        }
    }

    /// Waits for a proposal's reply, and ends the interval if it is late.
    pub(crate) async fn watch<F: Future + Unpin>(&self, mut reply: F) -> F::Output {
        let began = clock::now();
        let late_after = LATE_AFTER + 2 * self.0.lock().usual;
        let output = match tokio::time::timeout_at(began + late_after, &mut reply).await {
            Ok(output) => output,
            Err(_) => {
                self.end();
                reply.await
            }
        };
        // Cap the sample, so that one stall does not raise the average latency much. A high average
        // would delay the detection of the next stall.
        let took = began.elapsed().min(late_after).min(BATCH_INTERVAL);
        let mut state = self.0.lock();
        state.usual = (state.usual * 7 + took) / 8;
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn has_ended(intervals: &LazyReplication, number: u64) -> bool {
        intervals.poll_ended(number, &Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn many_or_large_proposals_end_a_batch_interval() {
        let intervals = LazyReplication::default();
        let interval = intervals.join();
        (1..BATCH_ENTRIES).for_each(|_| intervals.proposed(1));
        assert!(!has_ended(&intervals, interval));
        intervals.proposed(1);
        assert!(has_ended(&intervals, interval));
        let interval = intervals.join();
        intervals.proposed(BATCH_BYTES);
        assert!(has_ended(&intervals, interval));
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unusually_late_reply_ends_a_batch_interval() {
        let intervals = LazyReplication::default();
        let reply_after =
            |ms| intervals.watch(Box::pin(tokio::time::sleep(Duration::from_millis(ms))));
        for _ in 0..50 {
            reply_after(4).await;
        }
        assert!(!intervals.may_delay() && LazyReplication::default().may_delay());
        let interval = intervals.join();
        reply_after(5).await;
        assert!(!has_ended(&intervals, interval));
        reply_after(15).await;
        assert!(has_ended(&intervals, interval));
    }
}
