//! Rows of policies. See [`crate::policies`] and [`crate::policies::runs`]; invariants and format
//! as in [`crate::row`].

use crate::key::KeyPart;
use ogee_common::id::{PolicyId, ServiceTaskId, VolumeId};
use ogee_proto::mds::{Keep, LastBackup, PolicySpec, TaskPolicy};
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

/// What the tasks of a [`Track`] make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrackKind {
    Snapshots = 0,
    Backups = 1,
}

/// A policy's snapshots, or its backups. Each has its own runs, so that neither an outage nor a
/// long backup delays a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Track {
    pub policy: PolicyId,
    pub kind: TrackKind,
}

impl Track {
    /// Every policy has both, even if it uses only one.
    pub fn both(policy: PolicyId) -> [Self; 2] {
        [TrackKind::Snapshots, TrackKind::Backups].map(|kind| Self { policy, kind })
    }

    pub(crate) fn of(run: &TaskPolicy) -> Self {
        let [snapshots, backups] = Self::both(PolicyId(run.id));
        if run.keep_backups.is_some() { backups } else { snapshots }
    }

    pub const fn is_used_by(self, spec: &PolicySpec) -> bool {
        match self.kind {
            TrackKind::Snapshots => spec.keep_snapshots.is_some(),
            TrackKind::Backups => spec.keep_backups.is_some(),
        }
    }

    /// The repository of the track's copies and the rules that keep them, if the policy uses the
    /// track. For snapshots the repository's name is empty.
    pub fn retention(self, spec: &PolicySpec) -> Option<(&str, Keep)> {
        match self.kind {
            TrackKind::Snapshots => Some(("", spec.keep_snapshots?)),
            TrackKind::Backups => Some((&spec.repository, spec.keep_backups?)),
        }
    }

    pub(crate) const fn has_timer(self, spec: &PolicySpec) -> bool {
        self.is_used_by(spec) && !spec.paused
    }
}

impl KeyPart for Track {
    fn put(&self, out: &mut Vec<u8>) {
        (self.policy, self.kind as u8).put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let (policy, kind) = <(PolicyId, u8)>::take(input)?;
        Self::both(policy).get(usize::from(kind)).copied()
    }
}

/// When a policy's next run is due. The leader works that out, so the nodes need not agree about
/// time zones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTimer {
    /// The leader's clock when it set the timer.
    pub set_unix_ms: u64,
    pub due_unix_ms: u64,
}

/// One pass over a policy's volumes. The counts are of volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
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
pub struct RunTask {
    pub run: u64,
    pub volumes: VolumeGroup,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunFailure {
    pub run: u64,
    pub text: String,
}

/// What a [`Track`] is doing. Its size follows from the limit on parallel tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyProgressRow {
    /// `None` while the policy is paused, or does not use the track.
    pub timer: Option<PolicyTimer>,
    /// The number of the latest run.
    pub latest: u64,
    /// The positions in [`RunPageRow`]s of the latest run's groups that have not had a turn.
    pub waiting: std::ops::Range<u32>,
    /// Groups of the latest run that go first, once none of their volumes has an open task.
    pub deferred: Vec<VolumeGroup>,
    pub tasks: BTreeMap<ServiceTaskId, RunTask>,
    /// By number.
    pub open_runs: BTreeMap<u64, Run>,
    /// Of the runs that have ended, the one that began last.
    pub ended_run: Option<Run>,
    /// Stays until a later run has succeeded.
    pub failure: Option<RunFailure>,
    /// When the last run that has succeeded began; 0 if none has.
    pub succeeded_unix_ms: u64,
    /// The open task that applies lowered retention rules. No other task starts until it has ended.
    pub pruning: Option<ServiceTaskId>,
    /// For each repository in which the track has made copies, the rules that last applied there.
    /// Snapshots have the empty name.
    pub applied_rules: BTreeMap<String, Keep>,
}

/// A page of the groups of a track's latest run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunPageRow(pub Vec<VolumeGroup>);

/// The site tasks of a repository. At most one is open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteTasksRow {
    pub open: Option<ServiceTaskId>,
    /// When a run last ended.
    pub asked_unix_ms: u64,
    /// `asked_unix_ms` when the open task was made.
    pub covers_unix_ms: u64,
    /// `covers_unix_ms` of the last task that has ended.
    pub served_unix_ms: u64,
    /// Why that task failed.
    pub failure: Option<String>,
}

/// How a track's last task for a volume ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastTurn {
    pub run: u64,
    pub failure: Option<String>,
}

/// Lives as long as its volume's row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionRow {
    pub last_backup: Option<LastBackup>,
    pub turns: BTreeMap<Track, LastTurn>,
}
