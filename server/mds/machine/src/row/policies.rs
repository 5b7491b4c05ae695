//! Rows of policies. See [`crate::policies`] and [`crate::rounds`]; invariants and format as in
//! [`super`].

use ogee_common::id::{PolicyId, ServiceTaskId, VolumeId};
use ogee_proto::mds::{LastBackup, PolicySpec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The volumes of one task. They share one consistency point.
pub type VolumeGroup = Vec<VolumeId>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRow {
    pub spec: PolicySpec,
    /// Raised by every update.
    pub revision: u64,
    pub created_unix_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyNameRow(pub PolicyId);

/// When a policy's next round is due. The leader works that out, so the nodes need not agree about
/// time zones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTimer {
    /// The leader's clock when it set the timer.
    pub set_unix_ms: u64,
    pub due_unix_ms: u64,
}

/// One pass over a policy's volumes. The counts are of volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// From 1.
    pub number: u64,
    pub began_unix_ms: u64,
    /// From then on it is late.
    pub deadline_unix_ms: u64,
    /// 0 while it is open.
    pub ended_unix_ms: u64,
    /// Falls when a volume is deleted before its turn.
    pub total: u32,
    pub done: u32,
    pub failed: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundTask {
    pub round: u64,
    pub volumes: VolumeGroup,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundFailure {
    pub round: u64,
    pub text: String,
}

/// What a policy is doing. Its size follows from the limit on parallel tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyProgressRow {
    /// `None` while the policy is paused.
    pub timer: Option<PolicyTimer>,
    /// The number of the latest round.
    pub latest: u64,
    /// The positions in [`RoundPageRow`]s of the latest round's groups that have not had a turn.
    pub waiting: std::ops::Range<u32>,
    /// Groups of the latest round that go first, once none of their volumes has an open task.
    pub deferred: Vec<VolumeGroup>,
    pub tasks: BTreeMap<ServiceTaskId, RoundTask>,
    /// By number.
    pub open_rounds: BTreeMap<u64, Round>,
    /// Of the rounds that have ended, the one that began last.
    pub ended_round: Option<Round>,
    /// Stays until a later round has succeeded.
    pub failure: Option<RoundFailure>,
    /// When the last round that has succeeded began; 0 if none has.
    pub succeeded_unix_ms: u64,
}

/// A page of the groups of a policy's latest round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundPageRow(pub Vec<VolumeGroup>);

/// The site tasks of a repository. At most one is open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteTasksRow {
    pub open: Option<ServiceTaskId>,
    /// When a round last ended.
    pub asked_unix_ms: u64,
    /// `asked_unix_ms` when the open task was made.
    pub covers_unix_ms: u64,
    /// `covers_unix_ms` of the last task that has ended.
    pub served_unix_ms: u64,
    /// Why that task failed.
    pub failure: Option<String>,
}

/// How a policy's last task for a volume ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastTurn {
    pub round: u64,
    pub failure: Option<String>,
}

/// Lives as long as its volume's row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionRow {
    pub last_backup: Option<LastBackup>,
    pub turns: BTreeMap<PolicyId, LastTurn>,
}
