//! Why a step of mirroring has failed. The text ends up in `ogee mirror status` at the secondary.

use crate::copy::CopyError;
use crate::peers::PeerError;
use ogee_client::{DetachError, IoErrorKind, MdsCallError, OpenError};
use std::io;

/// Bytes of a failure's text.
const LINE_BYTES_MAX: usize = 500;

#[derive(Debug, thiserror::Error)]
pub(super) enum MirrorError {
    #[error(transparent)]
    Connect(#[from] PeerError),
    #[error("the connection to the other site broke")]
    Link(#[from] io::Error),
    #[error("the other site does not answer; check its snapclone and the link")]
    Silent,
    #[error("the other site has sent {0}; check that both sites run the same version")]
    Protocol(&'static str),
    #[error("a message of {0} bytes is too large; mirror fewer volumes to this peer")]
    TooLarge(usize),
    #[error("the other site says: {text}")]
    Refused { text: String },
    #[error("{}", .0.message)]
    Mds(MdsCallError),
    #[error("the volumes changed while their sync was prepared; it will begin again")]
    Unsettled,
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Detach(#[from] DetachError),
    #[error(transparent)]
    Copy(#[from] CopyError),
}

pub(super) type Result<T, E = MirrorError> = std::result::Result<T, E>;

impl From<MdsCallError> for MirrorError {
    fn from(error: MdsCallError) -> Self {
        Self::Mds(error)
    }
}

impl MirrorError {
    /// Whether this site's disks did not answer.
    pub(super) fn is_io_timeout(&self) -> bool {
        matches!(self, Self::Copy(error) if error.io_kind() == Some(IoErrorKind::TimedOut))
    }

    /// One short line with all causes. It is safe for a terminal, even if the peer wrote it.
    pub(super) fn line(&self) -> String {
        let mut line = ogee_os::error::chain(self).replace(char::is_control, " ");
        line.truncate(line.floor_char_boundary(LINE_BYTES_MAX));
        line
    }
}
