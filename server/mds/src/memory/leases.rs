//! The leader's in-memory leases on service tasks: each owner's last renewal and progress.
//!
//! Invariants: the fence provides safety ([`ogee_mds_machine::service_tasks`]), so leases are not
//! replicated, use no wall clock, and start empty on a new leader. An owner counts as alive until
//! it has had time to renew. So a leader change revokes no task and delays a takeover by at most
//! one lease. Memory is bounded by the number of open tasks.

use crate::limits::SERVICE_TASK_LEASE;
use ogee_common::clock::{self, Instant};
use ogee_common::id::{ServiceTaskId, Term};
use ogee_mds_machine::service_tasks::rows::ServiceTaskRow;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};

/// The progress that an owner reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct TaskProgress {
    /// The unit depends on the task's kind.
    pub(crate) done: u64,
    /// The total amount of work, in the unit of `done`, or 0 if it is not known.
    pub(crate) total: u64,
}

#[derive(Debug)]
struct Lease {
    fence: u64,
    heard: Instant,
    far: TaskProgress,
    /// What the owner said it was waiting for at its last renewal; empty if it is making progress.
    waits_for: String,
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

    /// Notes that the cluster has a new repository. Idle workers need a few seconds to hear of it
    /// and to ask for its tasks, and must not be reported as lacking it meanwhile.
    pub(crate) fn repository_added(&self, name: &str) {
        let offers = &mut self.0.lock().offers;
        // Every idle worker asks for the tasks that need no repository.
        if offers.get("").is_some_and(|at| at.elapsed() < SERVICE_TASK_LEASE) {
            offers.insert(name.to_owned(), clock::now());
        }
    }

    /// What a queued task of this repository waits for, unless a worker is about to take it.
    pub(crate) fn waits_for(&self, repository: &str) -> Option<String> {
        let state = self.0.lock();
        let recent = state.offers.iter().filter(|(_, at)| at.elapsed() < SERVICE_TASK_LEASE);
        let mut known: Vec<&str> = recent.map(|(name, _)| name.as_str()).collect();
        if known.contains(&repository) {
            return None;
        }
        if repository.is_empty() {
            return Some("a snapclone; none runs, or all are busy".to_owned());
        }
        known.retain(|name| !name.is_empty());
        let others = match &known[..] {
            [] => "none runs, or all are busy".to_owned(),
            known => format!("the idle snapclones have only: {}", known.join(", ")),
        };
        Some(format!("a snapclone with repository {repository:?}; {others}"))
    }

    /// What an open task waits for: a worker, or whatever its owner has said.
    pub(crate) fn task_waits_for(
        &self,
        task: ServiceTaskId,
        row: &ServiceTaskRow,
    ) -> Option<String> {
        if self.is_free(task, row) {
            return self.waits_for(&row.repository);
        }
        let state = self.0.lock();
        Some(state.leases.get(&task)?.waits_for.clone()).filter(|text| !text.is_empty())
    }

    /// Whether a worker may take an open task.
    pub(crate) fn is_free(&self, task: ServiceTaskId, row: &ServiceTaskRow) -> bool {
        row.owner == 0 || self.has_lapsed(task, row.fence)
    }

    /// Notes what the owner that has just renewed its lease waits for.
    pub(crate) fn note_wait(&self, task: ServiceTaskId, waits_for: String) {
        if let Some(lease) = self.0.lock().leases.get_mut(&task) {
            lease.waits_for = waits_for;
        }
    }

    /// Notes that this node leads in `term`. Discards state from earlier terms.
    pub(crate) fn enter(&self, term: Term) {
        let mut state = self.0.lock();
        if term > state.term {
            *state = LeasesState { term, since: Some(clock::now()), ..LeasesState::default() };
        }
    }

    /// For how long workers have been able to find this leader.
    pub(crate) fn led_for(&self) -> std::time::Duration {
        self.0.lock().since.map(|since| since.elapsed()).unwrap_or_default()
    }

    /// Renews the lease of the owner with this fence.
    pub(crate) fn heard(&self, task: ServiceTaskId, fence: u64, far: TaskProgress) {
        let lease = Lease { fence, heard: clock::now(), far, waits_for: String::new() };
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

    /// Forgets a task that has ended.
    pub(crate) fn forget(&self, task: ServiceTaskId) {
        self.0.lock().leases.remove(&task);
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
        leases.forget(TASK);
        assert_eq!(leases.far(TASK, 2), None);
    }
}
