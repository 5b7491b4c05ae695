//! How every test waits: it polls for an outcome, under one watchdog.
//!
//! The watchdog makes no claim about speed. It only turns a hang into an error that says what the
//! test waited for. The async functions use tokio's clock, so they also work on virtual time.

use anyhow::{Result, ensure};
use ogee_common::clock::{self, Instant};
use std::time::Duration;

/// A wait that has seen no progress for this long has hung, even on a busy machine.
pub const WATCHDOG: Duration = Duration::from_secs(180);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Detects a hang in a loop that polls by itself, or that may run for long while it makes progress.
#[derive(Debug)]
pub struct Watchdog {
    what: String,
    progress: u64,
    since: Instant,
}

impl Watchdog {
    /// Starts to watch. `what` names the awaited outcome in the error.
    #[must_use]
    pub fn new(what: &str) -> Self {
        Self { what: what.to_owned(), progress: 0, since: clock::now() }
    }

    /// Fails if [`WATCHDOG`] has passed since the start or the last progress.
    pub fn check(&self) -> Result<()> {
        ensure!(self.since.elapsed() < WATCHDOG, "waited {WATCHDOG:?} for: {}", self.what);
        Ok(())
    }

    /// Like [`Watchdog::check`], but starts again whenever `progress` reaches a new maximum.
    pub fn check_progress(&mut self, progress: u64) -> Result<()> {
        if progress > self.progress {
            self.progress = progress;
            self.since = clock::now();
        }
        self.check()
    }
}

/// Polls until `poll` returns a value or an error. Fails after [`WATCHDOG`], naming `what`.
pub fn for_value<T>(what: &str, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    with_progress(what, || Ok((poll()?, 0)))
}

/// Polls until `count` reaches `target`. Fails only if it does not grow for [`WATCHDOG`].
pub fn for_count(what: &str, target: u64, mut count: impl FnMut() -> Result<u64>) -> Result<()> {
    with_progress(what, || count().map(|count| ((count >= target).then_some(()), count)))
}

/// Like [`for_value`] for long work. `poll` also returns a number that grows as the work continues.
pub fn with_progress<T>(
    what: &str,
    mut poll: impl FnMut() -> Result<(Option<T>, u64)>,
) -> Result<T> {
    let mut watchdog = Watchdog::new(what);
    loop {
        let polled = clock::now();
        let (value, progress) = poll()?;
        if let Some(value) = value {
            return Ok(value);
        }
        watchdog.check_progress(progress)?;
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
