//! [`Code`]: the error codes of Curve's API. Pure.
//!
//! Invariant: numbers are Curve's; a malformed request is answered with HTTP status 400, every
//! other failure with 500, as Curve does.

use ogee_client::MdsCallError;
use ogee_proto::MdsErrorKind;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $message:literal;)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Code { $($(#[$doc])* $name),+ }

        impl Code {
            /// Curve's number.
            pub(super) const fn number(self) -> i32 {
                match self { $(Self::$name => $number),+ }
            }

            pub(super) const fn message(self) -> &'static str {
                match self { $(Self::$name => $message),+ }
            }
        }
    };
}

codes! {
    Internal = -1, "the service or the cluster failed";
    BadRequest = -5, "a parameter is missing or malformed, or the action is unknown";
    TaskExists = -6, "it exists already";
    InvalidUser = -7, "it belongs to another user";
    NoFile = -8, "it does not exist";
    FileStatus = -9, "the volume is not in a state for this";
    NameMismatch = -11, "the snapshot is of another volume";
    DeleteUnfinished = -12, "an unfinished snapshot cannot be deleted";
    CancelFinished = -14, "a finished snapshot cannot be cancelled";
    InvalidSnapshot = -15, "the snapshot cannot be used for this";
    InUse = -16, "clones stand on the snapshot";
    CleanUnfinished = -17, "the task has not come to its end";
    SnapshotLimit = -18, "the volume has as many snapshots as it may";
    FileExists = -19, "the destination exists";
    QueueFull = -20, "too much is under way; try again later";
    NotSupported = -21, "this is not supported";
}

impl Code {
    /// The HTTP status.
    pub(super) const fn status(self) -> u16 {
        match self {
            Self::BadRequest => 400,
            _ => 500,
        }
    }

    /// The default mapping of MDS errors. Some actions override it.
    pub(super) fn of(doing: &'static str, error: &MdsCallError) -> Self {
        match error.kind {
            MdsErrorKind::NotFound => Self::NoFile,
            MdsErrorKind::AlreadyExists => Self::FileExists,
            MdsErrorKind::InvalidArgument => Self::BadRequest,
            MdsErrorKind::Attached => Self::FileStatus,
            MdsErrorKind::InUse => Self::InUse,
            MdsErrorKind::WrongOwner => Self::InvalidUser,
            MdsErrorKind::Limit => Self::QueueFull,
            MdsErrorKind::Fenced
            | MdsErrorKind::NoSpace
            | MdsErrorKind::NotLeader
            | MdsErrorKind::WrongCluster
            | MdsErrorKind::Outdated
            | MdsErrorKind::Unavailable => {
                tracing::warn!(target: "controlpath", doing, error = error as &dyn std::error::Error, "a request of Curve's API failed");
                Self::Internal
            }
        }
    }
}
