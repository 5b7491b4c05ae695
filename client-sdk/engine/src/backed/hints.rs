//! What a volume's reads tell its prefetch task (`prefetch.rs`): which blocks are likely next, and
//! whether a guest waits for the repository.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Backup blocks prefetched concurrently per volume: enough to hide 25 ms of latency at 80 MB/s.
const LAZY_AHEAD_PARALLEL: usize = 8;
/// The prefetch limit while a guest read waits for the repository.
const LAZY_AHEAD_YIELDING: usize = 2;
/// Length of the prefetch queue for neighbours of recently read blocks.
const LAZY_NEAR_MAX: usize = 32;
/// Blocks prefetched after a sequential read. Any other read prefetches one.
const LAZY_NEAR_SEQUENTIAL: u64 = 4;

/// Hints from a volume's reads to its prefetch task.
#[derive(Debug, Default)]
pub(crate) struct PrefetchHints {
    /// Neighbours of recently read blocks, most recent first.
    near: Mutex<VecDeque<u64>>,
    /// Reads of the guest that wait for the repository.
    waiting: AtomicUsize,
    woken: Notify,
}

/// Counts a guest read as waiting until this guard is dropped.
pub(crate) struct WaitingRead<'a>(&'a PrefetchHints);

impl Drop for WaitingRead<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl PrefetchHints {
    pub(crate) fn wait(&self) -> WaitingRead<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingRead(self)
    }

    /// Records a guest read of a missing block. `follows` means that the read looks sequential.
    pub(crate) fn note(&self, block: u64, follows: bool) {
        let neighbours = if follows { LAZY_NEAR_SEQUENTIAL } else { 1 };
        {
            let mut near = self.near.lock();
            (1..=neighbours).rev().for_each(|distance| near.push_front(block + distance));
            near.truncate(LAZY_NEAR_MAX);
        }
        self.wake();
    }

    /// Wakes the task because there is new work or the layer is complete.
    pub(crate) fn wake(&self) {
        self.woken.notify_one();
    }

    /// Waits for [`Self::wake`].
    pub(crate) async fn woken(&self) {
        self.woken.notified().await;
    }

    pub(crate) fn next(&self) -> Option<u64> {
        self.near.lock().pop_front()
    }

    /// The current limit on blocks in flight.
    pub(crate) fn most(&self) -> usize {
        if self.waiting.load(Ordering::Relaxed) > 0 {
            LAZY_AHEAD_YIELDING
        } else {
            LAZY_AHEAD_PARALLEL
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_neighbours_of_the_last_read_come_first() {
        let ahead = PrefetchHints::default();
        ahead.note(10, false);
        ahead.note(20, true);
        let all: Vec<u64> = std::iter::from_fn(|| ahead.next()).collect();
        assert_eq!(all, [21, 22, 23, 24, 11]);
        (0..100).for_each(|block| ahead.note(block, true));
        assert_eq!(std::iter::from_fn(|| ahead.next()).count(), LAZY_NEAR_MAX);
    }

    #[test]
    fn it_yields_while_a_read_waits() {
        let ahead = PrefetchHints::default();
        let first = ahead.wait();
        let second = ahead.wait();
        drop(first);
        assert_eq!(ahead.most(), LAZY_AHEAD_YIELDING);
        drop(second);
        assert_eq!(ahead.most(), LAZY_AHEAD_PARALLEL);
    }
}
