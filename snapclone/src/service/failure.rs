//! Classifies task failures. No IO.
//!
//! Invariant: only transient failures, such as an unreachable repository or cluster, are retried.

use super::task::TaskError;
use crate::error::{RepoError, RepoErrorKind, TransferError};
use ogee_client::{IoErrorKind, MdsCallError, OpenError};
use ogee_proto::MdsErrorKind;
use std::error::Error;

pub(super) type Result<T, E = TaskFailure> = std::result::Result<T, E>;

/// Why work on a task stopped early.
#[derive(Debug, thiserror::Error)]
pub(super) enum TaskFailure {
    /// The lease is lost, so another instance may own the task.
    #[error("another instance may own the task")]
    Lost,
    /// A transient failure, with a human-readable message.
    #[error("{0}")]
    Passing(String),
    /// The repository does not answer.
    #[error("{0}")]
    Outage(String),
    /// A permanent failure.
    #[error("{0}")]
    Final(String),
}

/// Formats an error and its sources as one line.
pub fn chain(error: &(dyn Error + 'static)) -> String {
    let mut line = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let text = cause.to_string();
        // Some libraries already print their source. Do not repeat it.
        if !line.ends_with(&text) {
            line = format!("{line}: {text}");
        }
        next = cause.source();
    }
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Explains why a configured repository cannot be opened, and how to create it if it is missing.
pub fn not_opened(name: &str, error: &RepoError) -> String {
    let why = format!("repository {name}: {}", chain(error));
    match error.kind {
        RepoErrorKind::NoRepository => {
            format!("{why}; to create a new one: ogee backup init --repo {name} --background")
        }
        _ => why,
    }
}

impl TaskFailure {
    fn of(passes: bool, text: String) -> Self {
        if passes { Self::Passing(text) } else { Self::Final(text) }
    }

    /// Whether this failure ends the backup, so that no worker will retry it.
    pub(super) const fn ends_backup(&self, is_last_attempt: bool) -> bool {
        match self {
            Self::Final(_) => true,
            Self::Passing(_) => is_last_attempt,
            Self::Lost | Self::Outage(_) => false,
        }
    }

    /// A failed MDS call.
    pub(super) fn call(action: &str, error: &MdsCallError) -> Self {
        Self::of(error.kind.passes(), format!("{action}: {}", error.message))
    }

    /// A failed attach.
    pub(super) fn open(action: &str, error: OpenError) -> Self {
        match error {
            OpenError::Attach { source, .. } => Self::call(action, &source),
            other => Self::Final(format!("{action}: {}", chain(&other))),
        }
    }

    /// A configured repository cannot be opened.
    pub(super) fn repository(name: &str, error: &RepoError) -> Self {
        Self::of_repository(error.kind, not_opened(name, error))
    }

    fn of_repository(kind: RepoErrorKind, text: String) -> Self {
        match kind {
            RepoErrorKind::Unavailable => Self::Outage(text),
            _ => Self::of(kind == RepoErrorKind::Abandoned, text),
        }
    }
}

/// The answer of an MDS call, or `None` if the call failed with the `harmless` kind.
pub(super) fn tolerate<T>(
    answer: Result<T, MdsCallError>,
    harmless: MdsErrorKind,
    action: &str,
) -> Result<Option<T>> {
    match answer {
        Err(e) if e.kind == harmless => Ok(None),
        answer => answer.map(Some).map_err(|e| TaskFailure::call(action, &e)),
    }
}

impl From<RepoError> for TaskFailure {
    fn from(error: RepoError) -> Self {
        Self::of_repository(error.kind, chain(&error))
    }
}

impl From<TransferError> for TaskFailure {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Repo(error) => error.into(),
            TransferError::Volume(error) if error.kind == IoErrorKind::NoSpace => Self::Final(
                "the pool is low on space; free some or add a disk, then try again \
                 (see: ogee trash ls)"
                    .to_owned(),
            ),
            TransferError::Volume(error) => {
                Self::of(error.kind == IoErrorKind::TimedOut, chain(&error))
            }
            // A backup run is withdrawn when this instance has lost the task to another.
            TransferError::Withdrawn => Self::Lost,
        }
    }
}

impl From<TaskError> for TaskFailure {
    fn from(error: TaskError) -> Self {
        Self::Final(chain(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_pass_is_tried_again() {
        let repo = |kind| TaskFailure::from(RepoError::new(kind, "read", "x", "because"));
        assert!(
            matches!(repo(RepoErrorKind::Unavailable), TaskFailure::Outage(text) if text == "read x: because")
        );
        assert!(matches!(repo(RepoErrorKind::Abandoned), TaskFailure::Passing(_)));
        for kind in [
            RepoErrorKind::Corrupt,
            RepoErrorKind::Denied,
            RepoErrorKind::NotFound,
            RepoErrorKind::NoSpace,
        ] {
            assert!(matches!(repo(kind), TaskFailure::Final(_)), "{kind:?}");
        }
        let missing =
            RepoError::new(RepoErrorKind::NoRepository, "open", "file:///srv", "there is none");
        let text = "repository main: open file:///srv: there is none; \
            to create a new one: ogee backup init --repo main --background";
        assert!(
            matches!(TaskFailure::repository("main", &missing), TaskFailure::Final(said) if said == text)
        );
        let call = |kind| {
            let error = MdsCallError {
                kind,
                rpc: "stat_volume",
                message: "m".to_owned(),
                outcome_unknown: false,
                is_tls_failure: false,
            };
            TaskFailure::call("look", &error)
        };
        assert!(
            matches!(call(MdsErrorKind::Unavailable), TaskFailure::Passing(text) if text == "look: m")
        );
        assert!(matches!(call(MdsErrorKind::NotFound), TaskFailure::Final(_)));
        assert!(matches!(TaskFailure::from(TransferError::Withdrawn), TaskFailure::Lost));
    }
}
