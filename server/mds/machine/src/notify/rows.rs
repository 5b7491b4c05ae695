//! The rows of notification targets. `docs/internals/formats/mds.md` has their byte formats.

use crate::cluster::events::{RecordedProblem, Severity};
use ogee_common::id::ServiceTaskId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// An encrypted `NotifyEndpoint`. The service has the key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedEndpoint(pub Vec<u8>);

/// Hides the bytes, because commands are logged, and in a cluster without TLS the encryption key is
/// not secret.
impl fmt::Debug for SealedEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifySettings {
    /// A random id, which distinguishes this target from an earlier one with the same name.
    pub id: u64,
    pub endpoint: SealedEndpoint,
    /// Describes the endpoint without its secrets.
    pub destination: String,
    pub min_severity: Severity,
    /// How long a problem must last before it is sent.
    pub delay_seconds: u32,
}

/// What a target has been told.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifyProgress {
    /// The problems that the target was told about, and whose end it has not been told yet.
    pub announced: Vec<RecordedProblem>,
    /// The target has been told of the failed backups up to this [`FailedBackupsRow::count`].
    pub failed_backups: u64,
    pub delivered_unix_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifyTargetRow {
    pub settings: NotifySettings,
    pub progress: NotifyProgress,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedBackup {
    pub task: ServiceTaskId,
    /// Empty if the task was writing the site record.
    pub volumes: Vec<String>,
    pub repository: String,
    pub error: String,
}

/// The backup tasks that have failed while the cluster had a target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedBackupsRow {
    pub count: u64,
    /// The last of them, oldest first.
    pub newest: Vec<FailedBackup>,
}
