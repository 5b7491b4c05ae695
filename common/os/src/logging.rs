//! Logging to standard error, filtered by `OGEE_LOG` (same syntax as `RUST_LOG`).
//!
//! Commands log nothing by default, so that an error is one line. Daemons log at `info`. The Raft
//! library is limited to `error`, because it floods the log while a peer is down.
//!
//! A daemon whose start can fail holds its log back until it is ready. A failed start then prints
//! only its error, and a successful one prints the held lines, up to 64 KiB.

use std::io::{self, IsTerminal, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tracing_subscriber::EnvFilter;

/// The environment variable that holds the log filter.
pub const VARIABLE: &str = "OGEE_LOG";

/// `tower_sessions_core` is limited to errors, because after a restart it would warn about every
/// browser that still has an old session cookie.
const DEFAULT_FILTER: &str =
    "info,openraft=error,rustls=error,aws_config=error,tower_sessions_core=error";

/// Further lines are dropped once the held log has this size.
const HELD_BYTES_MAX: usize = 64 << 10;

/// The lines that [`hold_for_daemon`] holds back. `None` while lines go to standard error.
static HELD: Mutex<Option<Vec<u8>>> = Mutex::new(None);

/// Starts logging for a command, but only if `OGEE_LOG` is set.
pub fn start_for_command() {
    if let Ok(filter) = std::env::var(VARIABLE) {
        start(EnvFilter::new(filter));
    }
}

/// Starts logging for a daemon, but keeps the lines in memory until [`start_for_daemon`] prints
/// them. If `OGEE_LOG` is set, nothing is held back.
pub fn hold_for_daemon() {
    if std::env::var(VARIABLE).is_err() {
        *held() = Some(vec![]);
    }
    start_with_daemon_filter();
}

/// Starts logging for a daemon, and prints any lines that were held back. `OGEE_LOG` overrides the
/// default filter.
pub fn start_for_daemon() {
    start_with_daemon_filter();
    // Keep the lock while printing, so that newer lines follow the held ones.
    let mut pending = held();
    if let Some(lines) = pending.take() {
        // There is nowhere to report a failure of standard error.
        let _ = io::stderr().write_all(&lines);
    }
}

fn start_with_daemon_filter() {
    let filter = std::env::var(VARIABLE);
    start(EnvFilter::new(filter.as_deref().unwrap_or(DEFAULT_FILTER)));
}

fn start(filter: EnvFilter) {
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| LogWriter)
        .with_ansi(io::stderr().is_terminal());
    // Fails harmlessly if logging has already started.
    let _ = log.try_init();
}

fn held() -> MutexGuard<'static, Option<Vec<u8>>> {
    HELD.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes to the held log if there is one, and otherwise to standard error.
struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(lines) = held().as_mut() {
            if lines.len() < HELD_BYTES_MAX {
                lines.extend_from_slice(line);
            }
            return Ok(line.len());
        }
        io::stderr().write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
