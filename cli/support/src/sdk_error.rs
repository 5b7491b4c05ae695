//! Converts SDK errors into command errors: a kind, which sets the exit code, and a message that
//! names the object and gives advice. [`ogee_host::mds_error`] has the table for MDS errors.

use crate::error::{CliError, ErrorKind};
use ogee_client::discovery::DiscoveryError;
use ogee_client::{IoError, IoErrorKind, MdsCallError};
use ogee_host::mds_error::{advice, describe};
use ogee_proto::MdsErrorKind;

/// Converts a failed MDS call. `action` names the operation and its object: `create volume golden`.
#[must_use]
pub fn call_failed(action: &str, error: &MdsCallError) -> CliError {
    let (kind, _) = advice(error.kind, error.is_tls_failure);
    let text = format!("{action}: {}", describe(error));
    CliError::new(kind, text).with_reason(error.kind.as_str())
}

impl From<ogee_sdk::Error> for CliError {
    fn from(error: ogee_sdk::Error) -> Self {
        let reason = error.kind().as_str();
        let (kind, hint) = MdsErrorKind::parse(reason)
            .map_or((ErrorKind::Failure, ""), |kind| advice(kind, error.is_tls_failure()));
        Self::new(kind, format!("{error}{hint}")).with_reason(reason)
    }
}

impl From<DiscoveryError> for CliError {
    fn from(error: DiscoveryError) -> Self {
        match error {
            DiscoveryError::File(path, source) => Self::file("read", &path, source),
            DiscoveryError::Tls(source) => Self::caused(ErrorKind::Usage, "set up TLS", source),
            DiscoveryError::NoDevCluster(_) => Self::new(ErrorKind::NotFound, error.to_string()),
            _ => Self::new(ErrorKind::Usage, error.to_string()),
        }
    }
}

/// Converts a failed volume IO.
#[must_use]
pub fn io_failed(error: IoError) -> CliError {
    let (kind, hint) = match error.kind {
        IoErrorKind::NoSpace => (
            ErrorKind::NoSpace,
            "the pool is low on space; free some or add a disk (see: ogee status, ogee trash ls)",
        ),
        IoErrorKind::Fenced | IoErrorKind::ReadOnly => (ErrorKind::Conflict, "IO failed"),
        IoErrorKind::TimedOut => {
            (ErrorKind::Unavailable, "too few replicas answer (see: ogee admin copysets)")
        }
        IoErrorKind::Lost => (
            ErrorKind::Failure,
            "all replicas of this range are lost; restore the volume from a backup",
        ),
        IoErrorKind::Gone => (ErrorKind::NotFound, "IO failed"),
        IoErrorKind::Corrupt | IoErrorKind::Closed | IoErrorKind::InvalidInput => {
            (ErrorKind::Failure, "IO failed")
        }
    };
    CliError::caused(kind, hint, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(kind: MdsErrorKind, rpc: &'static str, outcome_unknown: bool) -> CliError {
        call_failed(
            "doing it",
            &MdsCallError { outcome_unknown, ..MdsCallError::new(kind, rpc, "because".to_owned()) },
        )
    }

    #[test]
    fn every_refusal_has_its_exit_code_and_names_its_reason() {
        for (kind, code) in [
            (MdsErrorKind::NotFound, 3),
            (MdsErrorKind::AlreadyExists, 4),
            (MdsErrorKind::InvalidArgument, 2),
            (MdsErrorKind::Attached, 4),
            (MdsErrorKind::Fenced, 4),
            (MdsErrorKind::InUse, 4),
            (MdsErrorKind::Denied, 10),
            (MdsErrorKind::NoSpace, 6),
            (MdsErrorKind::Limit, 6),
            (MdsErrorKind::NotLeader, 5),
            (MdsErrorKind::WrongCluster, 1),
            (MdsErrorKind::Unavailable, 5),
        ] {
            let error = refusal(kind, "create_volume", false);
            assert_eq!(error.kind().exit_code(), code, "{kind:?}");
            assert!(error.render(true).contains(&format!("\"reason\":\"{}\"", kind.as_str())));
            assert!(error.render(false).starts_with("ogee: doing it: because"));
        }
    }

    #[test]
    fn an_unknown_outcome_is_reported() {
        let reported = |outcome_unknown| {
            refusal(MdsErrorKind::Unavailable, "create_volume", outcome_unknown)
                .chain()
                .contains("may still have succeeded")
        };
        assert!(reported(true) && !reported(false));
    }

    #[test]
    fn every_failed_io_has_a_kind_and_a_sentence() {
        for (kind, code) in [
            (IoErrorKind::NoSpace, 6),
            (IoErrorKind::Fenced, 4),
            (IoErrorKind::ReadOnly, 4),
            (IoErrorKind::TimedOut, 5),
            (IoErrorKind::Corrupt, 1),
            (IoErrorKind::Closed, 1),
            (IoErrorKind::Gone, 3),
            (IoErrorKind::InvalidInput, 1),
        ] {
            let error =
                io_failed(IoError { kind, verb: "write", offset: 4096, len: 512, source: None });
            assert_eq!(error.kind().exit_code(), code, "{kind:?}");
            assert_eq!(error.chain().contains("ogee trash"), kind == IoErrorKind::NoSpace);
            assert!(error.chain().contains("write of 512 bytes at 4096"), "{}", error.chain());
        }
    }
}
