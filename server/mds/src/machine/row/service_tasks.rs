//! Rows of service tasks. See [`crate::machine::service_tasks`]; invariants and format as in
//! [`super`].

use ogee_common::id::ServiceTaskId;
use serde::{Deserialize, Serialize};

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
///     └─ Cancel, never taken ──> Cancelled
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ServiceTaskState {
    #[default]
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
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Cancelling => "cancelling",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether there is something left to do.
    pub(crate) const fn is_open(self) -> bool {
        matches!(self, Self::Queued | Self::Running | Self::Cancelling)
    }
}

/// A service task. Its strings are opaque to the MDS; the daemons interpret them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceTaskRow {
    /// The type of task, as the daemons name it.
    pub(crate) kind: String,
    /// Name of the backup repository. Only daemons that know this repository take the task.
    pub(crate) repository: String,
    pub(crate) arguments: String,
    pub(crate) state: ServiceTaskState,
    /// The instance that took the task last; 0 if never taken or released.
    pub(crate) owner: u64,
    /// Incremented each time the task is taken; 0 if never taken.
    pub(crate) fence: u64,
    /// State that the next owner needs to resume the work.
    pub(crate) note: String,
    /// The result or the error.
    pub(crate) result: String,
    /// Last saved progress. The unit depends on `kind`.
    pub(crate) done: u64,
    /// Total work, in the unit of `done`; 0 if unknown.
    pub(crate) total: u64,
    pub(crate) created_unix_ms: u64,
    /// When the task was first taken; 0 if not yet.
    pub(crate) started_unix_ms: u64,
    /// 0 while the task is open.
    pub(crate) ended_unix_ms: u64,
    /// The creator's idempotency key.
    pub(crate) key: Option<[u8; 16]>,
}

/// Marks a service task that has not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpenServiceTaskRow;

/// Ended service tasks, in the order in which they ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedServiceTaskRow(pub(crate) ServiceTaskId);

/// Maps an idempotency key to its service task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceTaskKeyRow(pub(crate) ServiceTaskId);

/// A template for periodic service tasks. See [`crate::machine::schedules`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScheduleRow {
    pub(crate) kind: String,
    pub(crate) repository: String,
    pub(crate) arguments: String,
    /// The interval. Due times are its multiples since 1970.
    pub(crate) every_ms: u64,
    /// The last due time that got a task, or that preceded the schedule.
    pub(crate) last_due_unix_ms: u64,
    /// The last task that was made; 0: none yet.
    pub(crate) last_task: ServiceTaskId,
    pub(crate) created_unix_ms: u64,
}
