//! Failpoints: named places where a test can kill, pause or delay a real process.
//!
//! The environment variable `FAILPOINTS` configures them, in the syntax of the crate `fail`:
//!
//! | setting | effect at the failpoint `NAME` |
//! | --- | --- |
//! | `NAME=return(kill)` | the process sends itself SIGKILL |
//! | `NAME=return(kill:FOLDER)` | the same, if it can delete a file in `FOLDER`; see [`hit_with`] |
//! | `NAME=1*return(pause:FILE)` | the thread creates `FILE` and blocks until it is deleted |
//! | `NAME=return(trigger:FOLDER)` | [`is_triggered`] is true if it can delete a file in `FOLDER` |
//! | `NAME=sleep(25)` | the thread sleeps for 25 ms |
//!
//! Invariant: without the feature `test-hooks`, a failpoint is empty and the variable is not read.

use std::fmt::Debug;

/// Marks that the process has reached the failpoint `name`.
#[inline]
pub fn hit(name: &str) {
    hit_with(name, &());
}

/// Like [`hit`], for a failpoint that many operations pass. With `kill:FOLDER`, the process dies
/// only if a file's name is a prefix of the `Debug` output of `operation`. Each file kills one
/// process, even if several race for it.
#[inline]
#[cfg_attr(not(feature = "test-hooks"), expect(unused_variables))]
pub fn hit_with(name: &str, operation: &dyn Debug) {
    #[cfg(feature = "test-hooks")]
    actions::run(name, operation);
}

/// A failpoint that pauses only the calling task. Its one action is `pause:FILE`. Once the test has
/// deleted the file's folder, it pauses no more.
#[inline]
#[cfg_attr(not(feature = "test-hooks"), expect(unused_variables))]
pub async fn hit_async(name: &str) {
    #[cfg(feature = "test-hooks")]
    actions::pause_task(name).await;
}

/// Whether the caller should commit the fault `name`, so that a test can see it detected. Its one
/// action is `trigger:FOLDER`. Each file in that folder triggers it once, and is then deleted.
#[inline]
#[cfg_attr(not(feature = "test-hooks"), expect(unused_variables))]
pub fn is_triggered(name: &str) -> bool {
    #[cfg(feature = "test-hooks")]
    return actions::take_trigger(name);
    #[cfg(not(feature = "test-hooks"))]
    false
}

#[cfg(feature = "test-hooks")]
mod actions {
    use rustix::process::{Signal, getpid, kill_process};
    use std::fmt::Debug;
    use std::path::Path;
    use std::sync::Once;
    use std::time::Duration;

    const POLL_INTERVAL: Duration = Duration::from_millis(5);

    fn action_at(name: &str) -> Option<String> {
        static SETUP: Once = Once::new();
        // Dropping the scenario would switch all failpoints off.
        SETUP.call_once(|| std::mem::forget(fail::FailScenario::setup()));
        fail::eval(name, Option::unwrap_or_default)
    }

    pub(super) async fn pause_task(name: &str) {
        let Some(action) = action_at(name) else { return };
        let file = action.strip_prefix("pause:").expect("this failpoint can only pause");
        if std::fs::write(file, "").is_ok() {
            while Path::new(file).exists() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    pub(super) fn take_trigger(name: &str) -> bool {
        let Some(action) = action_at(name) else { return false };
        let folder = action.strip_prefix("trigger:").expect("this failpoint can only trigger");
        let mut files = std::fs::read_dir(folder).into_iter().flatten().flatten();
        files.any(|file| std::fs::remove_file(file.path()).is_ok())
    }

    pub(super) fn run(name: &str, operation: &dyn Debug) {
        let Some(action) = action_at(name) else { return };
        match action.split_once(':').unwrap_or((&action, "")) {
            ("kill", folder) => {
                if folder.is_empty() || take_file(Path::new(folder), &format!("{operation:?}")) {
                    kill_process(getpid(), Signal::KILL).expect("a process may kill itself");
                }
            }
            ("pause", file) => {
                std::fs::write(file, "").expect("the test names a file that can be created");
                while Path::new(file).exists() {
                    std::thread::sleep(POLL_INTERVAL);
                }
            }
            _ => panic!("invalid action {action:?} for the failpoint {name}"),
        }
    }

    /// Deletes a file in `folder` whose name begins `operation`. Returns whether there was one.
    fn take_file(folder: &Path, operation: &str) -> bool {
        let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
        files
            .filter(|file| operation.starts_with(&*file.file_name().to_string_lossy()))
            .any(|file| std::fs::remove_file(file.path()).is_ok())
    }
}
