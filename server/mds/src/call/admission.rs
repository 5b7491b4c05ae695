//! Schedules calls in turns, so that overload only slows the MDS down and does not cause elections
//! or missed heartbeats.
//!
//! Calls share one event loop with Raft, and tokio runs all ready tasks in order. A burst of calls
//! could therefore delay Raft's lease renewal and the handling of heartbeats. Invariants:
//! - The loop polls its sockets and timers between any two turns.
//! - A heartbeat waits for at most [`ORDINARY_MAX`] ordinary turns.
//! - Turns are shared fairly among callers, so a flood of calls from one delays the others no more
//!   than a single call does (ADR 0047).
//!
//! A call takes a turn when it begins, and after a wait that thousands may share. It takes none
//! after its command is applied, because the leader's memory must follow the rows at once.

use ogee_network::per_identity::PerIdentity;
use ogee_proto::access::{Principal, Role};
use tokio::sync::{Mutex, Semaphore};

/// The most ordinary calls that may be in the queue. Further ones wait to enter it.
const ORDINARY_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// The caller counts as dead if this call is late.
    KeepAlive,
    Ordinary,
}

#[derive(Debug)]
pub(crate) struct Admission {
    queue: Mutex<()>,
    ordinary: Semaphore,
    /// A waiting line for each caller. Only the first call of each line joins the queue.
    lines: PerIdentity<Mutex<()>>,
}

impl Admission {
    pub(crate) fn new() -> Self {
        Self {
            queue: Mutex::new(()),
            ordinary: Semaphore::new(ORDINARY_MAX),
            lines: PerIdentity::default(),
        }
    }

    /// Waits for the first turn of a call. All calls of a tenant share one line, but each host has
    /// its own line for heartbeats.
    pub(crate) async fn turn_of(&self, who: Option<&Principal>, priority: Priority) {
        let Some(who) = who.filter(|who| who.role != Role::Storage) else {
            return self.turn(priority).await;
        };
        let line = self.lines.hold(&match priority {
            Priority::KeepAlive => format!("life {who}"),
            Priority::Ordinary => who.party(),
        });
        let _first = line.lock().await;
        self.turn(priority).await;
    }

    /// Waits for a turn, which lasts until the caller next waits.
    pub(crate) async fn turn(&self, priority: Priority) {
        let _permit = match priority {
            Priority::KeepAlive => None,
            Priority::Ordinary => Some(self.ordinary.acquire().await),
        };
        let _first = self.queue.lock().await;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::task::JoinSet;

    #[tokio::test]
    async fn a_tenants_flood_delays_others_by_a_few_turns() {
        for (priority, names, other) in
            [(Priority::Ordinary, 50, "host:b@other"), (Priority::KeepAlive, 1, "storage:node")]
        {
            let admission = Arc::new(Admission::new());
            let flood = (0..200).map(|n| format!("host:h{}@acme", n % names));
            let mut calls = JoinSet::new();
            for who in flood.chain([other.to_owned()]) {
                let admission = admission.clone();
                calls.spawn(async move {
                    admission.turn_of(Some(&who.parse().unwrap()), priority).await;
                    who
                });
            }
            let place = calls.join_all().await.iter().position(|who| who == other).unwrap();
            assert!(place < 10, "{priority:?}: {place}");
        }
    }
}
