//! [`step`]: where tests end the process or hold its work, to see that others come to the same end.
//!
//! Invariant: a process whose environment names no step does nothing here. Not for production.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often a held process looks whether it may go on.
const LOOK: Duration = Duration::from_millis(5);

/// What the environment asks for.
#[derive(Debug, Default)]
struct Asked {
    /// `OGEE_SNAPCLONE_DIE_AT`: the step at which the process ends as `kill -9` would end it.
    die_at: Option<String>,
    /// `OGEE_SNAPCLONE_HOLD_AT`: a file that is called as a step and made there, the first time.
    /// The work of all tasks of the process waits until it is gone; renewals of their leases go on.
    hold_at: Option<PathBuf>,
}

/// The work on a task has come to this step.
pub(super) fn step(name: &str) {
    static ASKED: OnceLock<Asked> = OnceLock::new();
    let asked = ASKED.get_or_init(|| Asked {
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
