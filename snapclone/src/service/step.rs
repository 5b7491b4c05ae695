//! [`step`]: fault injection points, where tests kill or pause the process to exercise takeover.
//!
//! Invariant: a step does nothing unless the environment names it. Not for production.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often a paused process polls the hold file.
const LOOK: Duration = Duration::from_millis(5);

/// The faults that the environment requests.
#[derive(Debug, Default)]
struct InjectedFaults {
    /// `OGEE_SNAPCLONE_DIE_AT`: the step at which the process kills itself with SIGKILL.
    die_at: Option<String>,
    /// `OGEE_SNAPCLONE_HOLD_AT`: a file named after a step, which the process creates when it first
    /// gets there. All tasks then wait until the file is deleted; lease renewals continue.
    hold_at: Option<PathBuf>,
}

/// Marks that a task has reached the step `name`.
pub(super) fn step(name: &str) {
    static ASKED: OnceLock<InjectedFaults> = OnceLock::new();
    let asked = ASKED.get_or_init(|| InjectedFaults {
        die_at: std::env::var("OGEE_SNAPCLONE_DIE_AT").ok(),
        hold_at: std::env::var_os("OGEE_SNAPCLONE_HOLD_AT").map(PathBuf::from),
    });
    if asked.die_at.as_deref() == Some(name) {
        // There is nobody left to act on an error.
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
    if let Some(file) =
        asked.hold_at.as_deref().filter(|file| file.file_name().is_some_and(|at| at == name))
    {
        hold(file);
    }
}

fn hold(file: &Path) {
    static HELD: AtomicBool = AtomicBool::new(false);
    if HELD.swap(true, Ordering::Relaxed) || std::fs::write(file, "").is_err() {
        return;
    }
    while file.exists() {
        std::thread::sleep(LOOK);
    }
}
