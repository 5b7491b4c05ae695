//! Rows of service tasks. See [`crate::service_tasks`]; invariants and format as in
//! [`crate::row`].

use ogee_common::id::{ServiceTaskId, VolumeId, VolumeSnapshotId};
use ogee_proto::{Work, mds};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The state of a service task.
///
/// ```text
///                  Take
///   Queued ────────────────────> Running ── End ──> Done, Failed
///     │ ^                          │ │
///     │ └──── End(Released) ───────┘ │ Cancel
///     │                              v
///     ├─ Cancel, taken before ──> Cancelling ── End ──> Cancelled; Done or Failed, if it was too late
///     │                              │ ^
///     │                              └─┘ Take by another, End(Released)
///     └─ Cancel, never taken or a move ──> Cancelled
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceTaskState {
    Queued,
    /// Taken by an owner, which may have died since.
    Running,
    /// Cancellation was requested. An owner must undo the work done so far.
    Cancelling,
    Done,
    /// Failed permanently.
    Failed,
    Cancelled,
}

impl ServiceTaskState {
    pub const fn to_wire(self) -> mds::TaskState {
        match self {
            Self::Queued => mds::TaskState::Queued,
            Self::Running => mds::TaskState::Running,
            Self::Cancelling => mds::TaskState::Cancelling,
            Self::Done => mds::TaskState::Done,
            Self::Failed => mds::TaskState::Failed,
            Self::Cancelled => mds::TaskState::Cancelled,
        }
    }

    /// Whether there is something left to do.
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Queued | Self::Running | Self::Cancelling)
    }
}

/// A service task. Only the daemons interpret its note and its result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTaskRow {
    /// The work as it was requested. Its paths may be out of date.
    pub work: Work,
    /// Name of the backup repository. Only daemons that know this repository take the task.
    /// Empty if it needs none.
    pub repository: String,
    /// The volumes at [`Work::sources`] when the task was created; 0 where there was none.
    pub sources: Vec<VolumeId>,
    /// The snapshot that the work named when the task was created, if any.
    pub source_snapshot: Option<VolumeSnapshotId>,
    pub state: ServiceTaskState,
    /// The instance that took the task last; 0 if never taken or released.
    pub owner: u64,
    /// Incremented each time the task is taken; 0 if never taken.
    pub fence: u64,
    /// State that the next owner needs to resume the work.
    pub note: String,
    /// The result or the error.
    pub result: String,
    /// Last saved progress. The unit depends on the work.
    pub done: u64,
    /// Total work, in the unit of `done`; 0 if unknown.
    pub total: u64,
    pub created_unix_ms: u64,
    /// When the task was first taken; 0 if not yet.
    pub started_unix_ms: u64,
    /// 0 while the task is open.
    pub ended_unix_ms: u64,
    /// The creator's idempotency key.
    pub key: Option<[u8; 16]>,
}

/// Marks a service task that has not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenServiceTaskRow;

/// Ended service tasks, by lane and in the order in which they ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedServiceTaskRow(pub ServiceTaskId);

/// Maps an idempotency key to its service task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTaskKeyRow(pub ServiceTaskId);

/// A class of service tasks. The lanes share the workers, but each has its own queues and its own
/// history of ended tasks. So thousands of tasks in one lane neither delay the tasks of another nor
/// push them out of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Lane {
    /// Tasks that a user has requested, and is probably waiting for.
    Asked = 0,
    Policy = 1,
    Hydrate = 2,
    TenantPolicy = 3,
}

impl Lane {
    pub const ALL: [Self; 4] = [Self::Asked, Self::Policy, Self::Hydrate, Self::TenantPolicy];

    pub fn of(work: &Work) -> Self {
        match work {
            Work::Hydrate(_) => Self::Hydrate,
            Work::Site(_) => Self::Policy,
            _ if work.is_of_tenant_policy() => Self::TenantPolicy,
            _ if work.policy().is_some() => Self::Policy,
            _ => Self::Asked,
        }
    }

    /// What the keys of this lane's [`QueuedTaskRow`]s for a repository begin with.
    pub fn queue(self, repository: &str) -> String {
        format!("{}/{repository}/", self as u8)
    }
}

/// How many tasks of a lane are open, and how many have ever ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneRow {
    pub open: u64,
    pub ended: u64,
}

/// An open service task. The key is [`Lane::queue`], and then its id in 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedTaskRow(pub ServiceTaskId);

/// The tenant that has asked for an open task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskTenantRow(pub String);

/// The tasks that a tenant has requested. They are not counted in any [`LaneRow`], so they cannot
/// crowd out other tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantTasksRow {
    pub open: u64,
    /// The tenant's ended tasks that are still kept, oldest first.
    pub ended: VecDeque<ServiceTaskId>,
}
