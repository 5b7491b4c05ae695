//! The classes of errors with their exit codes, and the errors of this crate.
//!
//! Invariant: scripts and other processes read a class's number and name, so neither changes.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

pub(crate) type Result<T> = std::result::Result<T, OsError>;

/// The class of an error, for scripts to act on. Its number is the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// Anything without a code of its own: a file that cannot be read, damaged data, a bug.
    Failure = 1,
    /// The command line, a name, a size or an input format is wrong.
    Usage = 2,
    /// A volume, snapshot, pool or file that was named does not exist.
    NotFound = 3,
    /// The object already exists, is attached, or is in use.
    Conflict = 4,
    /// The cluster did not answer in time or has no leader.
    Unavailable = 5,
    /// A limit was reached, or no space is left.
    NoSpace = 6,
    /// An upgrade was refused. The running daemon keeps serving, and automatic retries would only
    /// disturb it.
    NotTakenOver = 7,
    /// The caller's certificate does not allow this.
    Denied = 10,
}

impl ErrorKind {
    /// All kinds, ordered by exit code.
    pub const ALL: [Self; 8] = [
        Self::Failure,
        Self::Usage,
        Self::NotFound,
        Self::Conflict,
        Self::Unavailable,
        Self::NoSpace,
        Self::NotTakenOver,
        Self::Denied,
    ];

    /// The exit code; also in the table of `ogee --help`.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        self as u8
    }

    /// Maps an exit code back to its kind. Unknown codes map to [`ErrorKind::Failure`].
    #[must_use]
    pub fn of_exit_code(code: Option<i32>) -> Self {
        let kind = Self::ALL.into_iter().find(|kind| code == Some(kind.exit_code().into()));
        kind.unwrap_or(Self::Failure)
    }

    /// The kind for a failed file operation.
    pub fn of_file(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::NotFound,
            io::ErrorKind::AlreadyExists => Self::Conflict,
            io::ErrorKind::StorageFull => Self::NoSpace,
            _ => Self::Failure,
        }
    }

    /// The name used in JSON errors.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Failure => "failure",
            Self::Usage => "usage",
            Self::NotFound => "not-found",
            Self::Conflict => "conflict",
            Self::Unavailable => "unavailable",
            Self::NoSpace => "no-space",
            Self::NotTakenOver => "not-taken-over",
            Self::Denied => "denied",
        }
    }
}

/// A call to the operating system failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each message describes its variant and fields")]
pub enum OsError {
    #[error("{verb} {path}")]
    File { verb: &'static str, path: PathBuf, source: io::Error },
    #[error("{verb} process {pid}")]
    Process { verb: &'static str, pid: u32, source: io::Error },
    #[error("listen for SIGINT and SIGTERM")]
    Signals(#[source] io::Error),
}

impl OsError {
    /// The file operation `verb` failed.
    pub fn file(verb: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File { verb, path: path.to_owned(), source }
    }

    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::File { source, .. } => ErrorKind::of_file(source),
            Self::Process { .. } | Self::Signals(_) => ErrorKind::Failure,
        }
    }
}

/// An error and its causes in one line, outermost first.
pub fn chain(error: &dyn Error) -> String {
    let mut line = one_line(&error.to_string());
    let mut next = error.source();
    while let Some(cause) = next {
        let text = one_line(&cause.to_string());
        // Some libraries include the source in their message. Do not repeat it.
        if !line.ends_with(&text) {
            line += &format!(": {text}");
        }
        next = cause.source();
    }
    line
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_its_own_code_and_word() {
        let all = ErrorKind::ALL;
        let codes: std::collections::BTreeSet<u8> = all.iter().map(|k| k.exit_code()).collect();
        let words: std::collections::BTreeSet<&str> = all.iter().map(|k| k.as_str()).collect();
        assert_eq!(codes.into_iter().collect::<Vec<_>>(), (1..=7).chain([10]).collect::<Vec<_>>());
        assert_eq!(words.len(), all.len());
        assert!(all.iter().all(|k| ErrorKind::of_exit_code(Some(i32::from(k.exit_code()))) == *k));
    }
}
