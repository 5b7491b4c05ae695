//! Busy polling: after traffic on a data connection, a thread keeps looking for events for a while
//! instead of sleeping.
//!
//! Waking a thread on an idle core takes longer than serving a small request, and a request needs
//! several wake-ups. Polling avoids them, at the price of a busy core for each polling thread, so
//! it is off by default. It only changes when a thread sleeps, never what the thread does.

use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The largest setting, in microseconds. With a longer time, heartbeats alone would keep an idle
/// daemon polling.
pub const MICROS_MAX: u32 = 10_000;

static MICROS: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The time at which this thread's polling task ends. The task owns the value, so this
    /// reference dangles when no task runs.
    static DEADLINE: Mutex<Weak<Mutex<Instant>>> = const { Mutex::new(Weak::new()) };
}

/// Makes each thread of this process poll for `micros` microseconds after it has sent or received
/// on a data connection. 0 turns polling off.
pub fn set_micros(micros: u32) {
    MICROS.store(micros, Ordering::Relaxed);
}

/// Notes traffic on the calling thread, which must run a tokio runtime.
pub(crate) fn note_traffic() {
    match MICROS.load(Ordering::Relaxed) {
        0 => {}
        micros => poll_until(clock::now() + Duration::from_micros(micros.into())),
    }
}

fn poll_until(end: Instant) {
    DEADLINE.with(|known| {
        let mut known = known.lock();
        if let Some(deadline) = known.upgrade() {
            *deadline.lock() = end;
            return;
        }
        let deadline = Arc::new(Mutex::new(end));
        *known = Arc::downgrade(&deadline);
        tokio::spawn(async move {
            while clock::now() < *deadline.lock() {
                // The runtime checks for events, but does not sleep while this task is ready.
                tokio::task::yield_now().await;
                // Yield to the OS too, because the thread that we are waiting for may need this
                // core.
                std::thread::yield_now();
            }
        });
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_task_polls_until_the_last_deadline() {
        let polling_tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let step = Duration::from_millis(1);
        note_traffic();
        assert_eq!(polling_tasks(), 0, "polling is off by default");
        for _ in 0..2 {
            poll_until(clock::now() + step);
            poll_until(clock::now() + 3 * step);
            for (time, expected) in [(2 * step, 1), (step, 0)] {
                tokio::time::advance(time).await;
                tokio::task::yield_now().await;
                assert_eq!(polling_tasks(), expected);
            }
        }
    }
}
