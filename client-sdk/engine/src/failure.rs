//! The error of one part of an IO. The caller that knows the whole IO's range converts it into an
//! [`IoError`].

use crate::block_device::{IoError, IoErrorKind};
use std::error::Error;

pub(crate) type Result<T, E = IoFailure> = std::result::Result<T, E>;

/// A permanent failure of one part of an IO.
#[derive(Debug)]
pub(crate) struct IoFailure {
    pub(crate) kind: IoErrorKind,
    pub(crate) source: Option<Box<dyn Error + Send + Sync>>,
}

impl IoFailure {
    pub(crate) fn caused(kind: IoErrorKind, source: impl Error + Send + Sync + 'static) -> Self {
        Self { kind, source: Some(Box::new(source)) }
    }

    /// The error of the whole IO, which is `verb` on `len` bytes at `offset`.
    pub(crate) fn during(self, verb: &'static str, offset: u64, len: u64) -> IoError {
        IoError { kind: self.kind, verb, offset, len, source: self.source }
    }
}

impl From<IoErrorKind> for IoFailure {
    fn from(kind: IoErrorKind) -> Self {
        Self { kind, source: None }
    }
}
