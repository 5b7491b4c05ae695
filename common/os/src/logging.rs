//! Logging to standard error, filtered by `OGEE_LOG` (same syntax as `RUST_LOG`).
//!
//! Commands log nothing by default, so that an error is one line. Daemons log at `info`. The Raft
//! library is limited to `error`, because it floods the log while a peer is down.

use std::io::IsTerminal;
use tracing_subscriber::EnvFilter;

/// The environment variable that holds the log filter.
pub const VARIABLE: &str = "OGEE_LOG";

/// `tower_sessions_core` is limited to errors, because after a restart it would warn about every
/// browser that still has an old session cookie.
const DEFAULT_FILTER: &str =
    "info,openraft=error,rustls=error,aws_config=error,tower_sessions_core=error";

/// Starts logging for a command, but only if `OGEE_LOG` is set.
pub fn start_for_command() {
    if let Ok(filter) = std::env::var(VARIABLE) {
        start(EnvFilter::new(filter));
    }
}

/// Starts logging for a daemon. `OGEE_LOG` overrides the default filter.
pub fn start_for_daemon() {
    let filter = std::env::var(VARIABLE);
    start(EnvFilter::new(filter.as_deref().unwrap_or(DEFAULT_FILTER)));
}

fn start(filter: EnvFilter) {
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    // Fails harmlessly if logging has already started.
    let _ = log.try_init();
}
