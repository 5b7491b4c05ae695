//! The leader's in-memory leases on service tasks: each owner's last renewal and progress.
//!
//! Invariants: the fence provides safety ([`ogee_mds_machine::service_tasks`]), so leases are not
//! replicated, use no wall clock, and start empty on a new leader. An owner counts as alive until
//! it has had time to renew. So a leader change revokes no task and delays a takeover by at most
//! one lease. Memory is bounded by the number of open tasks.

use crate::limits::SERVICE_TASK_LEASE;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ServiceTaskId, Term};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};

/// The progress that an owner reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct TaskProgress {
    /// The unit depends on the task's kind.
    pub(crate) done: u64,
    /// 0: not known.
    pub(crate) total: u64,
}

#[derive(Debug)]
struct Lease {
    fence: u64,
    heard: Instant,
    far: TaskProgress,
}

#[derive(Debug, Default)]
struct LeasesState {
    term: Term,
    since: Option<Instant>,
    leases: HashMap<ServiceTaskId, Lease>,
    /// When a worker last asked for a task of each repository.
    offers: BTreeMap<String, Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<LeasesState>);

impl Leases {
    /// Notes that a worker with these repositories has room for a task.
    pub(crate) fn offered(&self, repositories: &HashSet<String>) {
        let offers = &mut self.0.lock().offers;
        offers.retain(|_, at| at.elapsed() < SERVICE_TASK_LEASE);
        offers.extend(repositories.iter().map(|name| (name.clone(), clock::now())));
    }

    /// What a queued task of this repository waits for, unless a worker is about to take it.
    pub(crate) fn waits_for(&self, repository: &str) -> Option<String> {
        let state = self.0.lock();
        let recent = state.offers.iter().filter(|(_, at)| at.elapsed() < SERVICE_TASK_LEASE);
        let known: Vec<&str> = recent.map(|(name, _)| name.as_str()).collect();
        let others = match &known[..] {
            [] => "none runs, or all are busy".to_owned(),
            known => format!("those that are free have: {}", known.join(", ")),
        };
        let text = format!("a snapclone with repository {repository:?}; {others}");
        (!known.contains(&repository)).then_some(text)
    }

    /// Notes that this node leads in `term`. Discards state from earlier terms.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.0.lock();
        if term > state.term {
            *state = LeasesState { term, since: Some(clock::now()), ..LeasesState::default() };
        }
    }

    /// Renews the lease of the owner with this fence.
    pub(crate) fn heard(&self, task: ServiceTaskId, fence: u64, far: TaskProgress) {
        let lease = Lease { fence, heard: clock::now(), far };
        let mut state = self.0.lock();
        // A call from the previous owner may arrive late.
        if state.leases.get(&task).is_none_or(|known| known.fence <= fence) {
            state.leases.insert(task, lease);
        }
    }

    /// Whether the owner with this fence was silent for so long that another may take the task.
    pub(crate) fn has_lapsed(&self, task: ServiceTaskId, fence: u64) -> bool {
        let state = self.0.lock();
        let heard =
            state.leases.get(&task).filter(|l| l.fence == fence).map(|l| l.heard).or(state.since);
        heard.is_some_and(|at| at.elapsed() >= SERVICE_TASK_LEASE)
    }

    /// The last progress that the owner with this fence reported, if any.
    pub(crate) fn far(&self, task: ServiceTaskId, fence: u64) -> Option<TaskProgress> {
        self.0.lock().leases.get(&task).filter(|l| l.fence == fence).map(|l| l.far)
    }

    /// Forgets all tasks but these.
    pub(crate) fn keep(&self, open: &HashSet<ServiceTaskId>) {
        self.0.lock().leases.retain(|task, _| open.contains(task));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const TASK: ServiceTaskId = ServiceTaskId(1);

    #[tokio::test(start_paused = true)]
    async fn an_owner_that_is_silent_loses_its_lease() {
        let leases = Leases::default();
        leases.enter(Term(1));
        assert!(!leases.has_lapsed(TASK, 1), "this leader has not had the time to hear of it");
        tokio::time::advance(SERVICE_TASK_LEASE).await;
        assert!(leases.has_lapsed(TASK, 1));
        leases.heard(TASK, 1, TaskProgress { done: 3, total: 9 });
        assert!(!leases.has_lapsed(TASK, 1));
        assert_eq!(leases.far(TASK, 1), Some(TaskProgress { done: 3, total: 9 }));
        leases.heard(TASK, 2, TaskProgress::default());
        leases.heard(TASK, 1, TaskProgress::default());
        assert_eq!(
            (leases.far(TASK, 1), leases.far(TASK, 2)),
            (None, Some(TaskProgress::default())),
            "late news change nothing"
        );
        tokio::time::advance(SERVICE_TASK_LEASE - Duration::from_millis(1)).await;
        assert!(!leases.has_lapsed(TASK, 2));
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(leases.has_lapsed(TASK, 2));
        leases.enter(Term(2));
        assert!(!leases.has_lapsed(TASK, 2), "a new leader waits a lease");
        leases.heard(TASK, 2, TaskProgress::default());
        leases.keep(&HashSet::new());
        assert_eq!(leases.far(TASK, 2), None);
    }
}
