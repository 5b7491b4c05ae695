//! [`LearnerPace`] slows the writers of a sole voter, so that its learner can catch up.
//!
//! A sole voter commits at the speed of its own disk, so a learner behind a slower link or disk
//! would never catch up and become a voter. In the last part of a catch-up, writers may therefore
//! write only one byte for every two that the learner receives.
//!
//! Invariant: this only delays replies, each for a bounded time.

use ogee_common::clock::{self, Instant};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Writers may exceed their allowance by this many bytes before their replies are delayed.
const BURST_BYTES: u64 = 256 << 10;
/// The longest delay of a reply.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Writers do not wait for a learner that has received nothing for this long, because its disk may
/// be full.
const STUCK_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
struct Account {
    written_bytes: u64,
    /// The part of `written_bytes` that is allowed by what the learner has received so far. Writers
    /// wait while they are too far beyond it.
    covered_bytes: u64,
    /// The last log index that the learner has acknowledged.
    matching: u64,
    /// When the learner last received data. `None` while writers need not wait for it.
    received_at: Option<Instant>,
}

impl Account {
    fn receive(&mut self, bytes: usize, is_last_part: bool) {
        self.covered_bytes = self.written_bytes.min(self.covered_bytes + bytes as u64 / 2);
        self.received_at = is_last_part.then(clock::now);
    }

    fn is_moving(&self) -> bool {
        self.received_at.is_some_and(|at| at.elapsed() < STUCK_AFTER)
    }
}

#[derive(Debug, Default)]
pub(crate) struct LearnerPace {
    /// This replica leads as the only voter, and a learner answers it.
    is_on: AtomicBool,
    account: watch::Sender<Account>,
}

impl LearnerPace {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    pub(crate) fn set_on(&self, is_on: bool) {
        if self.is_on.swap(is_on, Ordering::Relaxed) != is_on {
            self.account.send_modify(|account| account.received_at = None);
        }
    }

    /// Another replica has acknowledged entries up to the index `matching`.
    pub(crate) fn note_entries(&self, bytes: usize, matching: u64) {
        if self.is_on() {
            self.account.send_modify(|account| {
                account.receive(bytes, true);
                account.matching = matching;
            });
        }
    }

    /// Records that another replica has fetched `bytes` of a snapshot. Writers are slowed only if
    /// `is_last_part`, because the first, long install finishes without that and gives way to
    /// writers instead.
    pub(crate) fn note_fetch(&self, bytes: usize, is_last_part: bool) {
        if self.is_on() {
            self.account.send_modify(|account| account.receive(bytes, is_last_part));
        }
    }

    /// Returns when the writer of the entry at `index` may continue.
    pub(crate) async fn wait(&self, index: u64, bytes: usize) {
        let mut end = 0;
        self.account.send_if_modified(|account| {
            account.written_bytes += bytes as u64;
            end = account.written_bytes;
            false
        });
        let is_covered = |account: &Account| account.covered_bytes + BURST_BYTES >= end;
        let mut changes = self.account.subscribe();
        let turn = changes.wait_for(|it| is_covered(it) || it.matching >= index || !it.is_moving());
        drop(tokio::time::timeout(WAIT_MAX, turn).await);
        // If the wait ended before the learner had caught up with this write, count the write as
        // covered anyway, so that later writers are not delayed for it too.
        self.account.send_if_modified(|account| {
            let is_forgiven = !is_covered(account);
            if is_forgiven {
                account.covered_bytes = end;
            }
            is_forgiven
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn a_slow_learner_gains_on_a_fast_writer() {
        let pace = LearnerPace::default();
        pace.set_on(true);
        let learner = async {
            for matching in 0..100 {
                pace.note_entries(MIB, matching);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let mut written = 0;
        let writer = async {
            while written < 1000 {
                pace.wait(1000 + written, MIB).await;
                written += 1;
            }
        };
        tokio::select! {
            biased;
            () = learner => {}
            () = writer => {}
        }
        assert!((48..=51).contains(&written), "{written}");
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_a_learner_that_is_current_stuck_gone_or_in_its_first_install() {
        let pace = LearnerPace::default();
        let delay = async |index: u64| {
            let began = clock::now();
            pace.wait(index, MIB).await;
            began.elapsed()
        };
        pace.set_on(true);
        pace.note_fetch(MIB, false);
        assert_eq!(delay(1).await, Duration::ZERO);
        pace.note_entries(0, 2);
        assert_eq!(delay(2).await, Duration::ZERO);
        assert_eq!(delay(3).await.as_secs(), WAIT_MAX.as_secs());
        tokio::time::sleep(STUCK_AFTER).await;
        assert_eq!(delay(4).await, Duration::ZERO);
        pace.note_entries(0, 3);
        pace.set_on(false);
        assert_eq!(delay(5).await, Duration::ZERO);
    }
}
