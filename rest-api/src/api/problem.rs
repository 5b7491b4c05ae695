//! [`Problem`]: the REST API's error response, as `application/problem+json` (RFC 9457). No IO.
//!
//! Invariants: `type` is one of the identifiers below, each with one status, and programs rely on
//! it alone. `detail` is for people and may change. It may quote names and invalid values from the
//! request, but never a token.

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use ogee_client::MdsCallError;
use ogee_sdk::ErrorKind;
use ogee_snapclone::service::chain;
use ogee_snapclone::{RepoError, RepoErrorKind};
use serde::Serialize;
use utoipa::ToSchema;

pub(super) const PROBLEM_JSON: &str = "application/problem+json";

macro_rules! problem_kinds {
    ($($(#[$doc:meta])* $name:ident = $word:literal, $status:ident, $title:literal;)+) => {
        /// The machine-readable class of a problem.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum ProblemKind { $($(#[$doc])* $name),+ }

        impl ProblemKind {
            #[cfg(test)]
            pub(super) const ALL: &'static [Self] = &[$(Self::$name),+];

            /// The last component of `type`.
            pub(super) const fn word(self) -> &'static str {
                match self { $(Self::$name => $word),+ }
            }

            pub(super) const fn status(self) -> StatusCode {
                match self { $(Self::$name => StatusCode::$status),+ }
            }

            const fn title(self) -> &'static str {
                match self { $(Self::$name => $title),+ }
            }
        }
    };
}

problem_kinds! {
    Malformed = "malformed", BAD_REQUEST, "Malformed request";
    /// A value is out of range or malformed.
    InvalidArgument = "invalid-argument", BAD_REQUEST, "Invalid value";
    /// The token is missing or unknown.
    Unauthorized = "unauthorized", UNAUTHORIZED, "Authentication required";
    Forbidden = "denied", FORBIDDEN, "The token's role or tenant does not allow this";
    CrossSite = "cross-site", FORBIDDEN, "Foreign Host or Origin";
    NoRoute = "no-such-route", NOT_FOUND, "Unknown path";
    NoMethod = "method-not-allowed", METHOD_NOT_ALLOWED, "Method not allowed";
    NotFound = "not-found", NOT_FOUND, "Not found";
    AlreadyExists = "already-exists", CONFLICT, "The name is taken";
    Attached = "attached", CONFLICT, "The volume is attached";
    InUse = "in-use", CONFLICT, "Still in use";
    /// `detail` says what would be lost. Repeat the request with `?confirm=true`.
    NeedsConfirmation = "needs-confirmation", CONFLICT, "The change needs confirmation";
    KeyReused = "idempotency-key-reused", UNPROCESSABLE_ENTITY, "The idempotency key was used for another request";
    TooLarge = "body-too-large", PAYLOAD_TOO_LARGE, "The body is too long";
    MediaType = "unsupported-media-type", UNSUPPORTED_MEDIA_TYPE, "The body must be application/json";
    Limit = "limit-reached", TOO_MANY_REQUESTS, "Limit reached";
    /// Too few chunkservers, or too little free space.
    NoSpace = "no-space", INSUFFICIENT_STORAGE, "Not enough space";
    UnknownRepository = "unknown-repository", NOT_FOUND, "Unknown repository";
    Damaged = "damaged", INTERNAL_SERVER_ERROR, "The repository or the backup is damaged";
    Unavailable = "unavailable", SERVICE_UNAVAILABLE, "The cluster or the repository does not answer";
    /// The request timed out, but may have taken effect.
    Timeout = "timeout", GATEWAY_TIMEOUT, "Timed out";
    /// A bug or a configuration error.
    Internal = "internal", INTERNAL_SERVER_ERROR, "Internal error";
}

/// A refused or failed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) kind: ProblemKind,
    /// A human-readable explanation.
    pub(super) detail: String,
}

/// An error response (RFC 9457, section 3.1).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub(super) struct ProblemView {
    /// `urn:ogee:problem:` followed by a machine-readable identifier.
    #[serde(rename = "type")]
    pub(super) kind: String,
    /// A summary of the problem type.
    pub(super) title: &'static str,
    /// The HTTP status.
    pub(super) status: u16,
    /// An explanation of this occurrence.
    pub(super) detail: String,
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, detail: impl Into<String>) -> Self {
        Self { kind, detail: detail.into() }
    }

    /// A value is out of range or malformed.
    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(ProblemKind::InvalidArgument, detail)
    }

    /// A failed call to the MDS.
    pub(super) fn call(action: &str, error: &MdsCallError) -> Self {
        ogee_sdk::Error::of_call(action, error).into()
    }

    /// A failed repository operation.
    pub(super) fn repo(error: &RepoError) -> Self {
        let kind = match error.kind {
            RepoErrorKind::NotFound | RepoErrorKind::NoRepository => ProblemKind::NotFound,
            RepoErrorKind::Unavailable | RepoErrorKind::Abandoned => ProblemKind::Unavailable,
            RepoErrorKind::Corrupt => ProblemKind::Damaged,
            RepoErrorKind::NoSpace => ProblemKind::NoSpace,
            _ => ProblemKind::Internal,
        };
        Self::new(kind, chain(error))
    }
}

impl From<ogee_sdk::Error> for Problem {
    fn from(error: ogee_sdk::Error) -> Self {
        let kind = match error.kind() {
            ErrorKind::NotFound => ProblemKind::NotFound,
            ErrorKind::AlreadyExists => ProblemKind::AlreadyExists,
            ErrorKind::InvalidArgument => ProblemKind::InvalidArgument,
            ErrorKind::Attached => ProblemKind::Attached,
            ErrorKind::InUse => ProblemKind::InUse,
            ErrorKind::NeedsConfirmation => ProblemKind::NeedsConfirmation,
            ErrorKind::NoSpace => ProblemKind::NoSpace,
            ErrorKind::Limit => ProblemKind::Limit,
            ErrorKind::Denied | ErrorKind::Fenced => ProblemKind::Forbidden,
            ErrorKind::Unavailable | ErrorKind::Outdated => ProblemKind::Unavailable,
            _ => ProblemKind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}

/// The result of a call to the MDS.
pub(super) trait MdsResult<T> {
    /// Turns a failure into a problem that names what the call was for.
    fn context(self, action: &str) -> Result<T, Problem>;
}

impl<T> MdsResult<T> for Result<T, MdsCallError> {
    fn context(self, action: &str) -> Result<T, Problem> {
        self.map_err(|e| Problem::call(action, &e))
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let Self { kind, detail } = self;
        let urn = format!("urn:ogee:problem:{}", kind.word());
        let status = kind.status().as_u16();
        let view = ProblemView { kind: urn, title: kind.title(), status, detail };
        let json = serde_json::to_vec(&view).expect("a problem is text and numbers");
        let bearer =
            (kind == ProblemKind::Unauthorized).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (kind.status(), [(header::CONTENT_TYPE, PROBLEM_JSON)], bearer, Body::from(json))
            .into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_proto::MdsErrorKind;

    #[test]
    fn each_kind_has_its_own_word_and_a_status_of_errors() {
        let mut words: Vec<&str> = ProblemKind::ALL.iter().map(|k| k.word()).collect();
        assert!(
            ProblemKind::ALL
                .iter()
                .all(|k| k.status().is_client_error() || k.status().is_server_error())
        );
        words.sort_unstable();
        words.dedup();
        assert_eq!(words.len(), ProblemKind::ALL.len());
    }

    #[test]
    fn a_refusal_of_the_mds_keeps_its_kind() {
        let error = |kind| MdsCallError {
            kind,
            rpc: "clone_volume",
            message: "m".to_owned(),
            outcome_unknown: true,
            is_tls_failure: false,
        };
        let problem = Problem::call("clone", &error(MdsErrorKind::InUse));
        assert_eq!(
            (problem.kind, problem.detail.as_str()),
            (ProblemKind::InUse, "clone: m; the operation may still have succeeded")
        );
        let response = Problem::new(ProblemKind::Unauthorized, "x").into_response();
        assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
        assert!(response.headers().contains_key(header::WWW_AUTHENTICATE));
    }
}
