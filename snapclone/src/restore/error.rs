//! Why a restore failed.

use crate::error::{RepoError, RepoErrorKind, TransferError};
use ogee_client::{MdsCallError, OpenError};
use ogee_common::name::NameError;

pub(crate) type Result<T, E = RestoreError> = std::result::Result<T, E>;

/// A failed restore. Its target is unchanged, unless the reply to the final commit was lost.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum RestoreError {
    #[error("{path} already exists; choose another name (--replace would overwrite it)")]
    Exists { path: String },
    #[error("somebody else has created or restored {path} meanwhile")]
    Appeared { path: String },
    #[error("{path} is {state}")]
    InUse { path: String, state: String },
    #[error(
        "the backup has sectors of {backup} bytes, and the volume of {volume}; restore it under a \
         new name, without --replace"
    )]
    SectorSize { backup: u32, volume: u32 },
    #[error(
        "{path} already exists: another restore is running, or was killed; if it was killed: \
         ogee volume rm {path} --force"
    )]
    StagingTaken { path: String },
    #[error(
        "the backup and the volume are not encrypted with the same data key; restore it under a \
         new name, without --replace"
    )]
    OtherEncryption,
    #[error("somebody deleted or renamed {path} during the restore; repeat the restore")]
    StagingGone { path: String },
    #[error("the state of the restore was not saved")]
    NotNoted,
    #[error("{action}: {}", error.message)]
    Call { action: String, error: MdsCallError },
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

impl RestoreError {
    /// Whether the backup has turned out to be damaged.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Transfer(TransferError::Repo(e)) if e.kind == RepoErrorKind::Corrupt)
    }
}

impl From<RepoError> for RestoreError {
    fn from(error: RepoError) -> Self {
        Self::Transfer(error.into())
    }
}

/// Names the action of a failed call to the MDS.
pub(crate) trait CallContext<T> {
    fn context(self, action: impl Into<String>) -> Result<T>;
}

impl<T> CallContext<T> for Result<T, MdsCallError> {
    fn context(self, action: impl Into<String>) -> Result<T> {
        self.map_err(|error| RestoreError::Call { action: action.into(), error })
    }
}
