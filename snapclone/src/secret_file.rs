//! Reads files that hold keys. The owner and the group may have access, but no other user.

use crate::error::{RepoError, RepoErrorKind, Result};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Fails with [`RepoErrorKind::Denied`] if the file is open to all users. `unreadable` describes
/// any other failure.
pub(crate) fn read_secret(
    path: &Path,
    verb: &'static str,
    unreadable: impl Fn(io::Error) -> RepoError,
) -> Result<String> {
    let file = File::open(path).map_err(&unreadable)?;
    let metadata = file.metadata().map_err(&unreadable)?;
    if metadata.is_file() && metadata.mode() & 0o006 != 0 {
        let why = "every user of this host has access to it; run chmod o= on it";
        return Err(RepoError::new(RepoErrorKind::Denied, verb, path.display().to_string(), why));
    }
    io::read_to_string(file).map_err(unreadable)
}
