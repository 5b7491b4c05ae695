//! Connection generations: a newer connection of a session retires the older ones.
//!
//! Invariant: once `hello` returns for generation `g`, [`SessionGuard::is_current`] is false for
//! every lower generation while the session has any connection. With the term in each write, this
//! ensures that a retried write is never applied after a later write of the same session
//! (`docs/internals/invariants.md`).

use ogee_common::clock::{self, Instant};
use ogee_common::id::{ConnectionGeneration, SessionId};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// After a client's keep-alive, heartbeats report that client to the MDS as alive for this long.
/// That spans several heartbeats, in case one is lost.
const KEEP_ALIVE_LIFE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct SessionGenerations {
    newest: u64,
    connections: usize,
    /// The client that the last keep-alive named, and when it came.
    keep_alive: Option<(u64, Instant)>,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<HashMap<SessionId, SessionGenerations>>);

/// One connection of a session. Dropping it unregisters the connection.
#[derive(Debug)]
pub(crate) struct SessionGuard {
    all: Arc<Sessions>,
    id: SessionId,
    generation: u64,
}

impl Sessions {
    /// Counts the live sessions and their connections.
    pub(crate) fn count(&self) -> (usize, usize) {
        let all = self.0.lock();
        (all.len(), all.values().map(|entry| entry.connections).sum())
    }

    /// The ids of the clients that have sent a keep-alive within `KEEP_ALIVE_LIFE`, sorted.
    pub(crate) fn living_clients(&self) -> Vec<u64> {
        let all = self.0.lock();
        let heard = all.values().filter_map(|entry| entry.keep_alive);
        let recent = heard.filter(|(_, at)| at.elapsed() < KEEP_ALIVE_LIFE);
        let mut clients: Vec<u64> = recent.map(|(client, _)| client).collect();
        clients.sort_unstable();
        clients
    }

    /// Registers a connection. Returns `None` if the session already has a connection of the same
    /// or a higher generation.
    pub(crate) fn hello(
        self: &Arc<Self>,
        id: SessionId,
        generation: ConnectionGeneration,
    ) -> Option<SessionGuard> {
        let mut all = self.0.lock();
        let entry = all.entry(id).or_default();
        if generation.0 == 0 || generation.0 <= entry.newest {
            if entry.connections == 0 {
                all.remove(&id);
            }
            return None;
        }
        entry.newest = generation.0;
        entry.connections += 1;
        Some(SessionGuard { all: self.clone(), id, generation: generation.0 })
    }
}

impl SessionGuard {
    pub(crate) fn keep_alive(&self, client: u64) {
        if let Some(entry) = self.all.0.lock().get_mut(&self.id) {
            entry.keep_alive = Some((client, clock::now()));
        }
    }

    pub(crate) fn is_current(&self) -> bool {
        self.all.0.lock().get(&self.id).is_some_and(|e| e.newest == self.generation)
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        if let Some(entry) = all.get_mut(&self.id) {
            entry.connections -= 1;
            if entry.connections == 0 {
                all.remove(&self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_connection_retires_older_ones() {
        let sessions = Arc::new(Sessions::default());
        let generation = ConnectionGeneration;
        let first = sessions.hello(SessionId(1), generation(1)).expect("first");
        let other = sessions.hello(SessionId(2), generation(1)).expect("another session");
        assert!(first.is_current());
        let second = sessions.hello(SessionId(1), generation(2)).expect("second");
        assert!(!first.is_current() && second.is_current() && other.is_current());
        drop(second);
        assert!(
            !first.is_current(),
            "the newest generation is remembered while an old connection lives"
        );
        assert!(
            sessions.hello(SessionId(1), generation(2)).is_none(),
            "the same generation cannot come twice"
        );
        drop(first);
        drop(other);
        assert!(sessions.0.lock().is_empty(), "nothing is kept for sessions without connections");
    }
}
