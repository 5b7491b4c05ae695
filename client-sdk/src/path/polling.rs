//! Polls for the reply to a lone read instead of sleeping (ADR 0023).
//!
//! A thread that sleeps must be woken, and that can cost more than the read itself. Polling pays
//! only if replies come soon and nobody else wants the CPU, so it lives on a credit. A reply in
//! time earns what a wake-up costs, and a miss costs all the time that it took. In debt, reads
//! sleep and repay a little each. So useless polling wastes about [`CREDIT_PER_SLEEP`] per read.

use ogee_common::clock;
use ogee_common::sim;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

/// Microseconds that a reply in time earns.
const CREDIT_PER_HIT: i64 = 20;
/// Microseconds that a read repays if it sleeps.
const CREDIT_PER_SLEEP: i64 = 1;
/// Bounds of the credit, in microseconds. It outlasts a hiccup of the host, and a debt ends after
/// a few thousand reads.
const CREDIT_MAX: i64 = 20_000;
const CREDIT_MIN: i64 = -4_000;

/// The polling of one session.
#[derive(Debug, Default)]
pub(crate) struct Polling {
    /// [`CREDIT_MAX`] minus the credit.
    spent: AtomicI64,
}

impl Polling {
    /// Waits for `reply`. Does not sleep for the first `window`, while the read `is_lone` and if
    /// the credit allows it. Other tasks and other threads run meanwhile.
    pub(crate) async fn wait<F: Future + Unpin>(
        &self,
        window: Duration,
        is_lone: impl Fn() -> bool,
        mut reply: F,
    ) -> F::Output {
        let polls = !window.is_zero() && !sim::running() && is_lone() && self.may_poll();
        // Boxed to keep the future of every IO small.
        if polls && let Some(output) = Box::pin(self.poll(window, is_lone, &mut reply)).await {
            return output;
        }
        reply.await
    }

    async fn poll<F: Future>(
        &self,
        window: Duration,
        is_lone: impl Fn() -> bool,
        reply: F,
    ) -> Option<F::Output> {
        let began = clock::now();
        let spin = async {
            // The count ends the loop under a paused clock.
            for _ in 0..clock::micros(window) {
                tokio::task::yield_now().await;
                if began.elapsed() > window || !is_lone() {
                    break;
                }
                std::thread::yield_now();
            }
        };
        let early = tokio::select! {
            biased;
            output = reply => Some(output),
            () = spin => None,
        };
        // The first read of a burst says nothing about polling.
        if is_lone() {
            let took = began.elapsed();
            self.account(early.is_some() && took <= window, took.max(window));
        }
        early
    }

    fn may_poll(&self) -> bool {
        let in_debt = self.spent.load(Relaxed) > CREDIT_MAX;
        if in_debt {
            self.add(CREDIT_PER_SLEEP);
        }
        !in_debt
    }

    fn account(&self, is_in_time: bool, took: Duration) {
        let lost = i64::try_from(took.as_micros()).unwrap_or(i64::MAX);
        self.add(if is_in_time { CREDIT_PER_HIT } else { -lost });
    }

    fn add(&self, credit: i64) {
        let spent = self.spent.load(Relaxed).saturating_sub(credit);
        self.spent.store(spent.clamp(0, CREDIT_MAX - CREDIT_MIN), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_micros(150);

    /// How many of 100,000 reads poll, if a poll for read `n` takes `micros(n)`.
    fn polls(polling: &Polling, micros: impl Fn(u32) -> u64) -> usize {
        let polled = (0..100_000).filter(|_| polling.may_poll());
        let took = polled.map(|n| Duration::from_micros(micros(n)));
        took.map(|took| polling.account(took < WINDOW, took)).count()
    }

    #[test]
    fn polling_stops_while_it_does_not_pay_and_comes_back() {
        let polling = Polling::default();
        assert_eq!(polls(&polling, |n| if n % 1000 == 0 { 10_000 } else { 50 }), 100_000);
        assert!(polls(&polling, |_| 150) < 1000, "a distant cluster");
        assert!(polls(&polling, |n| if n % 10 == 0 { 3000 } else { 50 }) < 1000, "a shared CPU");
        assert!(polls(&polling, |_| 50) >= 96_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_reply_is_slept_for_and_costs_credit() {
        let polling = Polling::default();
        let late = || Box::pin(tokio::time::sleep(Duration::from_secs(1)));
        polling.wait(Duration::ZERO, || true, late()).await;
        assert_eq!(polling.spent.load(Relaxed), 0, "switched off");
        let is_first = std::cell::Cell::new(true);
        polling.wait(WINDOW, || is_first.take(), late()).await;
        assert_eq!(polling.spent.load(Relaxed), 0, "more requests followed");
        polling.wait(WINDOW, || true, late()).await;
        assert_eq!(polling.spent.load(Relaxed), 150);
        assert_eq!(
            polling.wait(WINDOW, || true, tokio::spawn(async { 7 })).await.expect("a task"),
            7
        );
        assert_eq!(polling.spent.load(Relaxed), 150 - CREDIT_PER_HIT);
    }
}
