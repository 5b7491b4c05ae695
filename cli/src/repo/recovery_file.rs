//! The recovery file: a repository's location and keys, in the format of `--repo-config`.
//!
//! Invariants: only its owner can read it. It is replaced atomically, and never by a file with a
//! different key, because it may be the only copy of its key.

use crate::Result;
use crate::backup::repo_args::repo_failed;
use ogee_cli_support::fail::{self, OnFile, OrError};
use ogee_snapclone::{RepoLocation, Repositories};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// The repository of this name in a file, or its only one.
pub(super) fn read(path: &Path, name: &str) -> Result<RepoLocation> {
    let all = Repositories::load(path).or_usage(path.display().to_string())?;
    let only = || all.local().values().next().filter(|_| all.local().len() == 1);
    let missing = || fail::usage(format!("{} has no repository {name}", path.display()));
    all.local().get(name).or_else(only).cloned().ok_or_else(missing)
}

/// What an earlier command has saved at `path` for this repository, if that is the file's only
/// content.
pub(super) fn earlier(path: &Path, name: &str) -> Option<RepoLocation> {
    let all = Repositories::load(path).ok()?;
    let is_ours = std::fs::read_to_string(path).is_ok_and(|it| RepoLocation::is_recovery_file(&it));
    all.local().get(name).filter(|_| is_ours && all.local().len() == 1).cloned()
}

/// Writes the file durably, with the content of all files that `location` names.
pub(super) async fn write(path: &Path, name: &str, location: &RepoLocation) -> Result<()> {
    let mut location = location.clone();
    location.load_key().map_err(repo_failed)?;
    if location.credentials.is_some() || location.profile.is_some() {
        location.load_s3_keys().await.map_err(repo_failed)?;
    }
    let replaces = check_writable(path, name, &location)?;
    store(path, &location.recovery_file(name), replaces).on_file("write", path)
}

/// Fails if `path` exists, unless it is this repository's recovery file. Returns whether it is.
pub(super) fn check_writable(path: &Path, name: &str, location: &RepoLocation) -> Result<bool> {
    let mut location = location.clone();
    location.load_key().map_err(repo_failed)?;
    let replaces = earlier(path, name).is_some_and(|old| old.key == location.key);
    if !replaces && path.symlink_metadata().is_ok() {
        return Err(fail::conflict(format!(
            "{} exists, and is not the recovery file of this repository; give --save another name",
            path.display()
        )));
    }
    Ok(replaces)
}

fn store(path: &Path, text: &str, replaces: bool) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().unwrap_or(&path);
    // A temporary file is created with mode 600.
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    if replaces { file.persist(&path) } else { file.persist_noclobber(&path) }?;
    File::open(folder)?.sync_all()
}
