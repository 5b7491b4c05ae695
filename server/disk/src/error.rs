//! [`DiskError`]: the kind, operation and path of a failed file operation.
//!
//! This file maps errno to a kind, so callers need not know the operating system. They refuse work
//! on `NoSpace`, take the slow path on `WouldBlock`, and otherwise stop the affected component
//! permanently. A failed write or flush is never retried (`docs/internals/invariants.md`).

use std::io;
use std::path::{Path, PathBuf};

/// The category of a [`DiskError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DiskErrorKind {
    /// The file system or quota is full. The operation's effect is unknown.
    NoSpace,
    /// The device or file system failed.
    Io,
    /// The data read is too short or exceeds its limit.
    Corrupt,
    /// The file or directory does not exist.
    NotFound,
    /// The file exists already.
    AlreadyExists,
    /// Another process, or another owner in this process, holds the lock.
    Locked,
    /// The operation would have had to wait.
    WouldBlock,
}

pub(crate) type Result<T, E = DiskError> = std::result::Result<T, E>;

/// A failed disk operation. `Display` shows the operation and path; the source is the cause.
#[derive(Debug, thiserror::Error)]
#[error("{op} {}: {kind:?}", path.display())]
pub struct DiskError {
    kind: DiskErrorKind,
    op: &'static str,
    path: PathBuf,
    #[source]
    source: io::Error,
}

impl DiskError {
    /// Wraps an operating system error and derives the kind from it.
    pub fn new(op: &'static str, path: &Path, source: io::Error) -> Self {
        Self { kind: kind_of(&source), op, path: path.to_owned(), source }
    }

    /// Wraps an error with an explicit kind.
    #[must_use]
    pub fn with_kind(
        kind: DiskErrorKind,
        op: &'static str,
        path: &Path,
        source: io::Error,
    ) -> Self {
        Self { kind, op, path: path.to_owned(), source }
    }

    /// The category of the error.
    pub const fn kind(&self) -> DiskErrorKind {
        self.kind
    }
}

fn kind_of(e: &io::Error) -> DiskErrorKind {
    match e.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            DiskErrorKind::NoSpace
        }
        io::ErrorKind::NotFound => DiskErrorKind::NotFound,
        io::ErrorKind::AlreadyExists => DiskErrorKind::AlreadyExists,
        io::ErrorKind::WouldBlock => DiskErrorKind::WouldBlock,
        io::ErrorKind::UnexpectedEof => DiskErrorKind::Corrupt,
        _ => DiskErrorKind::Io,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::error::Error as _;

    #[test]
    fn kinds_follow_errno() {
        for (errno, kind) in [
            (libc::ENOSPC, DiskErrorKind::NoSpace),
            (libc::EDQUOT, DiskErrorKind::NoSpace),
            (libc::EIO, DiskErrorKind::Io),
            (libc::ENOENT, DiskErrorKind::NotFound),
            (libc::EEXIST, DiskErrorKind::AlreadyExists),
            (libc::EAGAIN, DiskErrorKind::WouldBlock),
        ] {
            let e =
                DiskError::new("write page", Path::new("/x"), io::Error::from_raw_os_error(errno));
            assert_eq!(e.kind(), kind);
        }
    }

    #[test]
    fn display_names_operation_and_path_but_not_the_source() {
        let e = DiskError::new(
            "write page",
            Path::new("/data/x"),
            io::Error::from_raw_os_error(libc::EIO),
        );
        assert_eq!(e.to_string(), "write page /data/x: Io");
        assert!(e.source().is_some());
    }
}
