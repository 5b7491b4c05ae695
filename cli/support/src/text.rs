//! Text from files.

use crate::error::CliError;
use crate::fail::OnFile;
use std::path::Path;

/// The text of a file, or `None` if there is no such file.
pub fn read_if_exists(path: &Path) -> Result<Option<String>, CliError> {
    match std::fs::read_to_string(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).on_file("read", path),
    }
}
