//! Short ways to make a [`CliError`], and to turn other errors into one.

use crate::error::{CliError, ErrorKind};
use crate::sdk_error::call_failed;
use ogee_client::MdsCallError;
use ogee_host::HostError;
use std::error::Error;
use std::path::Path;

/// An [`ErrorKind::Failure`].
pub fn failure(text: impl Into<String>) -> CliError {
    CliError::new(ErrorKind::Failure, text)
}

/// An [`ErrorKind::Usage`].
pub fn usage(text: impl Into<String>) -> CliError {
    CliError::new(ErrorKind::Usage, text)
}

/// An [`ErrorKind::NotFound`].
pub fn not_found(text: impl Into<String>) -> CliError {
    CliError::new(ErrorKind::NotFound, text)
}

/// An [`ErrorKind::Conflict`].
pub fn conflict(text: impl Into<String>) -> CliError {
    CliError::new(ErrorKind::Conflict, text)
}

/// An [`ErrorKind::Unavailable`].
pub fn unavailable(text: impl Into<String>) -> CliError {
    CliError::new(ErrorKind::Unavailable, text)
}

/// A signal stopped the command.
pub fn interrupted() -> CliError {
    failure("interrupted")
}

/// For errors that know their kind.
pub trait ErrorContext<T> {
    /// Names the operation that failed: `create volume golden`.
    fn context(self, what: impl AsRef<str>) -> Result<T, CliError>;
}

impl<T> ErrorContext<T> for Result<T, MdsCallError> {
    fn context(self, what: impl AsRef<str>) -> Result<T, CliError> {
        self.map_err(|e| call_failed(what.as_ref(), &e))
    }
}

impl<T> ErrorContext<T> for Result<T, CliError> {
    fn context(self, what: impl AsRef<str>) -> Result<T, CliError> {
        self.map_err(|e| e.within(what.as_ref()))
    }
}

impl<T> ErrorContext<T> for Result<T, HostError> {
    fn context(self, what: impl AsRef<str>) -> Result<T, CliError> {
        self.map_err(CliError::from).context(what)
    }
}

/// For errors of other libraries, which need a kind.
pub trait OrError<T> {
    /// Wraps the error as an [`ErrorKind::Failure`] of the operation `what`.
    fn or_failure(self, what: impl Into<String>) -> Result<T, CliError>;
    /// Wraps the error as an [`ErrorKind::Usage`] of the operation `what`.
    fn or_usage(self, what: impl Into<String>) -> Result<T, CliError>;
}

impl<T, E: Error + Send + 'static> OrError<T> for Result<T, E> {
    fn or_failure(self, what: impl Into<String>) -> Result<T, CliError> {
        self.map_err(|e| CliError::caused(ErrorKind::Failure, what, e))
    }

    fn or_usage(self, what: impl Into<String>) -> Result<T, CliError> {
        self.map_err(|e| CliError::caused(ErrorKind::Usage, what, e))
    }
}

/// For errors of file operations.
pub trait OnFile<T> {
    /// Wraps the error with [`CliError::file`].
    fn on_file(self, verb: &str, path: &Path) -> Result<T, CliError>;
}

impl<T> OnFile<T> for std::io::Result<T> {
    fn on_file(self, verb: &str, path: &Path) -> Result<T, CliError> {
        self.map_err(|e| CliError::file(verb, path, e))
    }
}
