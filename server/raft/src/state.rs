//! The public state of a replica, and the errors of administrative operations.

use crate::api::LeaderHint;
use crate::invariant::BrokenInvariant;
use crate::storage::applied_prefix::LogDivergence;
use crate::storage::machine::MachineFault;
use crate::types::TypeConfig;
use ogee_common::id::Term;
use ogee_wal::WalError;
use openraft::ServerState;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use std::sync::Arc;

/// Why a replica failed. The chain of sources says what went wrong.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the replica failed")]
pub struct GroupFailure(#[source] pub(crate) FailureCause);

impl PartialEq for GroupFailure {
    /// Two failures are equal if their messages are.
    fn eq(&self, other: &Self) -> bool {
        self.0.to_string() == other.0.to_string()
    }
}

impl Eq for GroupFailure {}

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum FailureCause {
    /// openraft stopped because the state machine or this group's log failed, or because of a bug.
    #[error(transparent)]
    Raft(Fatal<TypeConfig>),
    /// The shared log failed, possibly while serving another group.
    #[error(transparent)]
    Log(WalError),
    /// The state machine failed on an entry that the leader applied itself.
    #[error(transparent)]
    Machine(Arc<MachineFault>),
    /// The fast path has found a bug in itself or in what it assumes of openraft.
    #[error(transparent)]
    Invariant(BrokenInvariant),
    /// The group rolled back entries that this replica has applied.
    #[error(transparent)]
    LogDivergence(LogDivergence),
}

/// Whether a replica runs.
///
/// ```text
/// Running --shutdown--> Shutdown
///    +------failure---> Failed
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupStatus {
    /// The replica takes part in its group.
    Running,
    /// The owner stopped the replica.
    Shutdown,
    /// The log or state machine failed. The replica stays down until the process restarts.
    Failed(GroupFailure),
}

impl GroupStatus {
    pub(crate) fn of(fatal: Fatal<TypeConfig>) -> Self {
        match fatal {
            Fatal::Stopped => Self::Shutdown,
            other => Self::Failed(GroupFailure(FailureCause::Raft(other))),
        }
    }
}

/// The state of a replica. Changes with leader, term, membership and status, not with each entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupState {
    /// The leader, as far as this replica knows.
    pub leader: LeaderHint,
    /// Whether this replica leads. Reads still need [`crate::RaftGroup::read_barrier`].
    pub is_leader: bool,
    /// Whether the replica is running.
    pub status: GroupStatus,
}

impl GroupState {
    pub(crate) fn starting() -> Self {
        Self { leader: LeaderHint::default(), is_leader: false, status: GroupStatus::Running }
    }

    pub(crate) fn of(metrics: &RaftServerMetrics<TypeConfig>) -> Self {
        let process = metrics
            .current_leader
            .and_then(|id| metrics.membership_config.get_node(&id))
            .map_or(0, |node| node.process);
        let term = Term(metrics.vote.leader_id.term);
        let is_leader = metrics.state == ServerState::Leader;
        Self { leader: LeaderHint { process, term }, is_leader, status: GroupStatus::Running }
    }

    /// Sets the final status. Returns `false` if the replica had already stopped.
    pub(crate) fn stop(&mut self, status: GroupStatus) -> bool {
        if self.status != GroupStatus::Running {
            return false;
        }
        self.is_leader = false;
        self.leader.process = 0;
        self.status = status;
        true
    }
}

/// Why a group was not initialized.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InitializeError {
    /// This replica is not among the members.
    #[error("the replica is not among the members of its group")]
    NotMember,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// Why the membership was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This replica does not lead.
    #[error("not the leader (leader hint: process {}, {})", .0.process, .0.term)]
    NotLeader(LeaderHint),
    /// Another change is in progress, or this one is invalid for the current membership.
    #[error("the membership cannot be changed so now")]
    Refused,
    /// Leadership was lost during the call. The change may or may not take effect.
    #[error("outcome unknown: leadership was lost")]
    Unknown,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}
