//! Policies, and how well the volumes are protected. Times are in milliseconds since 1970.

use ogee_proto::mds as m;
use ogee_sdk::{Keep, VolumeFilter};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// What people decide about a policy.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = PolicySpec)]
pub struct SpecView {
    /// `TENANT/NAME` belongs to that tenant, and covers only its volumes.
    pub name: String,
    /// Without it, the policy covers only `volumes`.
    pub filter: Option<VolumeFilter>,
    /// Ids of volumes that it covers whatever the filter says.
    #[serde(default)]
    pub volumes: Vec<u64>,
    /// All its volumes are taken at one instant. The disks of one VM always are.
    #[serde(default)]
    pub together: bool,
    /// Minute, hour, day, month and weekday, such as `30 2 * * *`.
    pub cron: String,
    /// The time zone of `cron` and of retention, such as `Europe/Berlin`. Default: UTC.
    #[serde(default)]
    pub zone: String,
    /// Without it, the policy keeps no snapshots.
    pub keep_snapshots: Option<Keep>,
    /// Without it, the policy makes no backups.
    pub keep_backups: Option<Keep>,
    /// Its name; empty without backups.
    #[serde(default)]
    pub repository: String,
    /// Tasks at once, up to 256. Default: 4.
    #[serde(default)]
    pub parallel: u32,
    /// Bytes per second for all its tasks together; 0 means no limit.
    #[serde(default)]
    pub bandwidth: u64,
    #[serde(default)]
    pub paused: bool,
}

/// Converts between the two types of a spec, which have the same fields.
macro_rules! convert_spec {
    ($from:ty => $to:ty) => {
        impl From<$from> for $to {
            fn from(spec: $from) -> Self {
                Self {
                    name: spec.name,
                    filter: spec.filter.map(Into::into),
                    volumes: spec.volumes,
                    together: spec.together,
                    cron: spec.cron,
                    zone: spec.zone,
                    keep_snapshots: spec.keep_snapshots.map(Into::into),
                    keep_backups: spec.keep_backups.map(Into::into),
                    repository: spec.repository,
                    parallel: spec.parallel,
                    bandwidth: spec.bandwidth,
                    paused: spec.paused,
                }
            }
        }
    };
}

convert_spec!(m::PolicySpec => SpecView);
convert_spec!(SpecView => m::PolicySpec);

/// One pass over a policy's volumes. The counts are of volumes.
#[derive(Debug, Clone, Copy, Serialize, ToSchema)]
#[schema(as = PolicyRound)]
pub struct RoundView {
    pub number: u64,
    pub began_unix_ms: u64,
    /// 0 while it is open.
    pub ended_unix_ms: u64,
    pub total: u32,
    pub done: u32,
    pub failed: u32,
}

impl From<m::PolicyRound> for RoundView {
    fn from(round: m::PolicyRound) -> Self {
        let m::PolicyRound { number, began_unix_ms, ended_unix_ms, total, done, failed } = round;
        Self { number, began_unix_ms, ended_unix_ms, total, done, failed }
    }
}

/// A policy, and what it is doing.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = Policy)]
pub struct PolicyView {
    pub id: u64,
    /// Raised by every change.
    pub revision: u64,
    pub spec: SpecView,
    /// The present paths of `spec.volumes`; `id:N` for a deleted volume.
    pub volume_paths: Vec<String>,
    /// `ok`, `running`, `paused`, `late` or `failing`.
    #[schema(value_type = String)]
    pub state: m::PolicyState,
    /// Stays until a later round has succeeded; otherwise empty.
    pub failure: String,
    /// What its tasks wait for, or would wait for now; otherwise empty.
    pub waits_for: String,
    /// Oldest first.
    pub open_rounds: Vec<RoundView>,
    /// Of the rounds that have ended, the one that began last.
    pub ended_round: Option<RoundView>,
    /// If it keeps both: the oldest open round of snapshots. The others are those of backups.
    pub snapshot_round: Option<RoundView>,
    pub created_unix_ms: u64,
    /// 0 while it is paused.
    pub next_due_unix_ms: u64,
    /// When the last round without a failure began; 0 if there is none.
    pub succeeded_unix_ms: u64,
    /// A site task has run after the rounds that had ended by then.
    pub site_unix_ms: u64,
}

impl PolicyView {
    /// The round that began last.
    pub fn latest_round(&self) -> Option<&RoundView> {
        self.open_rounds.iter().chain(&self.ended_round).max_by_key(|round| round.number)
    }
}

impl From<m::Policy> for PolicyView {
    fn from(policy: m::Policy) -> Self {
        Self {
            state: policy.state(),
            id: policy.id,
            revision: policy.revision,
            spec: policy.spec.unwrap_or_default().into(),
            volume_paths: policy.volume_paths,
            failure: policy.failure,
            waits_for: policy.waits_for,
            open_rounds: policy.open_rounds.into_iter().map(Into::into).collect(),
            ended_round: policy.ended_round.map(Into::into),
            snapshot_round: policy.snapshot_round.map(Into::into),
            created_unix_ms: policy.created_unix_ms,
            next_due_unix_ms: policy.next_due_unix_ms,
            succeeded_unix_ms: policy.succeeded_unix_ms,
            site_unix_ms: policy.site_unix_ms,
        }
    }
}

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
    /// `ok`, `pending`, `late`, `failed`, `snapshots-only`, `paused`, `excluded` or `uncovered`.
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
