//! Fault injection for tests: kills the leader after it applies a command but before it replies, so
//! that the caller retries a command that already took effect. Not for production.
//!
//! The environment variable [`VARIABLE`] names a folder. Each file name in it is a prefix of a
//! command's `Debug` output (`RenameVolume`, `ServiceTask(Note`). A leader that applies a matching
//! command deletes the file and sends itself SIGKILL. Invariants: one file kills one leader, even
//! if several race for it; without the variable the process reads no folder.

use crate::machine::command::Command;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const VARIABLE: &str = "OGEE_MDS_DIE_AFTER";

/// Called after a command is applied, just before the reply.
pub(crate) fn carried_out(command: &Command) {
    static FOLDER: OnceLock<Option<PathBuf>> = OnceLock::new();
    let Some(folder) = FOLDER.get_or_init(|| std::env::var_os(VARIABLE).map(PathBuf::from)) else {
        return;
    };
    if is_last(folder, command) {
        // Nothing can be done about an error here.
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}

/// Deletes a file in `folder` that matches `command`. Returns whether there was one.
fn is_last(folder: &Path, command: &Command) -> bool {
    let text = format!("{command:?}");
    let means = |name: &OsStr| name.to_str().is_some_and(|name| text.starts_with(name));
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files
        .filter(|file| means(&file.file_name()))
        .any(|file| std::fs::remove_file(file.path()).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::service_tasks::ServiceTaskCommand;
    use ogee_common::id::ServiceTaskId;

    #[test]
    fn a_file_ends_one_leader_at_the_command_that_it_names() {
        let folder = tempfile::tempdir().expect("a folder");
        let cancel = Command::ServiceTask(ServiceTaskCommand::Cancel { task: ServiceTaskId(1) });
        let rename =
            Command::RenameVolume { path: "a".into(), new_path: "b".into(), create_parents: false };
        assert!(!is_last(&folder.path().join("none"), &cancel), "there is no folder");
        std::fs::write(folder.path().join("ServiceTask(Cancel"), "").expect("written");
        assert!(!is_last(folder.path(), &rename));
        assert!(is_last(folder.path(), &cancel));
        assert!(!is_last(folder.path(), &cancel), "once");
    }
}
