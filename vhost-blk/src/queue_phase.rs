//! The state machine of one virtqueue's loop, shared by the queue task and the protocol thread.
//!
//! ```text
//!            enter                    drain (disable, stop, pause)
//!   Idle ────────────► Running ───────────────────────────────► Draining
//!    ▲ ▲                  │ │                                    │ │ │
//!    │ └──────leave───────┘ │ discard (front end gone)           │ │ │
//!    │                      ├──────────────► Discarding ◄────────┘ │ │
//!    │                      │ give_up              │ │             │ │
//!    │                      └─► Abandoning ◄───────┘ │  ◄──────────┘ │
//!    └──────leave──────────────────┴─────────────────┴───────leave───┘
//!
//!               hold                                thaw
//!   Draining ────────► Holding     Holding, Draining ────► Running       Holding: drain, discard, give_up as Running
//! ```
//!
//! | phase | takes requests | runs those taken | writes guest memory |
//! | --- | --- | --- | --- |
//! | Idle | no | none there | no |
//! | Running | yes | yes | yes |
//! | Draining | no | yes, to the end | yes |
//! | Holding | no | those started; their answers are kept back | no |
//! | Discarding | no | waits for those started | no |
//! | Abandoning | no | no, they are dropped | no |
//!
//! Invariants:
//! - Once [`QueuePhase::wait_idle`] returns true, the loop does not touch guest memory until the
//!   next `enter`. The same holds from a successful [`QueuePhase::hold`] to [`QueuePhase::thaw`].
//! - `enter` fails between [`QueuePhase::pause`] and `thaw` (see `freeze.rs`). It fails
//!   permanently once a stop or a disconnect has closed the queue.
//! - Events that do not apply to a phase are ignored.
//!
//! **Dirty log.** The loop picks up its log here, because it reads the phase on every turn anyway.
//! A turn uses one log throughout, and [`QueuePhase::set_log`] waits until no turn uses the old
//! one. So once the front end has its reply, all writes are marked in the new log and none in the
//! old.

use crate::dirty_log::QueueLog;
use parking_lot::{Condvar, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

/// See the table in the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum LoopPhase {
    #[default]
    Idle,
    Running,
    Draining,
    Holding,
    Discarding,
    Abandoning,
}

/// Triggers a phase transition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PhaseEvent {
    /// The task starts the loop.
    Enter,
    /// The ring stops; requests taken are completed.
    Drain,
    /// Requests in flight keep running, but their replies are held back.
    Hold,
    /// The ring resumes.
    Thaw,
    /// The front end is gone. The loop waits for started requests but does not answer them.
    Discard,
    /// Requests in flight are dropped, and their outcome is unknown.
    GiveUp,
    /// The task left the loop.
    Leave,
}

impl LoopPhase {
    fn after(self, event: PhaseEvent) -> Self {
        match (self, event) {
            (_, PhaseEvent::Leave) => Self::Idle,
            (Self::Idle, PhaseEvent::Enter) => Self::Running,
            (Self::Running | Self::Holding, PhaseEvent::Drain) => Self::Draining,
            (Self::Draining, PhaseEvent::Hold) => Self::Holding,
            (Self::Draining | Self::Holding, PhaseEvent::Thaw) => Self::Running,
            (Self::Running | Self::Draining | Self::Holding, PhaseEvent::Discard) => {
                Self::Discarding
            }
            (
                Self::Running | Self::Draining | Self::Holding | Self::Discarding,
                PhaseEvent::GiveUp,
            ) => Self::Abandoning,
            (phase, _) => phase,
        }
    }
}

#[derive(Debug, Default)]
struct QueuePhaseState {
    phase: LoopPhase,
    closed: bool,
    gave_up: bool,
    /// See [`QueuePhase::set_starting`].
    starting: bool,
    /// Between `pause` and `thaw`.
    paused: bool,
    /// Whether the loop has begun a turn in phase `Holding`.
    holds: bool,
    log: Option<QueueLog>,
    /// Incremented whenever `log` changes. 0 if there never was a log.
    log_number: u64,
    /// The `log_number` that the current turn uses. `enter` resets it to 0.
    log_seen: u64,
}

/// The dirty log that one iteration of the queue loop uses.
#[derive(Debug, Default)]
pub(crate) struct TurnLog {
    pub(crate) log: Option<QueueLog>,
    number: u64,
}

/// The phase of one queue and the means to wait for its changes.
#[derive(Debug, Default)]
pub(crate) struct QueuePhase {
    state: Mutex<QueuePhaseState>,
    idle: Condvar,
    changed: Notify,
}

/// Returns the queue to `Idle` on drop, so that waiters do not hang if the loop panics.
#[derive(Debug)]
pub(crate) struct LoopGuard<'a>(&'a QueuePhase);

impl Drop for LoopGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.phase = state.phase.after(PhaseEvent::Leave);
        drop(state);
        self.0.idle.notify_all();
    }
}

impl QueuePhase {
    pub(crate) fn get(&self) -> LoopPhase {
        self.state.lock().phase
    }

    /// Enters `Running`, unless the queue is closed, paused or already running.
    pub(crate) fn enter(&self) -> Option<LoopGuard<'_>> {
        let mut state = self.state.lock();
        if state.closed || state.paused || state.phase != LoopPhase::Idle {
            return None;
        }
        state.phase = state.phase.after(PhaseEvent::Enter);
        state.log_seen = 0;
        Some(LoopGuard(self))
    }

    /// Sets whether the ring has been started but its task has not yet seen it started and enabled.
    /// [`QueuePhase::wait_started`] blocks while this is true.
    pub(crate) fn set_starting(&self, starting: bool) {
        self.state.lock().starting = starting;
        self.idle.notify_all();
    }

    /// Waits until the task has seen the start of an enabled ring, or the queue is closed.
    pub(crate) fn wait_started(&self) {
        self.idle.wait_while(&mut self.state.lock(), |state| state.starting && !state.closed);
    }

    /// Begins a turn of the loop. Returns the phase and stores the current dirty log in `turn`.
    pub(crate) fn begin_turn(&self, turn: &mut TurnLog) -> LoopPhase {
        let mut state = self.state.lock();
        if turn.number != state.log_number {
            turn.log.clone_from(&state.log);
            turn.number = state.log_number;
            state.log_seen = turn.number;
            self.idle.notify_all();
        }
        if state.phase == LoopPhase::Holding && !state.holds {
            state.holds = true;
            self.idle.notify_all();
        }
        state.phase
    }

    /// Changes the dirty log. If the loop is running, waits until it has switched.
    pub(crate) fn set_log(&self, log: Option<QueueLog>) {
        let mut state = self.state.lock();
        if log.is_none() && state.log.is_none() {
            return;
        }
        state.log = log;
        state.log_number += 1;
        self.changed.notify_one();
        let other = |state: &mut QueuePhaseState| {
            state.phase != LoopPhase::Idle && state.log_seen != state.log_number
        };
        self.idle.wait_while(&mut state, other);
    }

    /// Drains the ring for a hand-over. `thaw` undoes this.
    pub(crate) fn pause(&self) {
        self.state.lock().paused = true;
        self.apply(PhaseEvent::Drain, false);
    }

    /// Holds back the replies of a paused ring. Returns true once the loop is holding or idle, and
    /// false on timeout.
    pub(crate) fn hold(&self, timeout: Duration) -> bool {
        self.apply(PhaseEvent::Hold, false);
        let turning = |state: &mut QueuePhaseState| state.phase != LoopPhase::Idle && !state.holds;
        let mut state = self.state.lock();
        self.idle.wait_while_for(&mut state, turning, timeout);
        !turning(&mut state)
    }

    /// Resumes after a failed hand-over. The caller must wake the queue task, because the loop
    /// may have exited.
    pub(crate) fn thaw(&self) {
        let mut state = self.state.lock();
        state.paused = false;
        state.holds = false;
        drop(state);
        self.apply(PhaseEvent::Thaw, false);
    }

    /// Drains the ring. It may start again later.
    pub(crate) fn drain(&self) {
        self.apply(PhaseEvent::Drain, false);
    }

    /// Closes the queue permanently. `how` says what becomes of its requests: `Drain`, `Discard` or
    /// `GiveUp`.
    pub(crate) fn close(&self, how: PhaseEvent) {
        self.apply(how, true);
    }

    /// Waits until the loop is idle. Returns false on timeout.
    pub(crate) fn wait_idle(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        self.idle.wait_while_for(&mut state, |state| state.phase != LoopPhase::Idle, timeout);
        state.phase == LoopPhase::Idle
    }

    /// Waits until the loop is idle. Returns false if it abandoned or discarded its requests.
    pub(crate) fn wait_drained(&self) -> bool {
        let mut state = self.state.lock();
        self.idle.wait_while(&mut state, |state| state.phase != LoopPhase::Idle);
        !state.gave_up
    }

    /// Completes when another thread changes the phase or the log. Only the loop may wait on this.
    pub(crate) fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.changed.notified()
    }

    fn apply(&self, event: PhaseEvent, close: bool) {
        let mut state = self.state.lock();
        let next = state.phase.after(event);
        state.gave_up |= next == LoopPhase::Abandoning || next == LoopPhase::Discarding;
        state.phase = next;
        state.closed |= close;
        drop(state);
        self.idle.notify_all();
        self.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_transition_is_as_drawn() {
        use LoopPhase::{Abandoning, Discarding, Draining, Holding, Idle, Running};
        use PhaseEvent::{Discard, Drain, Enter, GiveUp, Hold, Thaw};
        let table = [
            (Idle, [Running, Idle, Idle, Idle, Idle, Idle]),
            (Running, [Running, Draining, Running, Running, Discarding, Abandoning]),
            (Draining, [Draining, Draining, Holding, Running, Discarding, Abandoning]),
            (Holding, [Holding, Draining, Holding, Running, Discarding, Abandoning]),
            (Discarding, [Discarding, Discarding, Discarding, Discarding, Discarding, Abandoning]),
            (Abandoning, [Abandoning, Abandoning, Abandoning, Abandoning, Abandoning, Abandoning]),
        ];
        for (from, to) in table {
            for (event, expected) in [Enter, Drain, Hold, Thaw, Discard, GiveUp].into_iter().zip(to)
            {
                assert_eq!(from.after(event), expected, "{from:?} after {event:?}");
            }
            assert_eq!(from.after(PhaseEvent::Leave), Idle);
        }
    }

    #[test]
    fn a_drained_queue_runs_again_and_a_closed_one_never() {
        let queue = QueuePhase::default();
        let running = queue.enter().expect("idle queue starts");
        assert!(queue.enter().is_none(), "no second loop");
        queue.drain();
        assert_eq!(queue.get(), LoopPhase::Draining);
        assert!(!queue.wait_idle(Duration::ZERO));
        drop(running);
        assert!(queue.wait_drained());
        drop(queue.enter().expect("drained queue starts again"));
        queue.close(PhaseEvent::Drain);
        assert!(queue.enter().is_none());
        assert!(queue.wait_idle(Duration::ZERO));
    }

    #[test]
    fn a_paused_queue_does_not_start_until_it_is_thawed() {
        let queue = QueuePhase::default();
        let running = queue.enter().expect("idle queue starts");
        queue.pause();
        assert!(!queue.hold(Duration::ZERO), "its turn is not over");
        let mut turn = TurnLog::default();
        assert_eq!(queue.begin_turn(&mut turn), LoopPhase::Holding);
        assert!(queue.hold(Duration::ZERO), "it has seen that");
        queue.thaw();
        assert_eq!(queue.begin_turn(&mut turn), LoopPhase::Running);
        queue.pause();
        assert!(!queue.hold(Duration::ZERO), "what was seen at the last time says nothing");
        drop(running);
        assert!(queue.hold(Duration::ZERO) && queue.wait_idle(Duration::ZERO));
        assert!(queue.enter().is_none());
        queue.thaw();
        drop(queue.enter().expect("as if nothing had been"));
        assert!(queue.wait_drained(), "nothing was given up");
    }

    #[test]
    fn when_a_log_is_set_no_turn_without_it_is_in_progress() {
        use crate::dirty_log::DirtyLog;
        use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
        use std::sync::Arc;
        use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
        let file = std::fs::File::from(memfd_create("log", MemfdFlags::ALLOW_SEALING).unwrap());
        file.set_len(8).unwrap();
        fcntl_add_seals(&file, SealFlags::SHRINK).unwrap();
        let log =
            DirtyLog::map(&vhost::vhost_user::message::VhostUserLog::new(8, 0), file).unwrap();
        let log = QueueLog { log: Arc::new(log), used: None };
        // 0: between turns, 1: in a turn without a log, 2: in a turn with one.
        let queue = QueuePhase::default();
        let turns = AtomicU8::new(0);
        let end = AtomicBool::new(false);
        queue.set_log(Some(log.clone()));
        queue.set_log(None);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !end.load(Ordering::SeqCst) {
                    let _running = queue.enter().expect("nobody closes it");
                    let mut turn = TurnLog::default();
                    for _ in 0..7 {
                        queue.begin_turn(&mut turn);
                        turns.store(1 + u8::from(turn.log.is_some()), Ordering::SeqCst);
                        std::thread::yield_now();
                        turns.store(0, Ordering::SeqCst);
                    }
                }
            });
            for _ in 0..2000 {
                queue.set_log(Some(log.clone()));
                assert_ne!(turns.load(Ordering::SeqCst), 1, "a turn without the log");
                queue.set_log(None);
                assert_ne!(
                    turns.load(Ordering::SeqCst),
                    2,
                    "a turn with the log that was taken back"
                );
            }
            end.store(true, Ordering::SeqCst);
        });
    }

    #[test]
    fn giving_up_is_reported_to_who_waits_for_the_drain() {
        let queue = QueuePhase::default();
        let running = queue.enter().expect("idle queue starts");
        queue.drain();
        queue.close(PhaseEvent::GiveUp);
        drop(running);
        assert!(!queue.wait_drained());
    }
}
