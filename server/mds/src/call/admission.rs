//! Lets calls take turns, so that overload makes the MDS slow and nothing worse.
//!
//! Calls share one event loop with Raft, and tokio runs all ready tasks in order. So a burst of
//! calls could keep Raft from renewing its lease, and heartbeats from being heard. Invariants: the
//! loop looks at its sockets and timers between any two turns. A sign of life waits for at most
//! [`ORDINARY_MAX`] ordinary turns.
//!
//! A call takes a turn when it begins, and after a wait that thousands may share. It takes none
//! after its command is applied, because the leader's memory must follow the rows at once.

use tokio::sync::{Mutex, Semaphore};

/// Ordinary calls in the queue. The others wait in front of it.
const ORDINARY_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Priority {
    /// The caller counts as dead if this call is late.
    SignOfLife,
    Ordinary,
}

#[derive(Debug)]
pub(crate) struct Admission {
    queue: Mutex<()>,
    ordinary: Semaphore,
}

impl Admission {
    pub(crate) fn new() -> Self {
        Self { queue: Mutex::new(()), ordinary: Semaphore::new(ORDINARY_MAX) }
    }

    /// Waits for a turn, which lasts until the caller next waits.
    pub(crate) async fn turn(&self, priority: Priority) {
        let _permit = match priority {
            Priority::SignOfLife => None,
            Priority::Ordinary => Some(self.ordinary.acquire().await),
        };
        let _first = self.queue.lock().await;
        tokio::task::yield_now().await;
    }
}
