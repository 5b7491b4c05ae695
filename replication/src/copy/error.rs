//! The error of the copy engine.

use ogee_client::{IoError, IoErrorKind};

/// Why a copy stopped. The target is then partly written.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// An IO of the source or the base failed.
    #[error("read the source")]
    Read(#[source] IoError),
    /// An IO of the target failed.
    #[error("write the copy")]
    Write(#[source] IoError),
    /// A comparison could not read the copy.
    #[error("read the copy")]
    ReadCopy(#[source] IoError),
    /// A comparison could not find out which pages to read.
    #[error("list the pages to compare")]
    Scan(#[source] IoError),
    /// A batch is damaged, invalid or out of order. None of it was written.
    #[error("the source sent invalid changes: {0}")]
    BadBatch(&'static str),
    /// The batches ended before the volume did.
    #[error("the source stopped sending changes at byte {offset}")]
    Incomplete {
        /// The first byte that no batch has covered.
        offset: u64,
    },
    /// The target cannot take this source.
    #[error("the copy does not fit its source: {0}")]
    Mismatch(&'static str),
}

impl CopyError {
    /// The kind of the failed IO, on either side.
    pub const fn io_kind(&self) -> Option<IoErrorKind> {
        match self {
            Self::Read(error) | Self::Write(error) | Self::ReadCopy(error) | Self::Scan(error) => {
                Some(error.kind)
            }
            _ => None,
        }
    }
}
