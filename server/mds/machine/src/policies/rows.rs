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

/// Whether the tasks of a [`Track`] take snapshots or backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TrackKind {
    Snapshots = 0,
    Backups = 1,
}

/// The snapshot half or the backup half of a policy. Each half has its own runs, so that neither an
/// unreachable repository nor a long backup delays a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Track {
    pub policy: PolicyId,
    pub kind: TrackKind,
}

impl Track {
    /// The two tracks of a policy. Both always exist, even if the policy uses only one.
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

    /// The track's repository and retention rules, or `None` if the policy does not use the track.
    /// For snapshots, the repository's name is empty.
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

/// When a policy's next run is due. Only the leader computes this, so the MDS nodes need not have
/// the same time zone data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyTimer {
    /// The leader's clock when it set the timer.
    pub set_unix_ms: u64,
    pub due_unix_ms: u64,
}

/// One execution of a policy over all its volumes. `total`, `done` and `failed` count volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Runs are numbered from 1.
    pub number: u64,
    pub began_unix_ms: u64,
    /// The run is late if it is still open after this time.
    pub deadline_unix_ms: u64,
    /// 0 until the run has ended.
    pub ended_unix_ms: u64,
    /// Decreases when a volume is deleted before its task starts.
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

/// The progress of a [`Track`]. The policy's limit on parallel tasks bounds the size of this row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyProgressRow {
    /// `None` while the policy is paused, or does not use the track.
    pub timer: Option<PolicyTimer>,
    /// The number of the latest run.
    pub latest: u64,
    /// The groups of the latest run that have not been started, as positions in its
    /// [`RunPageRow`]s.
    pub waiting: std::ops::Range<u32>,
    /// Groups of the latest run that were postponed. Each starts before any waiting group, as soon
    /// as none of its volumes has an open task.
    pub deferred: Vec<VolumeGroup>,
    pub tasks: BTreeMap<ServiceTaskId, RunTask>,
    /// The runs that have not ended, by run number.
    pub open_runs: BTreeMap<u64, Run>,
    /// Of the runs that have ended, the one that began last.
    pub ended_run: Option<Run>,
    /// Why a run failed. It is cleared when a later run succeeds.
    pub failure: Option<RunFailure>,
    /// The start time of the last successful run, or 0 if there was none.
    pub succeeded_unix_ms: u64,
    /// The open task that applies lowered retention rules. No other task starts until it has ended.
    pub pruning: Option<ServiceTaskId>,
    /// For each repository that holds backups of this track, the retention rules that were last
    /// applied there. The rules for snapshots are stored under the empty name.
    pub applied_rules: BTreeMap<String, Keep>,
}

/// A page of the groups of a track's latest run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunPageRow(pub Vec<VolumeGroup>);

/// The state of the tasks that write a repository's site record. At most one of them is open.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteTasksRow {
    pub open: Option<ServiceTaskId>,
    /// When a run last ended and so asked for a new site record.
    pub asked_unix_ms: u64,
    /// The value of `asked_unix_ms` when the open task was created.
    pub covers_unix_ms: u64,
    /// The value of `covers_unix_ms` for the last task that ended.
    pub served_unix_ms: u64,
    /// Why the last task failed, if it did.
    pub failure: Option<String>,
}

/// How a track's last task for a volume ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastTurn {
    pub run: u64,
    pub failure: Option<String>,
}

/// A volume's last good backup, and the result of each track's last task for it. This row is
/// deleted together with the volume's row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionRow {
    pub last_backup: Option<LastBackup>,
    pub turns: BTreeMap<Track, LastTurn>,
}
