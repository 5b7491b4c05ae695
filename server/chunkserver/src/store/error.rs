//! [`ChunkStoreError`], and a helper that runs blocking work on other threads.
//!
//! Callers may retry after [`ChunkStoreErrorKind::Busy`], [`ChunkStoreErrorKind::Fetch`] and
//! [`ChunkStoreErrorKind::NoSpace`]. Every other kind stops the replica, and a disk operation that
//! failed for another reason is never retried. Damaged *pages* are not errors of this type; reads
//! report them in their result.

use super::block_pool::BlockRequest;
use ogee_disk::{DiskError, DiskErrorKind, StoreError, StoreErrorKind};
use ogee_proto::data::DecodeError;

/// The result of a chunk store operation.
pub type Result<T, E = ChunkStoreError> = std::result::Result<T, E>;

/// The category of a [`ChunkStoreError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChunkStoreErrorKind {
    /// A block file or the metadata store failed. The replica stops.
    Disk,
    /// The disk is full; the same operation may succeed later.
    NoSpace,
    /// A metadata record or a log entry is damaged. The replica stops and is rebuilt.
    Corrupt,
    /// The metadata store itself is damaged. The process ends, and its next start rescues it.
    MetaCorrupt,
    /// The replica is not ready. Retry later.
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
    /// IO on a block file failed.
    #[error("use block file")]
    Disk(#[from] DiskError),
    /// A block file could not be flushed. This is never retried, even on a full disk, because a
    /// later flush could succeed although the data was lost.
    #[error("make block file durable")]
    Flush(#[source] DiskError),
    /// A block file was deleted, replaced or cut short.
    #[error("the file blocks/{number:04} is missing or was cut short")]
    BlockFileLost {
        /// The number of the file.
        number: u64,
    },
    /// There are too few free data blocks now. Nothing was changed.
    #[error("no room for {} data blocks", .0.blocks)]
    NoBlocks(BlockRequest),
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
    /// The group's log was rolled back, and this replica holds data from the discarded entries.
    #[error("the replica holds writes that its group has taken back")]
    Diverged,
    /// An earlier checkpoint failed, so nothing can be made durable any more.
    #[error("an earlier checkpoint failed")]
    CheckpointFailed,
    /// The replica is starting or installing a Raft snapshot. The caller can retry.
    #[error("the replica is not ready; try again")]
    Busy,
    /// Another replica's reply is malformed or does not match the request.
    #[error("fetched {what} cannot be used")]
    Fetch {
        /// Which part.
        what: &'static str,
    },
    /// The replica is closing or has failed, or a blocking task has panicked.
    #[error("the replica has stopped")]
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
            Self::NoBlocks(_) => ChunkStoreErrorKind::NoSpace,
            Self::Disk(_)
            | Self::Flush(_)
            | Self::BlockFileLost { .. }
            | Self::Meta(_)
            | Self::CheckpointFailed => ChunkStoreErrorKind::Disk,
            Self::Record { .. } | Self::Entry { .. } | Self::Diverged => {
                ChunkStoreErrorKind::Corrupt
            }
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

/// Drops a collection with `items` allocations, on the blocking pool if it is large enough to delay
/// the event loop.
pub(crate) fn drop_large<T: Send + 'static>(collection: T, items: usize) {
    const ITEMS_MAX: usize = 4096;
    if items > ITEMS_MAX && tokio::runtime::Handle::try_current().is_ok() {
        ogee_common::sim::spawn_blocking(move || drop(collection));
    }
}
