//! [`ChunkStoreError`], and a helper that runs blocking work on other threads.
//!
//! Every kind but [`ChunkStoreErrorKind::Busy`] and [`ChunkStoreErrorKind::Fetch`] stops the
//! replica. Failed disk operations are never retried, except that callers retry on a full disk.
//! Damaged *pages* are not errors of this type; reads report them in their result.

use ogee_disk::{DiskError, DiskErrorKind, StoreError, StoreErrorKind};
use ogee_proto::data::DecodeError;

/// The result of a chunk store operation.
pub type Result<T, E = ChunkStoreError> = std::result::Result<T, E>;

/// The category of a [`ChunkStoreError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChunkStoreErrorKind {
    /// A data file or the metadata store failed. The replica stops.
    Disk,
    /// The disk is full; the same operation may succeed later.
    NoSpace,
    /// A metadata record or a log entry is damaged. The replica stops and is rebuilt.
    Corrupt,
    /// The metadata store itself is damaged. The whole disk is unusable.
    MetaCorrupt,
    /// A stalled entry is writing the pages. Retry later.
    Busy,
    /// Another replica sent unusable data. The install fails and is retried.
    Fetch,
    /// This build cannot decode a log entry. The replica stops and resumes after an upgrade.
    UnknownEntry,
    /// The process is shutting down.
    Stopped,
}

/// A failure of the chunk store.
#[derive(Debug, thiserror::Error)]
pub enum ChunkStoreError {
    /// IO on a data file failed.
    #[error("use data file")]
    Disk(#[from] DiskError),
    /// The metadata store failed.
    #[error("use metadata store")]
    Meta(#[from] StoreError),
    /// A record of the metadata store is damaged or missing.
    #[error("{what} is damaged or missing")]
    Record {
        /// Which record.
        what: &'static str,
    },
    /// The data of a committed entry does not match its checksums: the log is damaged.
    #[error("log entry {index} does not match its checksums")]
    Entry {
        /// Raft index.
        index: u64,
    },
    /// A committed entry cannot be decoded because the leader runs a newer build.
    #[error(
        "log entry {index} is of a kind that this build does not know; the replica stops until the chunkserver is upgraded"
    )]
    UnknownEntry {
        /// Raft index.
        index: u64,
        /// The decoding error.
        #[source]
        source: DecodeError,
    },
    /// An earlier checkpoint failed, so nothing can be made durable any more.
    #[error("an earlier checkpoint failed")]
    CheckpointFailed,
    /// The pages are changing, or a write to them waits for space. The caller can retry.
    #[error("the pages are being changed; try again")]
    Busy,
    /// Another replica's reply is malformed or does not match the request.
    #[error("fetched {what} cannot be used")]
    Fetch {
        /// Which part.
        what: &'static str,
    },
    /// A blocking task was cancelled or panicked.
    #[error("blocking task ended early")]
    Stopped,
}

impl ChunkStoreError {
    /// The category of this error.
    pub fn kind(&self) -> ChunkStoreErrorKind {
        match self {
            Self::Disk(e) if e.kind() == DiskErrorKind::NoSpace => ChunkStoreErrorKind::NoSpace,
            Self::Meta(e) if e.kind() == StoreErrorKind::NoSpace => ChunkStoreErrorKind::NoSpace,
            Self::Meta(e) if e.kind() == StoreErrorKind::Corrupt => {
                ChunkStoreErrorKind::MetaCorrupt
            }
            Self::Disk(_) | Self::Meta(_) | Self::CheckpointFailed => ChunkStoreErrorKind::Disk,
            Self::Record { .. } | Self::Entry { .. } => ChunkStoreErrorKind::Corrupt,
            Self::UnknownEntry { .. } => ChunkStoreErrorKind::UnknownEntry,
            Self::Busy => ChunkStoreErrorKind::Busy,
            Self::Fetch { .. } => ChunkStoreErrorKind::Fetch,
            Self::Stopped => ChunkStoreErrorKind::Stopped,
        }
    }
}

/// The messages of an error and of all its causes, in one line.
pub(crate) fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    let all = std::iter::successors(Some(error), |&error| error.source());
    all.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Runs `work` on the blocking pool: for flushes, cold reads and anything else that may wait for
/// the device.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    ogee_common::sim::spawn_blocking(work).await.map_err(|_| ChunkStoreError::Stopped)?
}
