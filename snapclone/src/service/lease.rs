//! An owner's lease on a task. The owner renews it every second and detects when it is lost.
//!
//! ```text
//!   Held ── the MDS says that it is to be cancelled ──> Cancelling
//!     └───────────────┬───────────────────────────────────┘
//!                     v  the MDS says that another has it, or said nothing for SERVICE_TASK_GIVE_UP
//!                    Lost
//! ```
//! Invariants: [`Lease::check`] asks the MDS, which answers under its leader lease, so it detects
//! any takeover that happened before the call. Safety depends on fences, never on time. An owner
//! therefore keeps working while the MDS does not answer, for example on a saturated link, and
//! waits for the MDS only at steps that need a check.

use super::failure::{Result, TaskFailure};
use super::task::TaskNote;
use crate::limits::SERVICE_TASK_RENEW;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ogee_client::MdsClient;
use ogee_common::clock::{self, Instant};
use ogee_proto::{MdsErrorKind, mds as m};
use ogee_replication::Throttle;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;

/// An instance stops working on a task after it has been unable to renew the lease for this long,
/// because another instance has probably taken over.
const SERVICE_TASK_GIVE_UP: Duration = Duration::from_secs(60);
/// The most renewals of one lease that may be in flight.
const RENEWALS_MAX: usize = 8;

/// The owner's view of its lease. The state only ever advances, in the order of these variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LeaseState {
    /// The owner should work on the task.
    Held,
    /// The owner should undo its partial work.
    Cancelling,
    /// Another instance may own the task.
    Lost,
}

#[derive(Debug)]
pub(super) struct Lease {
    mds: MdsClient,
    holder: m::TaskHolder,
    note: Mutex<TaskNote>,
    done: AtomicU64,
    total: AtomicU64,
    is_ending: AtomicBool,
    share: Throttle,
    waits_for: Mutex<String>,
    term: LeaseTerm,
    standing: watch::Sender<LeaseState>,
}

impl Lease {
    /// Starts the lease of a task whose take request was sent at `asked`.
    pub(super) fn new(
        mds: MdsClient,
        task: &m::ServiceTask,
        note: TaskNote,
        asked: Instant,
    ) -> Self {
        let first = if task.state() == m::TaskState::Cancelling {
            LeaseState::Cancelling
        } else {
            LeaseState::Held
        };
        Self {
            mds,
            holder: m::TaskHolder { id: task.id, owner: task.owner, fence: task.fence },
            note: Mutex::new(note),
            done: AtomicU64::new(0),
            total: AtomicU64::new(task.total),
            is_ending: AtomicBool::new(false),
            share: Throttle::new(task.bandwidth),
            waits_for: Mutex::default(),
            term: LeaseTerm(Mutex::new(asked)),
            standing: watch::Sender::new(first),
        }
    }

    /// The task id.
    pub(super) fn task(&self) -> u64 {
        self.holder.id
    }

    /// The fencing token of this lease, which is the number of times that an instance has taken the
    /// task.
    pub(super) fn fence(&self) -> u64 {
        self.holder.fence
    }

    /// The task's current note.
    pub(super) fn noted(&self) -> TaskNote {
        self.note.lock().clone()
    }

    /// The task's share of its policy's bandwidth, as of the last renewal.
    pub(super) fn share(&self) -> &Throttle {
        &self.share
    }

    /// Sets the reason for waiting that renewals report to the MDS; empty while the task is
    /// working.
    pub(super) fn wait_for(&self, what: String) {
        *self.waits_for.lock() = what;
    }

    /// Resets the progress at the start of an attempt.
    pub(super) fn begin(&self, total: u64) {
        self.done.store(0, Relaxed);
        self.total.store(total, Relaxed);
    }

    /// Adds to the progress.
    pub(super) fn advance(&self, more: u64) {
        self.done.fetch_add(more, Relaxed);
    }

    /// The progress of this attempt.
    pub(super) fn done(&self) -> u64 {
        self.done.load(Relaxed)
    }

    /// Waits until the lease reaches this state or a later one.
    pub(super) async fn until(&self, standing: LeaseState) {
        let mut watch = self.standing.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = watch.wait_for(|now| *now >= standing).await;
    }

    fn worsen(&self, to: LeaseState) {
        self.standing.send_if_modified(|now| {
            let worse = to > *now;
            *now = to.max(*now);
            worse
        });
    }

    /// Waits until the MDS confirms the lease. Fails only with [`TaskFailure::Lost`].
    pub(super) async fn check(&self) -> Result<()> {
        while !self.renew().await? {
            tokio::time::sleep(SERVICE_TASK_RENEW).await;
        }
        Ok(())
    }

    /// Renews the lease once. Returns `false` if the result is inconclusive, and fails if the lease
    /// has expired or was taken over.
    async fn renew(&self) -> Result<bool> {
        if *self.standing.borrow() == LeaseState::Lost {
            return Err(TaskFailure::Lost);
        }
        let request = m::RenewServiceTaskRequest {
            holder: Some(self.holder),
            done: self.done.load(Relaxed),
            total: self.total.load(Relaxed),
            waits_for: self.waits_for.lock().clone(),
        };
        match self.term.renew(self.mds.renew_service_task(request)).await {
            Some(Ok(task)) => {
                self.share.set_rate(task.bandwidth);
                if task.state() == m::TaskState::Cancelling {
                    self.worsen(LeaseState::Cancelling);
                }
                Ok(true)
            }
            // Our own request to end the task may have overtaken this renewal. Its reply decides
            // whether the lease was lost.
            Some(Err(_)) if self.is_ending.load(Relaxed) => Ok(false),
            // Other errors say nothing about who owns the task.
            Some(Err(e)) if !is_gone(e.kind) && clock::now() < self.term.end() => Ok(false),
            _ => {
                self.worsen(LeaseState::Lost);
                Err(TaskFailure::Lost)
            }
        }
    }

    /// Renews until the task is lost.
    pub(super) async fn keep(&self) {
        renew_until_lost(|| async { self.renew().await.is_err() }).await;
    }

    /// Records a step in the MDS before it starts, so that the next owner can find it. Fails if the
    /// lease is lost or the MDS does not answer; the note may still have been saved.
    pub(super) async fn write_down(&self, change: impl FnOnce(&mut TaskNote)) -> Result<()> {
        let mut note = self.noted();
        change(&mut note);
        let request = m::NoteServiceTaskRequest {
            holder: Some(self.holder),
            note: note.text(),
            done: self.done.load(Relaxed),
            total: self.total.load(Relaxed),
        };
        match self.mds.note_service_task(request).await {
            Ok(_) => {
                *self.note.lock() = note;
                Ok(())
            }
            Err(e) if is_gone(e.kind) => {
                self.worsen(LeaseState::Lost);
                Err(TaskFailure::Lost)
            }
            Err(e) => {
                Err(TaskFailure::call(&format!("record the state of task {}", self.holder.id), &e))
            }
        }
    }

    /// Ends or releases the task. Fails if the lease is lost or the MDS does not answer, which
    /// leaves the task to the next owner.
    pub(super) async fn end(&self, end: m::TaskEnd, result: String) -> Result<()> {
        self.is_ending.store(true, Relaxed);
        let request =
            m::EndServiceTaskRequest { holder: Some(self.holder), end: end.into(), result };
        match self.mds.end_service_task(request).await {
            Ok(_) => Ok(()),
            Err(e) if is_gone(e.kind) => Err(TaskFailure::Lost),
            Err(e) => Err(TaskFailure::call(&format!("end task {}", self.holder.id), &e)),
        }
    }
}

/// When the latest successful renewal was sent.
#[derive(Debug)]
struct LeaseTerm(Mutex<Instant>);

impl LeaseTerm {
    fn end(&self) -> Instant {
        *self.0.lock() + SERVICE_TASK_GIVE_UP
    }

    /// Sends a renewal. Returns `None` if the lease expires before the reply arrives. Concurrent
    /// renewals may extend the lease meanwhile.
    async fn renew<T, E>(&self, call: impl Future<Output = Result<T, E>>) -> Option<Result<T, E>> {
        let asked = clock::now();
        let mut call = std::pin::pin!(call);
        loop {
            match tokio::time::timeout_at(self.end(), &mut call).await {
                Ok(answer) => {
                    if answer.is_ok() {
                        let mut sent = self.0.lock();
                        *sent = asked.max(*sent);
                    }
                    return Some(answer);
                }
                Err(_) if clock::now() >= self.end() => return None,
                Err(_) => {}
            }
        }
    }
}

/// Starts a renewal every [`SERVICE_TASK_RENEW`], until one returns `true`. Renewals overlap,
/// because on a saturated link each takes seconds.
async fn renew_until_lost<F: Future<Output = bool>>(is_lost: impl Fn() -> F) {
    let mut renewals = FuturesUnordered::new();
    let mut due = clock::now() + SERVICE_TASK_RENEW;
    loop {
        tokio::select! {
            () = tokio::time::sleep_until(due), if renewals.len() < RENEWALS_MAX => {
                due = clock::now() + SERVICE_TASK_RENEW;
                renewals.push(is_lost());
            }
            Some(is_lost) = renewals.next() => if is_lost { return },
        }
    }
}

/// Whether the error means that we no longer own the task.
fn is_gone(kind: MdsErrorKind) -> bool {
    matches!(kind, MdsErrorKind::Fenced | MdsErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_renewals_keep_the_lease_and_it_ends_on_time_when_they_hang() {
        let began = clock::now();
        let last_answered = Duration::from_secs(60);
        let term = LeaseTerm(Mutex::new(began));
        let call = || async {
            if began.elapsed() > last_answered {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(Duration::from_millis(7500)).await;
            Ok::<(), ()>(())
        };
        renew_until_lost(|| async { term.renew(call()).await.is_none() }).await;
        assert_eq!(began.elapsed(), last_answered + SERVICE_TASK_GIVE_UP);
    }
}
