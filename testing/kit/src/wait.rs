//! How every test waits: it polls for an outcome, under one watchdog.
//!
//! The watchdog makes no claim about speed. It only turns a hang into an error that says what the
//! test waited for. The async functions use tokio's clock, so they also work on virtual time.

use anyhow::{Result, ensure};
use ogee_common::clock;
use std::time::Duration;

/// A wait that has seen no progress for this long has hung, even on a busy machine.
pub const WATCHDOG: Duration = Duration::from_secs(180);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Polls until `poll` returns a value or an error. Fails after [`WATCHDOG`], naming `what`.
pub fn for_value<T>(what: &str, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let began = clock::now();
    loop {
        let polled = clock::now();
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(began.elapsed() < WATCHDOG, "waited {WATCHDOG:?} for: {what}");
        // A poll that runs a command must not take a whole core.
        std::thread::sleep((polled.elapsed() * 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

/// Polls until `holds` is true. Panics after [`WATCHDOG`].
#[track_caller]
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for_value(what, || Ok(holds().then_some(()))).expect("the test hangs");
}

/// Awaits `future`. Panics after [`WATCHDOG`].
pub async fn watched<T>(what: &str, future: impl Future<Output = T>) -> T {
    let outcome = tokio::time::timeout(WATCHDOG, future).await;
    outcome.unwrap_or_else(|_| panic!("waited {WATCHDOG:?} for: {what}"))
}

/// Like [`for_value`] in async code. Panics after [`WATCHDOG`].
pub async fn for_value_async<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    watched(what, async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            tokio::time::sleep(POLL_INTERVAL_MIN).await;
        }
    })
    .await
}

/// Like [`until`] in async code.
pub async fn until_async(what: &str, mut holds: impl FnMut() -> bool) {
    for_value_async(what, async || holds().then_some(())).await;
}
