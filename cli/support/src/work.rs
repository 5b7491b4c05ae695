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
