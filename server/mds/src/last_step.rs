//! Where tests end the leader: it has carried a command out and told nobody, so that its caller
//! repeats what is done already.
//!
//! The environment variable [`VARIABLE`] names a folder. A file in it is called as commands are
//! written in debug form, or as that begins (`RenameVolume`, `ServiceTask(Note`). The leader that
//! carries out such a command takes the file away and dies, as `kill -9` would end it. Invariants:
//! one file ends one leader, whoever looks at it at the same time; a process without the variable
//! never looks. Not for production.

use crate::machine::command::Command;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Names the folder.
const VARIABLE: &str = "OGEE_MDS_DIE_AFTER";

/// A command was carried out, and its caller is about to hear of it.
pub(crate) fn carried_out(command: &Command) {
    static FOLDER: OnceLock<Option<PathBuf>> = OnceLock::new();
    let Some(folder) = FOLDER.get_or_init(|| std::env::var_os(VARIABLE).map(PathBuf::from)) else {
        return;
    };
    if is_last(folder, command) {
        // There is nobody left to act on an error.
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}

/// Whether a file of the folder meant this command; it is gone then.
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
