//! Replaces, locks and names files.

use crate::error::{OsError, Result};
use ogee_common::file_lock;
use std::fs::{File, Permissions, TryLockError};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Replaces a file atomically and durably. After an error or a crash, it has either the old or the
/// new contents. It belongs to the caller and gets exactly `mode`; with `None`, the umask applies.
pub fn replace_file(path: &Path, text: &str, mode: Option<u32>) -> Result<()> {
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
    replace().map_err(|e| OsError::file("write", path, e))?;
    sync_folder_of(path)
}

/// Opens a file for appending, and creates it if it is missing.
pub fn open_to_append(path: &Path) -> Result<File> {
    File::options().create(true).append(true).open(path).map_err(|e| OsError::file("open", path, e))
}

/// Locks the open file at `path`. Returns `false` if another process has the lock.
pub fn try_lock(file: &File, path: &Path) -> Result<bool> {
    match file_lock::take(file, file_lock::BRIEF) {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(e)) => Err(OsError::file("lock", path, e)),
    }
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
pub fn sync_folder_of(path: &Path) -> Result<()> {
    let folder = folder_of(path);
    File::open(folder)
        .and_then(|folder| folder.sync_all())
        .map_err(|e| OsError::file("sync", folder, e))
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
}
