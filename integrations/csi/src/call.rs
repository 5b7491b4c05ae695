//! What all CSI calls share: serialization per volume, error codes, and running other programs.
//!
//! Invariant: a call that changes a volume runs to completion even if the caller disconnects, and
//! no other change of that volume starts meanwhile. Otherwise a slow publish could take effect
//! after the unpublish that follows it.

use ogee_sdk::{Client, ErrorKind};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::fmt::Display;
use std::sync::Arc;
use tokio::process::Command;
use tonic::{Code, Response, Status};

pub(crate) type Result<T, E = Status> = std::result::Result<T, E>;
pub(crate) type Reply<T> = Result<Response<T>>;

/// The volumes and snapshots that are being changed.
#[derive(Clone, Default)]
pub(crate) struct Changes(Arc<Mutex<HashSet<String>>>);

impl Changes {
    /// Runs `work` and logs its result. Fails as aborted while `subject` is being changed.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        call: &'static str,
        subject: String,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Reply<T> {
        if !self.0.lock().insert(subject.clone()) {
            return Err(Status::aborted(format!("an earlier call for {subject} is still running")));
        }
        let work = tokio::spawn(work);
        let finished = tokio::spawn(async move {
            let done = work.await.or_internal(call).flatten();
            self.0.lock().remove(&subject);
            match &done {
                Ok(_) => tracing::info!(target: "controlpath", call, subject, "done"),
                Err(e) => tracing::warn!(target: "controlpath", call, subject, "{}", e.message()),
            }
            done.map(Response::new)
        });
        finished.await.or_internal(call)?
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
pub(crate) fn status(error: ogee_sdk::Error) -> Status {
    let code = match error.kind() {
        ErrorKind::NotFound => Code::NotFound,
        // We check for existence before we create, so an earlier attempt of the same call has won
        // the race. `Aborted` makes the caller retry, and the retry finds the object.
        ErrorKind::AlreadyExists => Code::Aborted,
        ErrorKind::InvalidArgument => Code::InvalidArgument,
        ErrorKind::Attached | ErrorKind::InUse | ErrorKind::Fenced => Code::FailedPrecondition,
        ErrorKind::Denied | ErrorKind::NeedsKey => Code::PermissionDenied,
        ErrorKind::NoSpace | ErrorKind::Limit => Code::ResourceExhausted,
        ErrorKind::Unavailable | ErrorKind::Outdated | ErrorKind::TimedOut => Code::Unavailable,
        ErrorKind::DataLoss => Code::DataLoss,
        _ => Code::Internal,
    };
    Status::new(code, error.to_string())
}

/// Returns what `look_up` finds, or `None` if it does not exist or this certificate may not see it.
/// The MDS answers `Denied` for such an object, but also for every call with an expired
/// certificate, which must not be mistaken for a missing object.
pub(crate) async fn visible<T, F: Future<Output = ogee_sdk::Result<T>>>(
    client: &Client,
    look_up: impl Fn() -> F,
) -> Result<Option<T>> {
    let mut found = look_up().await;
    if found.as_ref().is_err_and(|error| error.kind() == ErrorKind::Denied) {
        // Test the certificate with a call that every valid one may make. Then look up again,
        // because the certificate may have been renewed between the two calls.
        client.tenants().await.map_err(status)?;
        found = look_up().await;
    }
    match found {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Denied) => Ok(None),
        found => found.map(Some).map_err(status),
    }
}

pub(crate) trait OrInternal<T> {
    fn or_internal(self, action: impl Display) -> Result<T>;
}

impl<T, E: Display> OrInternal<T> for Result<T, E> {
    fn or_internal(self, action: impl Display) -> Result<T> {
        self.map_err(|error| Status::internal(format!("{action}: {error}")))
    }
}

/// Runs a system call that may wait for a device.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Runs a program and returns its output. Errors omit the arguments: mount flags may be secret.
pub(crate) async fn execute(command: &mut Command) -> Result<Vec<u8>> {
    let program = command.as_std().get_program().display().to_string();
    let output = command.output().await.or_internal(format!("start {program}"))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let text = String::from_utf8_lossy(&output.stderr);
    let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let text = json["error"]["message"].as_str().unwrap_or(&text);
    let lines: Vec<_> = text.lines().take(3).map(str::trim).collect();
    Err(Status::internal(format!("{program} ({}): {}", output.status, lines.join(" "))))
}
