//! What the commands and the daemons of `ogee` share: errors for users, progress bars, signals,
//! processes and files.

pub mod error;
pub mod fail;
pub mod latency_breakdown;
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
use std::fs::{File, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};

/// Replaces a file atomically.
pub fn replace_file(path: &Path, text: &str) -> Result<(), CliError> {
    let temporary = path.with_extension("new");
    let written = File::create(&temporary).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written.on_file("write", &temporary)?;
    std::fs::rename(&temporary, path).on_file("write", path)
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
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_=,./:@+%".contains(c);
    let quoted = |w: &String| {
        if w.chars().all(plain) { w.clone() } else { format!("'{}'", w.replace('\'', r"'\''")) }
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_survive_a_shell() {
        let words =
            ["-device".to_owned(), "path=/a b/it's,reconnect=1".to_owned(), "$(x)".to_owned()];
        let script = format!("printf '%s\\n' {}", shell_words(&words));
        let out = std::process::Command::new("sh").args(["-c", &script]).output().expect("a shell");
        assert_eq!(String::from_utf8_lossy(&out.stdout).lines().collect::<Vec<_>>(), words);
    }
}
