//! How well the volumes are protected. Times are in milliseconds since 1970.

use ogee_proto::mds as m;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A volume's newest backup that the cluster does not know to be damaged or removed.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = LastBackup)]
pub struct LastBackupView {
    /// Its name or URL.
    pub repository: String,
    /// 16 hexadecimal digits.
    pub backup: String,
    pub snapshot_unix_ms: u64,
}

/// How well a volume is protected.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = Protection)]
pub struct ProtectionView {
    pub volume: String,
    pub volume_id: u64,
    /// `ok`, `pending`, `late`, `failed`, `snapshots-only`, `mirror-only`, `paused`, `excluded`
    /// or `uncovered`.
    #[schema(value_type = String)]
    pub state: m::ProtectionState,
    /// The names of the policies that cover it.
    pub policies: Vec<String>,
    pub last_backup: Option<LastBackupView>,
    /// Why its last task failed, or why policies skip it; otherwise empty.
    pub failure: String,
}

impl From<m::Protection> for ProtectionView {
    fn from(volume: m::Protection) -> Self {
        Self {
            state: volume.state(),
            volume: volume.path,
            volume_id: volume.volume,
            policies: volume.policies,
            last_backup: volume.last_backup.map(|last| LastBackupView {
                repository: last.repository,
                backup: format!("{:016x}", last.backup),
                snapshot_unix_ms: last.snapshot_unix_ms,
            }),
            failure: volume.failure,
        }
    }
}

/// The protection of all volumes that the caller may see. It may be some seconds old.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
#[schema(as = ProtectionSummary)]
pub struct ProtectionSummaryView {
    pub policies: u32,
    /// Policies that fail or are late.
    pub policies_failing: u32,
    /// The number of volumes in each state.
    pub volumes: BTreeMap<String, u32>,
    /// The oldest among the last good backups of the volumes that policies back up.
    pub oldest_backup_unix_ms: Option<u64>,
}

impl From<&m::ProtectionSummary> for ProtectionSummaryView {
    fn from(summary: &m::ProtectionSummary) -> Self {
        Self {
            policies: summary.policies,
            policies_failing: summary.policies_failing,
            volumes: summary.counts().map(|(state, count)| (state.to_string(), count)).collect(),
            oldest_backup_unix_ms: summary.oldest_backup_unix_ms,
        }
    }
}
