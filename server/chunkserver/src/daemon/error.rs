//! Why a chunkserver does not start or stops.

use crate::store::error::{ChunkStoreError, with_causes};
use ogee_disk::{DiskError, DiskErrorKind, StoreError, StoreErrorKind};
use ogee_raft::WalError;
use std::error::Error;
use std::path::{Path, PathBuf};

/// The category of a [`DaemonError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonErrorKind {
    /// The configuration is invalid.
    Config,
    /// The data directory cannot be used: locked, foreign, wiped or damaged.
    DataDir,
    /// An offline command found no chunkserver's data in the directory.
    NoData,
    /// An offline command found the directory in use.
    InUse,
    /// The TLS certificates are unusable.
    Certificate,
    /// The listening address cannot be bound.
    Listen,
    /// The MDS refuses this disk.
    Identity,
    /// An operator has declared this disk lost, so it can never serve again.
    DeclaredLost,
    /// The disk failed, and the process must exit.
    Disk,
}

/// A failure of the whole process.
#[derive(Debug, thiserror::Error)]
#[error("{verb} {}", .path.display())]
pub struct DaemonError {
    /// The category of the failure.
    pub kind: DaemonErrorKind,
    /// What was tried, as "verb object".
    pub verb: &'static str,
    /// The file or directory concerned.
    pub path: PathBuf,
    /// Why it failed.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

pub(crate) type Result<T, E = DaemonError> = std::result::Result<T, E>;

/// Why something failed.
pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;

impl DaemonErrorKind {
    /// A failure of this kind: `verb` was tried on `path`.
    pub(crate) fn error(
        self,
        verb: &'static str,
        path: &Path,
        source: impl Into<Cause>,
    ) -> DaemonError {
        DaemonError { kind: self, verb, path: path.to_owned(), source: source.into() }
    }
}

impl DaemonError {
    /// Whether [`DaemonError::with_advice`] has found a damaged or missing file.
    pub(crate) fn is_damage(&self) -> bool {
        self.source.is::<DamagedDisk>()
    }

    /// Adds the next step if the cause is a damaged or missing file, or a full disk.
    pub(crate) fn with_advice(self) -> Self {
        use DaemonErrorReason::{DamagedSuperblock, NoSuperblock};
        let causes = || std::iter::successors(Error::source(&self), |&e| e.source());
        let is_damage = causes().any(|e| {
            WalError::is_corruption(e)
                || matches!(e.downcast_ref(), Some(ChunkStoreError::BlockFileLost { .. }))
                || matches!(e.downcast_ref(), Some(&(DamagedSuperblock | NoSuperblock)))
        });
        let is_full = causes().any(|e| {
            e.downcast_ref().map(StoreError::kind) == Some(StoreErrorKind::NoSpace)
                || e.downcast_ref().map(DiskError::kind) == Some(DiskErrorKind::NoSpace)
        });
        let cause = with_causes(&*self.source);
        if is_damage {
            Self { source: Box::new(DamagedDisk(cause)), ..self }
        } else if is_full {
            Self { source: Box::new(FullDisk(cause)), ..self }
        } else {
            self
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the file system is full ({0}); grow it or move away files that do not belong to Ogee, and \
     try again"
)]
struct FullDisk(String);

/// The advice that error messages give for a damaged disk. It tells the operator to delete nothing,
/// because the disk may hold the last copy of some data.
pub const REPLACE_DISK_ADVICE: &str = "\
    start all other chunkservers, then replace the drive with `ogee disk replace ID DEVICE` (see: \
    ogee disk ls); or, if `ogee status` shows a leader for every copyset, run `ogee disk drain \
    ID`, move all files out of the data directory and start once with --new-disk; keep them until \
    the status is OK";

/// An error cause for a disk with a damaged or missing file, which has therefore lost data that it
/// had acknowledged.
#[derive(Debug, thiserror::Error)]
#[error("it is damaged ({0}); {advice}", advice = REPLACE_DISK_ADVICE)]
struct DamagedDisk(String);

/// Error causes with a fixed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DaemonErrorReason {
    #[error("it holds files that are not a chunkserver's; set data_dir to an empty folder")]
    NotEmpty,
    #[error("it holds no chunkserver's superblock; check data_dir, and that the disk is mounted")]
    NoData,
    #[error("it is in use; stop its chunkserver first, if `ogee cluster ok-to-stop ID` agrees")]
    InUse,
    #[error("the superblock is missing")]
    NoSuperblock,
    /// Superblock of wrong length, magic or checksum.
    #[error("the superblock is damaged")]
    DamagedSuperblock,
    /// The metadata store is damaged, and the next start will copy what is readable into a new one.
    #[error("a part of it is damaged; start the chunkserver again, and it rescues the rest")]
    NeedsRescue,
    #[error("a table of its index is damaged; repeat this command with --rescue")]
    DamagedTable,
    #[error(
        "the whole index of copyset {copyset} is unreadable; if `ogee status` shows a leader for \
         every copyset, give up such replicas with: ogee admin check-disk --config FILE --rescue"
    )]
    ReplicaUnreadable { copyset: u32 },
    /// An incompatible version of Ogee wrote the data directory. Nothing in it was changed.
    #[error(
        "the folder has data format {found}, but this version of Ogee reads only format {known}; \
         start it with the version that wrote it"
    )]
    Format { found: u32, known: u32 },
    #[error("the MDS knows this disk under another id or cluster")]
    IdentityMismatch,
    /// The directory was deleted, or its disk was removed.
    #[error(
        "the data directory or a part of it is gone; check that the disk is mounted, and start again"
    )]
    DirectoryGone,
    #[error("the write-ahead log failed; see the log above for the cause")]
    LogPoisoned,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_not_taken_for_a_damaged_one() {
        let advice = |kind| {
            let cause = StoreError::new(kind, "open", "cause".into());
            let error = DaemonErrorKind::DataDir.error("open metadata of", Path::new("d"), cause);
            error.with_advice().source.to_string()
        };
        assert!(advice(StoreErrorKind::NoSpace).contains("do not belong to Ogee"));
        assert!(advice(StoreErrorKind::Corrupt).contains("--new-disk"));
    }
}
