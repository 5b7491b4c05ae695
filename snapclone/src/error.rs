//! Repository errors. Each names the object and the operation that failed.

use std::error::Error;
use std::io;
use tokio::task::JoinError;

pub(crate) type Result<T, E = RepoError> = std::result::Result<T, E>;

/// The class of a [`RepoError`], for callers to act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RepoErrorKind {
    /// There is no such backup or object.
    NotFound,
    /// The location has no repository: none was created, or its disk is not mounted.
    NoRepository,
    /// The location already has a repository.
    RepositoryExists,
    /// The storage does not support create-if-absent. Backup safety depends on it, so writes are
    /// refused. Reading is safe.
    NoCreateIfAbsent,
    /// The bucket or directory is missing, perhaps not mounted. The objects may still exist.
    NoStorage,
    /// The object is truncated, modified, or has another object's content.
    Corrupt,
    /// The storage denies access because of credentials or permissions.
    Denied,
    /// The storage is unreachable or times out, after all retries.
    Unavailable,
    /// The storage is full.
    NoSpace,
    /// The key file is missing, malformed, or does not match the repository.
    WrongKey,
    /// The location, an option or the repository's format is invalid or not supported.
    Unusable,
    /// A backup run cannot publish, because garbage collection or a later owner of its task has
    /// abandoned it.
    Abandoned,
    /// A limit of this program is exceeded.
    Limit,
    /// Anything else.
    Failure,
}

/// A failed operation on a repository.
#[derive(Debug, thiserror::Error)]
#[error("{verb} {object}: {why}")]
pub struct RepoError {
    /// The class of the error.
    pub kind: RepoErrorKind,
    /// The operation: `read`, `write`, `list`, `open`, ...
    pub verb: &'static str,
    /// The object's key, or the repository's location.
    pub object: String,
    /// What is wrong, and what to do if that is known.
    pub why: &'static str,
    /// The underlying error.
    #[source]
    pub source: Option<Box<dyn Error + Send + Sync>>,
}

impl RepoError {
    pub(crate) fn new(
        kind: RepoErrorKind,
        verb: &'static str,
        object: impl Into<String>,
        why: &'static str,
    ) -> Self {
        Self { kind, verb, object: object.into(), why, source: None }
    }

    pub(crate) fn corrupt(object: &str, why: &'static str) -> Self {
        Self::new(RepoErrorKind::Corrupt, "read", object, why)
    }

    pub(crate) fn not_found(object: &str) -> Self {
        Self::new(RepoErrorKind::NotFound, "read", object, "it does not exist")
    }

    /// A blocking thread panicked or was cancelled.
    pub(crate) fn thread(verb: &'static str, object: &str, source: JoinError) -> Self {
        Self::new(RepoErrorKind::Failure, verb, object, "a worker thread failed").because(source)
    }

    /// Attaches the underlying error.
    pub(crate) fn because(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.source = Some(Box::new(source));
        self
    }

    /// A failed operation on a file.
    pub(crate) fn file(verb: &'static str, object: impl Into<String>, source: io::Error) -> Self {
        use RepoErrorKind::{Denied, Failure, NoSpace, NotFound};
        use io::ErrorKind as K;
        let (kind, why) = match source.kind() {
            K::NotFound => (NotFound, "it does not exist"),
            K::PermissionDenied | K::ReadOnlyFilesystem => {
                (Denied, "the file system denied access")
            }
            K::StorageFull | K::QuotaExceeded => (NoSpace, "the file system is full"),
            _ => (Failure, "the file system failed"),
        };
        Self::new(kind, verb, object, why).because(source)
    }
}

/// Turns [`RepoErrorKind::NotFound`] into `None`.
pub(crate) fn if_found<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(e) if e.kind == RepoErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Copying between a volume and a repository failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The repository failed.
    #[error(transparent)]
    Repo(#[from] RepoError),
    /// The volume failed.
    #[error(transparent)]
    Volume(#[from] ogee_client::IoError),
    /// The backup was stopped before it published, by its `RunGuard`: for example, another instance
    /// has taken over the task.
    #[error("another run took over the backup")]
    Withdrawn,
}
