//! Command errors: one line on standard error and an exit code.
//!
//! A [`CliError`] has a kind, a context and a source. The kind determines the exit code and appears
//! in `--json` output. The top level prints the chain once: `ogee: import a.raw: open a.raw: No
//! such file or directory`. These errors are final, because the SDK has already retried.

use ogee_proto::unix_socket::SocketError;
use std::error::Error;

/// A result whose error is worded for users.
pub type Result<T, E = CliError> = std::result::Result<T, E>;

/// Not `Sync`, because the errors of the vhost-user crates are not.
type Source = Box<dyn Error + Send>;

/// The class of an error, for scripts to act on. Its number is the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// Anything without a code of its own: a file that cannot be read, damaged data, a bug.
    Failure = 1,
    /// The command line, a name, a size or an input format is wrong.
    Usage = 2,
    /// A volume, snapshot, pool or file that was named does not exist.
    NotFound = 3,
    /// The object already exists, is attached, or is in use.
    Conflict = 4,
    /// The cluster did not answer in time or has no leader.
    Unavailable = 5,
    /// A limit was reached, or no space is left.
    NoSpace = 6,
    /// An upgrade was refused. The running daemon keeps serving, and automatic retries would only
    /// disturb it.
    NotTakenOver = 7,
    /// The caller's certificate does not allow this.
    Denied = 10,
}

impl ErrorKind {
    /// All kinds, ordered by exit code.
    pub const ALL: [Self; 8] = [
        Self::Failure,
        Self::Usage,
        Self::NotFound,
        Self::Conflict,
        Self::Unavailable,
        Self::NoSpace,
        Self::NotTakenOver,
        Self::Denied,
    ];

    /// The exit code; also in the table of `ogee --help`.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        self as u8
    }

    /// Maps an exit code back to its kind. Unknown codes map to [`ErrorKind::Failure`].
    #[must_use]
    pub fn of_exit_code(code: Option<i32>) -> Self {
        let kind = Self::ALL.into_iter().find(|kind| code == Some(kind.exit_code().into()));
        kind.unwrap_or(Self::Failure)
    }

    /// The kind for a UNIX socket that cannot be created.
    pub const fn of_socket(error: &SocketError) -> Self {
        match error {
            SocketError::PathTooLong { .. } | SocketError::NotASocket { .. } => Self::Usage,
            SocketError::NoDirectory { .. } => Self::NotFound,
            SocketError::InUse { .. } => Self::Conflict,
            SocketError::Io { .. } => Self::Failure,
        }
    }

    /// The name used in JSON errors.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Failure => "failure",
            Self::Usage => "usage",
            Self::NotFound => "not-found",
            Self::Conflict => "conflict",
            Self::Unavailable => "unavailable",
            Self::NoSpace => "no-space",
            Self::NotTakenOver => "not-taken-over",
            Self::Denied => "denied",
        }
    }
}

/// The error of a failed command.
#[derive(Debug, thiserror::Error)]
#[error("{context}")]
pub struct CliError {
    kind: ErrorKind,
    reason: Option<&'static str>,
    context: String,
    source: Option<Source>,
}

impl CliError {
    /// Creates an error without a source. `context` says what is wrong and what to do.
    pub fn new(kind: ErrorKind, context: impl Into<String>) -> Self {
        Self { kind, reason: None, context: context.into(), source: None }
    }

    /// Wraps `source`. `context` names the operation that failed.
    pub fn caused(
        kind: ErrorKind,
        context: impl Into<String>,
        source: impl Error + Send + 'static,
    ) -> Self {
        Self { kind, reason: None, context: context.into(), source: Some(Box::new(source)) }
    }

    /// A failed file operation: `verb` and the path. A missing file is [`ErrorKind::NotFound`].
    pub fn file(verb: &str, path: &std::path::Path, source: std::io::Error) -> Self {
        let kind = match source.kind() {
            std::io::ErrorKind::NotFound => ErrorKind::NotFound,
            std::io::ErrorKind::AlreadyExists => ErrorKind::Conflict,
            std::io::ErrorKind::StorageFull => ErrorKind::NoSpace,
            _ => ErrorKind::Failure,
        };
        Self::caused(kind, format!("{verb} {}", path.display()), source)
    }

    /// Prefixes the error with an outer operation and keeps its kind.
    #[must_use]
    pub fn within(self, context: impl Into<String>) -> Self {
        Self { reason: self.reason, ..Self::caused(self.kind, context, self) }
    }

    /// Adds the MDS's more specific error code, shown as `reason` in JSON.
    #[must_use]
    pub const fn with_reason(mut self, reason: &'static str) -> Self {
        self.reason = Some(reason);
        self
    }

    /// Appends advice for the user to the outermost context.
    #[must_use]
    pub fn with_advice(mut self, advice: &str) -> Self {
        self.context += &format!("; {advice}");
        self
    }

    /// Flattens the chain and appends `more`, such as advice or the resulting state.
    #[must_use]
    pub fn followed_by(self, more: &str) -> Self {
        let context = format!("{}; {more}", self.chain());
        Self { kind: self.kind, reason: self.reason, context, source: None }
    }

    /// Returns the class of the error.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The whole chain in one line, outermost first.
    pub fn chain(&self) -> String {
        let mut line = one_line(&self.context);
        let mut next = self.source();
        while let Some(cause) = next {
            let text = one_line(&cause.to_string());
            // Some libraries include the source in their message. Do not repeat it.
            if !line.ends_with(&text) {
                line += &format!(": {text}");
            }
            next = cause.source();
        }
        line
    }

    /// Formats the error for standard error, as one line of text or one JSON object.
    #[must_use]
    pub fn render(&self, json: bool) -> String {
        if !json {
            return format!("ogee: {}", self.chain());
        }
        let mut error = serde_json::json!({
            "kind": self.kind.as_str(), "exit_code": self.kind.exit_code(), "message": self.chain(),
        });
        if let Some(reason) = self.reason {
            error["reason"] = reason.into();
        }
        serde_json::json!({"error": error}).to_string()
    }
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chain_is_printed_once_and_in_one_line() {
        let io = std::io::Error::new(std::io::ErrorKind::NotFound, "No such\nfile");
        let error = CliError::file("open", std::path::Path::new("a.raw"), io)
            .within("import a.raw to golden");
        assert_eq!(error.render(false), "ogee: import a.raw to golden: open a.raw: No such file");
        assert_eq!(error.kind().exit_code(), 3);
        let json: serde_json::Value =
            serde_json::from_str(&error.render(true)).expect("one JSON object");
        assert_eq!(json["error"]["kind"], "not-found");
        assert_eq!(json["error"]["exit_code"], 3);
    }

    #[test]
    fn what_became_of_things_is_said_last() {
        let io = std::io::Error::new(std::io::ErrorKind::StorageFull, "no space");
        let error =
            CliError::file("write", std::path::Path::new("/dev/sdb"), io).followed_by("repeat it");
        assert_eq!(
            (error.kind(), error.chain()),
            (ErrorKind::NoSpace, "write /dev/sdb: no space; repeat it".to_owned())
        );
    }

    #[test]
    fn every_kind_has_its_own_code_and_word() {
        let all = ErrorKind::ALL;
        let codes: std::collections::BTreeSet<u8> = all.iter().map(|k| k.exit_code()).collect();
        let words: std::collections::BTreeSet<&str> = all.iter().map(|k| k.as_str()).collect();
        assert_eq!(codes.into_iter().collect::<Vec<_>>(), (1..=7).chain([10]).collect::<Vec<_>>());
        assert_eq!(words.len(), all.len());
        assert!(all.iter().all(|k| ErrorKind::of_exit_code(Some(i32::from(k.exit_code()))) == *k));
    }
}
