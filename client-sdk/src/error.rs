//! [`Error`]: one sentence for people, and an [`ErrorKind`] for programs.

use ogee_client::{IoError, IoErrorKind, MdsCallError, OpenError};
use ogee_proto::MdsErrorKind;
use std::{fmt, io};

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $word:literal, $io:ident;)+) => {
        /// Why a call failed.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ErrorKind { $($(#[$doc])* $name),+ }

        impl ErrorKind {
            /// A stable word, such as `not-found`.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $word),+ }
            }
        }

        impl From<ErrorKind> for io::ErrorKind {
            fn from(kind: ErrorKind) -> Self {
                match kind { $(ErrorKind::$name => Self::$io),+ }
            }
        }
    };
}

kinds! {
    /// The volume, snapshot or pool does not exist, or no longer does.
    NotFound = "not-found", NotFound;
    /// The name is taken.
    AlreadyExists = "already-exists", AlreadyExists;
    /// A name, a size or the configuration is invalid.
    InvalidArgument = "invalid-argument", InvalidInput;
    /// The offset or length of an IO is not a multiple of the sector size.
    Misaligned = "misaligned", InvalidInput;
    /// An IO reaches beyond the end of the volume.
    OutOfRange = "out-of-range", InvalidInput;
    /// The volume is open for writing elsewhere.
    Attached = "attached", ResourceBusy;
    /// The object is in use, or a conflicting operation must finish first.
    InUse = "in-use", ResourceBusy;
    /// The caller's role or tenant does not allow this. Every call can fail with it.
    Denied = "denied", PermissionDenied;
    /// The key of an encrypted volume is missing or wrong.
    NeedsKey = "needs-key", PermissionDenied;
    /// The change would delete copies or end a protection, and was not made. The message says
    /// which. Repeat the call with `confirm` to make it anyway.
    NeedsConfirmation = "needs-confirmation", Other;
    /// The volume was opened for reading.
    ReadOnly = "read-only", ReadOnlyFilesystem;
    /// Another client or an operator has taken the volume. This handle can never write again.
    Fenced = "fenced", StaleNetworkFileHandle;
    /// The handle was closed.
    Closed = "closed", NotConnected;
    /// The handle was created before a `fork`, and belongs to the parent process.
    Forked = "forked", NotConnected;
    /// The pool has no space.
    NoSpace = "no-space", StorageFull;
    /// There are too many snapshots, labels, ancestors or flattens.
    Limit = "limit", QuotaExceeded;
    /// The metadata service does not answer. A change may have been made.
    Unavailable = "unavailable", HostUnreachable;
    /// The cluster waits for its operator to recover the metadata.
    Outdated = "outdated", HostUnreachable;
    /// [`crate::Config::io_timeout`] has passed. A write may have been made, even in part.
    /// Or the timeout of a wait has passed, such as [`crate::MirrorOptions::timeout`].
    TimedOut = "timed-out", TimedOut;
    /// Every replica of this range is damaged or lost, or its data keeps being damaged in transit.
    DataLoss = "data-loss", InvalidData;
    /// A background task failed or was cancelled. The message says why.
    TaskFailed = "task-failed", Other;
    /// A bug, or the process has run out of threads or file descriptors.
    Internal = "internal", Other;
}

/// A failed call. It converts into an [`io::Error`], which keeps it as its inner error.
#[derive(Debug, Clone)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    is_tls_failure: bool,
}

impl Error {
    /// An error with this message, for wrappers of the SDK.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), is_tls_failure: false }
    }

    /// Why the call failed.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the cluster is [unavailable](ErrorKind::Unavailable) because it refuses our
    /// certificate, or because we refuse its own. Waiting rarely helps then.
    pub const fn is_tls_failure(&self) -> bool {
        self.is_tls_failure
    }

    pub(crate) fn caused(kind: ErrorKind, error: &dyn std::error::Error) -> Self {
        let chain = std::iter::successors(Some(error), |&error| error.source());
        Self::new(kind, chain.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    }

    /// For Ogee's own crates, which make further calls to the MDS.
    #[doc(hidden)]
    pub fn of_call(action: &str, error: &MdsCallError) -> Self {
        let kind = match error.kind {
            MdsErrorKind::NotFound => ErrorKind::NotFound,
            MdsErrorKind::AlreadyExists => ErrorKind::AlreadyExists,
            MdsErrorKind::InvalidArgument => ErrorKind::InvalidArgument,
            MdsErrorKind::Attached => ErrorKind::Attached,
            MdsErrorKind::Fenced => ErrorKind::Fenced,
            MdsErrorKind::InUse => ErrorKind::InUse,
            MdsErrorKind::Denied => ErrorKind::Denied,
            MdsErrorKind::NeedsKey => ErrorKind::NeedsKey,
            MdsErrorKind::NeedsConfirmation => ErrorKind::NeedsConfirmation,
            MdsErrorKind::NoSpace => ErrorKind::NoSpace,
            MdsErrorKind::Limit => ErrorKind::Limit,
            MdsErrorKind::NotLeader | MdsErrorKind::Unavailable => ErrorKind::Unavailable,
            MdsErrorKind::Outdated => ErrorKind::Outdated,
            MdsErrorKind::WrongCluster => ErrorKind::Internal,
        };
        let doubt =
            if error.outcome_unknown { "; the operation may still have succeeded" } else { "" };
        let message = format!("{action}: {}{doubt}", error.message);
        Self { kind, message, is_tls_failure: error.is_tls_failure }
    }

    pub(crate) fn of_open(error: OpenError) -> Self {
        match error {
            OpenError::Attach { volume, source } => {
                Self::of_call(&format!("open {volume}"), &source)
            }
            OpenError::NeedsKey { .. } => Self::caused(ErrorKind::NeedsKey, &error),
            OpenError::NoDataPath { .. } => Self::caused(ErrorKind::Unavailable, &error),
            OpenError::NoRepository { .. } => Self::caused(ErrorKind::InvalidArgument, &error),
            OpenError::SnapshotIsReadOnly { .. } => Self::caused(ErrorKind::ReadOnly, &error),
            _ => Self::caused(ErrorKind::Internal, &error),
        }
    }

    #[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
    pub(crate) fn of_io(error: IoError) -> Self {
        let kind = match error.kind {
            IoErrorKind::InvalidInput => ErrorKind::InvalidArgument,
            IoErrorKind::ReadOnly => ErrorKind::ReadOnly,
            IoErrorKind::Fenced => ErrorKind::Fenced,
            IoErrorKind::NoSpace => ErrorKind::NoSpace,
            IoErrorKind::TimedOut => ErrorKind::TimedOut,
            IoErrorKind::Corrupt => ErrorKind::DataLoss,
            IoErrorKind::Lost => ErrorKind::DataLoss,
            IoErrorKind::Closed => ErrorKind::Closed,
            IoErrorKind::Gone => ErrorKind::NotFound,
        };
        Self::new(kind, error.to_string())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.kind.into(), error)
    }
}

/// Names the action of a failed call to the MDS.
pub(crate) trait Context<T> {
    fn context(self, action: impl AsRef<str>) -> Result<T>;
}

impl<T> Context<T> for Result<T, MdsCallError> {
    fn context(self, action: impl AsRef<str>) -> Result<T> {
        self.map_err(|error| Error::of_call(action.as_ref(), &error))
    }
}
