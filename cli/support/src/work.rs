//! Runs a command's work off the runtime, or until the user stops it.

use crate::error::CliError;
use crate::fail::{self, OrError};
use ogee_os::signals::StopSignals;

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
