//! Command errors: one line on standard error and an exit code.
//!
//! A [`CliError`] has a kind, a context and a source. The kind determines the exit code and appears
//! in `--json` output. The top level prints the chain once: `ogee: import a.raw: open a.raw: No
//! such file or directory`. These errors are final, because the SDK has already retried.

use ogee_host::HostError;
use ogee_os::error::{OsError, chain};
use std::error::Error;

pub use ogee_os::error::ErrorKind;

/// A result whose error is worded for users.
pub type Result<T, E = CliError> = std::result::Result<T, E>;

/// Not `Sync`, because the errors of the vhost-user crates are not.
type Source = Box<dyn Error + Send>;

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
        Self::caused(ErrorKind::of_file(&source), format!("{verb} {}", path.display()), source)
    }

    /// Prefixes the error with an outer operation and keeps its kind.
    #[must_use]
    pub fn within(self, context: impl Into<String>) -> Self {
        Self { reason: self.reason, ..Self::caused(self.kind, context, self) }
    }

    /// The MDS's more specific error code, if there is one.
    #[must_use]
    pub const fn reason(&self) -> Option<&'static str> {
        self.reason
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

    /// Flattens the chain and inserts `options` after each mention of `command`. This completes the
    /// advice of a library, which does not know the options that the user has given.
    #[must_use]
    pub fn with_options_for(self, command: &str, options: &str) -> Self {
        let context = self.chain().replace(command, &format!("{command}{options}"));
        Self { kind: self.kind, reason: self.reason, context, source: None }
    }

    /// Returns the class of the error.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The whole chain in one line, outermost first.
    pub fn chain(&self) -> String {
        chain(self)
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

impl From<HostError> for CliError {
    fn from(error: HostError) -> Self {
        // The outermost message stays apart from its causes, because advice goes between them.
        let causes = error.source().map(|cause| Box::<dyn Error + Send + Sync>::from(chain(cause)));
        let source = causes.map(|causes| causes as Source);
        Self { kind: error.kind(), reason: error.reason(), context: error.to_string(), source }
    }
}

impl From<OsError> for CliError {
    fn from(error: OsError) -> Self {
        HostError::from(error).into()
    }
}

/// For the callbacks that a command gives to a host's daemon.
impl From<CliError> for HostError {
    fn from(error: CliError) -> Self {
        Self::Relayed { kind: error.kind, reason: error.reason, message: error.chain() }
    }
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
}
