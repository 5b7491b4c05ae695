//! The error class and message for a failed MDS call. Daemons send both over the control socket,
//! and commands print the same text.

use ogee_client::MdsCallError;
use ogee_os::error::ErrorKind;
use ogee_proto::MdsErrorKind;

/// The MDS's message, whether the call may have succeeded anyway, and advice.
pub fn describe(error: &MdsCallError) -> String {
    let (_, hint) = advice(error.kind, error.is_tls_failure);
    let unknown =
        if error.outcome_unknown { "; the operation may still have succeeded" } else { "" };
    format!("{}{unknown}{hint}", error.message)
}

/// Returns the error kind, and advice that the MDS cannot give itself.
pub fn advice(kind: MdsErrorKind, is_tls_failure: bool) -> (ErrorKind, &'static str) {
    match kind {
        MdsErrorKind::NotFound => (ErrorKind::NotFound, ""),
        MdsErrorKind::AlreadyExists
        | MdsErrorKind::Attached
        | MdsErrorKind::InUse
        | MdsErrorKind::Fenced => (ErrorKind::Conflict, ""),
        MdsErrorKind::Denied | MdsErrorKind::NeedsKey => (ErrorKind::Denied, ""),
        MdsErrorKind::InvalidArgument | MdsErrorKind::NeedsConfirmation => (ErrorKind::Usage, ""),
        MdsErrorKind::NoSpace | MdsErrorKind::Limit => (ErrorKind::NoSpace, ""),
        // A node has answered, and the message says what is wrong with a certificate.
        MdsErrorKind::Unavailable if is_tls_failure => (ErrorKind::Denied, ""),
        MdsErrorKind::NotLeader | MdsErrorKind::Unavailable => (
            ErrorKind::Unavailable,
            " (is the cluster running? see: systemctl status ogee-mds; a cluster in ./ogee-dev \
             is chosen before the host's: ogee dev status)",
        ),
        MdsErrorKind::Outdated => (ErrorKind::Unavailable, ""),
        MdsErrorKind::WrongCluster => (ErrorKind::Failure, ""),
    }
}
