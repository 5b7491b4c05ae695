//! [`WalError`]: the error type of the write-ahead log.
//!
//! A failure is temporary (`NoSpace`), specific to the call (`TooBig`, `Gap`) or permanent
//! (`Poisoned`, `Io`, `Corrupt`). Clones share their source, as one failed flush fails many
//! appends.

use ogee_disk::{DiskError, DiskErrorKind, StoreError, StoreErrorKind};
use std::io;
use std::sync::Arc;

/// The category of a [`WalError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WalErrorKind {
    /// The disk is full and the log could not grow; nothing of the call was written.
    NoSpace,
    /// The entry is too large, or there are too many groups; nothing was written.
    TooBig,
    /// The entry does not follow the last one; nothing was written.
    Gap,
    /// An earlier write or flush failed. The log then refuses all work, because it is unknown what
    /// reached the disk.
    Poisoned,
    /// The log was closed.
    Closed,
    /// Recovery found damage, or an entry failed verification when it was read back.
    Corrupt,
    /// The log on disk was written by a newer version.
    Unsupported,
    /// The disk failed.
    Io,
}

/// A failed log operation. `Display` shows the operation and position; the source is the cause.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{op}{}: {kind:?}", location_text(*location))]
pub struct WalError {
    kind: WalErrorKind,
    op: &'static str,
    /// Segment number and byte offset of bad content.
    location: Option<(u64, u64)>,
    #[source]
    source: Option<Arc<DiskError>>,
}

pub(super) type Result<T, E = WalError> = std::result::Result<T, E>;

fn location_text(location: Option<(u64, u64)>) -> String {
    location.map_or_else(String::new, |(segment, at)| format!(" at segment {segment} offset {at}"))
}

impl WalError {
    pub(crate) const fn new(kind: WalErrorKind, op: &'static str) -> Self {
        Self { kind, op, location: None, source: None }
    }

    pub(crate) const fn at(
        kind: WalErrorKind,
        op: &'static str,
        segment: u64,
        offset: u64,
    ) -> Self {
        Self { kind, op, location: Some((segment, offset)), source: None }
    }

    pub(crate) fn disk(op: &'static str, source: DiskError) -> Self {
        let kind = match source.kind() {
            DiskErrorKind::NoSpace => WalErrorKind::NoSpace,
            DiskErrorKind::Corrupt => WalErrorKind::Corrupt,
            _ => WalErrorKind::Io,
        };
        Self { kind, op, location: None, source: Some(Arc::new(source)) }
    }

    /// The error that later callers get after this failure.
    pub(crate) fn poisoned(&self) -> Self {
        Self { kind: WalErrorKind::Poisoned, ..self.clone() }
    }

    /// Whether `error` says that a log, a metadata store or another file is damaged.
    pub fn is_corruption(error: &(dyn std::error::Error + 'static)) -> bool {
        error.downcast_ref().map(Self::kind) == Some(WalErrorKind::Corrupt)
            || error.downcast_ref().map(StoreError::kind) == Some(StoreErrorKind::Corrupt)
            || error.downcast_ref().map(DiskError::kind) == Some(DiskErrorKind::Corrupt)
    }

    /// The category of the error.
    pub const fn kind(&self) -> WalErrorKind {
        self.kind
    }
}

impl From<WalError> for io::Error {
    /// openraft needs an `io::Error`. Keeps the kind where std has an equivalent.
    fn from(e: WalError) -> Self {
        let kind = match e.kind {
            WalErrorKind::NoSpace => io::ErrorKind::StorageFull,
            WalErrorKind::TooBig | WalErrorKind::Gap => io::ErrorKind::InvalidInput,
            WalErrorKind::Corrupt | WalErrorKind::Unsupported => io::ErrorKind::InvalidData,
            WalErrorKind::Poisoned | WalErrorKind::Closed | WalErrorKind::Io => {
                io::ErrorKind::Other
            }
        };
        Self::new(kind, e)
    }
}
