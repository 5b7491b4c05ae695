//! What the commands and the daemons of `ogee` share: errors for users, progress bars, signals,
//! processes and files.

pub mod duration;
pub mod error;
pub mod fail;
pub mod logging;
pub mod lookup;
pub mod open;
pub mod process;
pub mod progress;
pub mod sdk_error;
pub mod signals;
pub mod staging;
pub mod text;
pub mod work;

use error::CliError;
use fail::OnFile;
use ogee_common::file_lock;
use std::fs::{File, Permissions, TryLockError};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Replaces a file atomically and durably. After an error or a crash, it has either the old or the
/// new contents. It belongs to the caller and gets exactly `mode`; with `None`, the umask applies.
pub fn replace_file(path: &Path, text: &str, mode: Option<u32>) -> Result<(), CliError> {
    let replace = || -> std::io::Result<()> {
        let permissions = Permissions::from_mode(mode.unwrap_or(0o666));
        let mut file = tempfile::Builder::new()
            .permissions(permissions.clone())
            .tempfile_in(folder_of(path))?;
        if mode.is_some() {
            file.as_file().set_permissions(permissions)?;
        }
        file.as_file_mut().write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        Ok(())
    };
    replace().on_file("write", path)?;
    sync_folder_of(path)
}

/// Opens a file for appending, and creates it if it is missing.
pub fn open_to_append(path: &Path) -> Result<File, CliError> {
    File::options().create(true).append(true).open(path).on_file("open", path)
}

/// Locks the open file at `path`. `in_use` describes the conflict if another process has the lock.
pub fn lock_file(file: &File, path: &Path, in_use: &str) -> Result<(), CliError> {
    file_lock::take(file, file_lock::BRIEF).map_err(|error| match error {
        TryLockError::WouldBlock => fail::conflict(in_use),
        TryLockError::Error(e) => CliError::file("lock", path, e),
    })
}

/// `path` with `ending` appended to its name.
pub fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

/// The folder that holds `path`, which may be relative.
pub fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes a rename to `path` durable.
pub fn sync_folder_of(path: &Path) -> Result<(), CliError> {
    let folder = folder_of(path);
    File::open(folder).and_then(|folder| folder.sync_all()).on_file("sync", folder)
}

/// Joins `words` into a shell command line, with quotes where needed.
pub fn shell_words(words: &[String]) -> String {
    let quoter = shlex::Quoter::new().allow_nul(true);
    quoter.join(words.iter().map(String::as_str)).expect("only a NUL can be refused")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_has_its_mode_and_a_failure_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("file");
        for (text, mode) in [("the first", 0o666), ("second", 0o600)] {
            replace_file(&path, text, Some(mode)).expect("replaced");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), text);
            assert_eq!(path.metadata().expect("stat").permissions().mode() & 0o777, mode);
        }
        let folder = dir.path().join("folder");
        std::fs::create_dir(&folder).expect("created");
        replace_file(&folder, "text", None).expect_err("a folder is in the way");
        assert_eq!(dir.path().read_dir().expect("listed").count(), 2);
    }

    #[test]
    fn words_survive_a_shell() {
        let words =
            ["-device".to_owned(), "path=/a b/it's,reconnect=1".to_owned(), "$(x)".to_owned()];
        let script = format!("printf '%s\\n' {}", shell_words(&words));
        let out = std::process::Command::new("sh").args(["-c", &script]).output().expect("a shell");
        assert_eq!(String::from_utf8_lossy(&out.stdout).lines().collect::<Vec<_>>(), words);
    }
}
