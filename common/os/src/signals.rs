//! SIGINT and SIGTERM, which ask a running command to stop.

use crate::error::{OsError, Result};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listens as soon as it is created, so that an early signal is not lost.
#[derive(Debug)]
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Installs handlers for SIGINT and SIGTERM. Needs a tokio runtime.
    pub fn listen() -> Result<Self> {
        let interrupt = signal(SignalKind::interrupt()).map_err(OsError::Signals)?;
        let terminate = signal(SignalKind::terminate()).map_err(OsError::Signals)?;
        Ok(Self { interrupt, terminate })
    }

    /// Waits for either. Cancellation-safe.
    pub async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
