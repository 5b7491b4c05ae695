//! [`step`]: fault injection points, where tests kill or pause the process to exercise takeover.
//!
//! Invariant: a step does nothing unless the environment names it. Not for production.

use rustix::process::{Signal, getpid, kill_process};
use std::env;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often a paused process polls the hold file.
const LOOK: Duration = Duration::from_millis(5);

/// The step at which the process kills itself with SIGKILL.
static DIE_AT: LazyLock<Option<String>> = LazyLock::new(|| env::var("OGEE_SNAPCLONE_DIE_AT").ok());
/// A file named after a step, which the process creates when it first gets there. All tasks then
/// wait until the file is deleted; lease renewals continue.
static HOLD_AT: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| env::var_os("OGEE_SNAPCLONE_HOLD_AT").map(PathBuf::from));

/// Marks that a task has reached the step `name`.
pub(super) fn step(name: &str) {
    if DIE_AT.as_deref() == Some(name) {
        // There is nobody left to act on an error.
        let _ = kill_process(getpid(), Signal::KILL);
    }
    if let Some(file) = HOLD_AT.as_deref().filter(|file| file.file_name() == Some(name.as_ref())) {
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
