//! Runs a command's work off the runtime, until the user stops it, or across an outage.

use crate::error::{CliError, ErrorKind};
use crate::fail::{self, OrError};
use ogee_common::clock;
use ogee_os::signals::StopSignals;
use std::time::Duration;

/// How long a command that may have run for hours waits for the MDS.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// Repeats an idempotent `step` while the cluster is unavailable, for up to two minutes.
pub async fn across_outage<T, F: Future<Output = Result<T, CliError>>>(
    step: impl Fn() -> F,
) -> Result<T, CliError> {
    let began = clock::now();
    loop {
        match step().await {
            Err(e) if e.kind() == ErrorKind::Unavailable && began.elapsed() < OUTAGE_MAX => {}
            done => return done,
        }
        tokio::time::sleep(OUTAGE_PAUSE).await;
    }
}

/// Paces a command that waits for something in the cluster. The pauses start short, so that quick
/// work is not delayed, and grow, so that long work does not load the MDS.
#[derive(Debug, Default)]
pub struct Poller {
    last_pause: Duration,
}

impl Poller {
    const PAUSE_MIN: Duration = Duration::from_millis(50);
    const PAUSE_MAX: Duration = Duration::from_millis(500);

    /// Waits until it is time to look again.
    pub async fn pause(&mut self) {
        self.last_pause = (2 * self.last_pause).clamp(Self::PAUSE_MIN, Self::PAUSE_MAX);
        tokio::time::sleep(self.last_pause).await;
    }

    /// Pauses, and then calls `ask` [`across_outage`], so that a long wait survives a restart of
    /// the MDS.
    pub async fn again<T, F: Future<Output = Result<T, CliError>>>(
        &mut self,
        ask: impl Fn() -> F,
    ) -> Result<T, CliError> {
        self.pause().await;
        across_outage(ask).await
    }
}

/// Runs blocking file work off the runtime. `action` names it if it panics.
pub async fn blocking<T: Send + 'static>(
    action: &str,
    work: impl FnOnce() -> Result<T, CliError> + Send + 'static,
) -> Result<T, CliError> {
    tokio::task::spawn_blocking(work).await.or_failure(action)?
}

/// Drops `work` and fails if SIGINT or SIGTERM comes first.
pub async fn unless_stopped<T>(
    signals: &mut StopSignals,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        done = work => done,
        () = signals.wait() => Err(fail::interrupted()),
    }
}
