//! The query parameters of a Curve API request ([`Params`]), and its error codes ([`Code`]). No IO.
//!
//! Invariants, as in Curve: the first of duplicate parameters wins, an empty required parameter
//! counts as missing, and unknown parameters are ignored.

use ogee_client::MdsCallError;
use ogee_common::name::VolumePath;
use ogee_proto::MdsErrorKind;

pub(super) type Result<T, E = Code> = std::result::Result<T, E>;

/// Default page size.
const LIMIT_DEFAULT: usize = 10;

#[derive(Debug)]
pub(super) struct Params(pub(super) Vec<(String, String)>);

impl Params {
    /// Returns a parameter, even if it is empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    /// Returns a parameter unless it is empty.
    pub(super) fn given(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// Returns a required parameter.
    pub(super) fn wanted(&self, name: &str) -> Result<&str> {
        self.given(name).ok_or(Code::BadRequest)
    }

    /// Parses a required boolean in any of Curve's spellings.
    pub(super) fn flag(&self, name: &str) -> Result<bool> {
        match self.wanted(name)? {
            "true" | "True" | "TRUE" | "1" => Ok(true),
            "false" | "False" | "FALSE" | "0" => Ok(false),
            _ => Err(Code::BadRequest),
        }
    }

    fn number(&self, name: &str, default: usize) -> Result<usize> {
        self.given(name).map_or(Ok(default), |text| text.parse().map_err(|_| Code::BadRequest))
    }

    /// Parses `Offset` and `Limit`.
    pub(super) fn page(&self) -> Result<Page> {
        Ok(Page { offset: self.number("Offset", 0)?, limit: self.number("Limit", LIMIT_DEFAULT)? })
    }

    /// Whether a parameter is absent, or has this value.
    pub(super) fn allows(&self, name: &str, value: &str) -> bool {
        self.given(name).is_none_or(|wanted| wanted == value)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Page {
    offset: usize,
    limit: usize,
}

impl Page {
    /// Returns this page of `list`.
    pub(super) fn of<T>(self, list: Vec<T>) -> Vec<T> {
        list.into_iter().skip(self.offset).take(self.limit).collect()
    }
}

/// Converts a `File` to a volume path; `None` if it is invalid.
pub(super) fn path_of(file: &str) -> Option<String> {
    VolumePath::parse(file).ok().map(|path| path.to_string())
}

/// The `File` of a path.
pub(super) fn file_of(path: &str) -> String {
    format!("/{path}")
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $message:literal;)+) => {
        /// An error code. Invariant: numbers are Curve's; a malformed request is answered with HTTP
        /// status 400, every other failure with 500, as Curve does.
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
    TaskExists = -6, "it already exists";
    InvalidUser = -7, "it belongs to another user";
    NoFile = -8, "it does not exist";
    FileStatus = -9, "the volume's state does not allow this";
    NameMismatch = -11, "the snapshot belongs to another volume";
    DeleteUnfinished = -12, "an unfinished snapshot cannot be deleted";
    CancelFinished = -14, "a finished snapshot cannot be cancelled";
    InvalidSnapshot = -15, "the snapshot cannot be used for this";
    InUse = -16, "clones depend on the snapshot";
    CleanUnfinished = -17, "the task has not finished";
    SnapshotLimit = -18, "the volume has reached its snapshot limit";
    FileExists = -19, "the destination exists";
    QueueFull = -20, "too many operations in progress; try again later";
    NotSupported = -21, "this is not supported";
}

impl Code {
    /// The HTTP status.
    pub(super) const fn status(self) -> u16 {
        if matches!(self, Self::BadRequest) { 400 } else { 500 }
    }

    /// The default mapping of MDS errors. Some actions override it.
    pub(super) fn of(action: &'static str, error: &MdsCallError) -> Self {
        match error.kind {
            MdsErrorKind::NotFound => Self::NoFile,
            MdsErrorKind::AlreadyExists => Self::FileExists,
            MdsErrorKind::InvalidArgument | MdsErrorKind::NeedsConfirmation => Self::BadRequest,
            MdsErrorKind::Attached => Self::FileStatus,
            MdsErrorKind::InUse => Self::InUse,
            MdsErrorKind::Denied | MdsErrorKind::NeedsKey => Self::InvalidUser,
            MdsErrorKind::Limit => Self::QueueFull,
            MdsErrorKind::Fenced
            | MdsErrorKind::NoSpace
            | MdsErrorKind::NotLeader
            | MdsErrorKind::WrongCluster
            | MdsErrorKind::Outdated
            | MdsErrorKind::Unavailable => {
                tracing::warn!(target: "controlpath", action, error = error as &dyn std::error::Error, "a request of Curve's API failed");
                Self::Internal
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_read_as_curve_reads_them() {
        let params = |list: &[(&str, &str)]| {
            Params(list.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect())
        };
        let p = params(&[
            ("User", "a"),
            ("User", "b"),
            ("File", ""),
            ("Lazy", "True"),
            ("Limit", "2"),
            ("Offset", ""),
        ]);
        assert_eq!(
            (p.wanted("User"), p.wanted("File"), p.flag("Lazy")),
            (Ok("a"), Err(Code::BadRequest), Ok(true))
        );
        assert_eq!(p.page(), Ok(Page { offset: 0, limit: 2 }));
        assert_eq!(Page { offset: 1, limit: usize::MAX }.of(vec![1, 2, 3]), [2, 3]);
        assert_eq!(params(&[("Lazy", "yes")]).flag("Lazy"), Err(Code::BadRequest));
        assert_eq!(params(&[("Limit", "-1")]).page(), Err(Code::BadRequest));
        assert!(p.allows("Status", "0") && p.allows("File", "x") && !p.allows("User", "b"));
        assert_eq!(path_of("/a/b").map(|p| file_of(&p)).as_deref(), Some("/a/b"));
        assert_eq!(path_of("//a"), None);
    }
}
