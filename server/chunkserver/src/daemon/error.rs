//! Why a chunkserver does not start or stops.

use std::path::{Path, PathBuf};

/// The category of a [`DaemonError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonErrorKind {
    /// The configuration is invalid.
    Config,
    /// The data directory cannot be used: locked, foreign, wiped or damaged.
    DataDir,
    /// The TLS certificates are unusable.
    Certificate,
    /// The listening address cannot be bound.
    Listen,
    /// The MDS refuses this disk.
    Identity,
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

pub(super) type Result<T, E = DaemonError> = std::result::Result<T, E>;

/// Why something failed.
pub(super) type Cause = Box<dyn std::error::Error + Send + Sync>;

impl DaemonErrorKind {
    /// A failure of this kind: `verb` was tried on `path`.
    pub(super) fn error(
        self,
        verb: &'static str,
        path: &Path,
        source: impl Into<Cause>,
    ) -> DaemonError {
        DaemonError { kind: self, verb, path: path.to_owned(), source: source.into() }
    }
}

/// The log or the metadata store has lost something that this disk acknowledged.
#[derive(Debug, thiserror::Error)]
#[error(
    "it is damaged ({0}); if `ogee status` shows a leader for every copyset, type `ogee cluster out \
     ID` (see: ogee cluster chunkservers), move the data directory away and start once with --new-disk"
)]
pub(super) struct DamagedDisk(String);

impl DamagedDisk {
    pub(super) fn by(error: &dyn std::error::Error) -> Cause {
        let why = error.source().map_or_else(|| error.to_string(), |why| format!("{error}: {why}"));
        Box::new(Self(why))
    }
}

/// Error causes with a fixed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum DaemonErrorReason {
    #[error("it holds files but no superblock; give an empty directory, or the whole old one")]
    NotEmpty,
    /// Superblock of wrong length, magic or checksum.
    #[error("the superblock is damaged; the disk can only come back empty, as a new one")]
    DamagedSuperblock,
    /// The disk is marked as damaged.
    #[error(
        "its metadata was found damaged (the file says how); its replicas are rebuilt from the others. Give an empty directory: \
         the disk comes back as a new one"
    )]
    Condemned,
    /// An incompatible version of Ogee wrote the data directory. Nothing in it was changed.
    #[error(
        "the folder has data format {found}, but this version of Ogee reads only format {known}; \
         start it with the version that wrote it"
    )]
    Format { found: u32, known: u32 },
    #[error("the MDS knows this disk under another id or cluster")]
    IdentityMismatch,
    /// The directory was deleted, or its disk was removed.
    #[error("the data directory is gone: its superblock is not there any more")]
    DirectoryGone,
    #[error("the write-ahead log failed; see the log above for the cause")]
    LogPoisoned,
}
