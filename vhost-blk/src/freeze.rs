//! Freezes a server, so that another process can continue its connections (ADR 0015).
//!
//! Invariants: a frozen server accepts no connection, reads no message and writes no guest memory.
//! Its requests keep running on the device, and stay recorded in the in-flight memory. The server
//! can therefore either thaw, or exit and leave them to its successor, which resubmits them as it
//! would after a crash.

use crate::connection::Connection;
use crate::handler::state::{Files, FrontEndState};
use crate::rivals::Rivals;
use crate::server::Entrance;
use crate::stats::VhostBlkStats;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

/// Why a server could not be frozen. The server continues to run normally.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// Handling a message, accepting a connection or an iteration of a queue loop did not finish in
    /// time.
    #[error("the hypervisor is waiting for a reply")]
    Busy,
    /// Requests in flight did not finish in time, and their ring has no in-flight record from which
    /// the next daemon could resubmit them.
    #[error("requests in flight do not complete, and the hypervisor keeps no in-flight memory")]
    InFlight,
    /// The state could not be exported, probably because the process has run out of file
    /// descriptors.
    #[error("collect the state of the connection")]
    Io(#[from] io::Error),
}

/// The serializable state of a frozen server. It refers to descriptors by their index in a list.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ServerState {
    pub(crate) listener: usize,
    pub(crate) rivals: Rivals,
    pub(crate) front_ends: Vec<FrontEndState>,
}

impl ServerState {
    /// Whether any front end is connected.
    pub fn has_front_ends(&self) -> bool {
        !self.front_ends.is_empty()
    }
}

/// Freezes one server.
#[derive(Clone)]
pub struct Freezer {
    pub(crate) entrance: Arc<Mutex<Entrance>>,
    pub(crate) stats: Arc<VhostBlkStats>,
}

/// A frozen server.
pub struct Frozen {
    /// For [`crate::VhostBlkSocket::inherit`].
    pub state: ServerState,
    /// The descriptors of `state`.
    pub files: Vec<OwnedFd>,
    /// Dropping it thaws the server.
    pub guard: ThawGuard,
}

/// Keeps a server frozen.
pub struct ThawGuard {
    connections: Vec<(Arc<Connection>, OwnedMutexGuard<bool>)>,
    entrance: OwnedMutexGuard<Entrance>,
}

impl Drop for ThawGuard {
    fn drop(&mut self) {
        self.connections.iter().for_each(|(connection, _)| connection.backend.thaw());
    }
}

impl Freezer {
    /// Freezes the server. Each step may take up to `limit`. `None` if the server has ended.
    pub async fn freeze(&self, limit: Duration) -> Result<Option<Frozen>, FreezeError> {
        let entrance = timeout(limit, Arc::clone(&self.entrance).lock_owned()).await;
        let entrance = entrance.map_err(|_| FreezeError::Busy)?;
        let mut files = Files::default();
        let Some(listener) = entrance.listener.upgrade() else { return Ok(None) };
        let listener = files.put(listener)?;
        let mut guard = ThawGuard { connections: vec![], entrance };
        for connection in guard.entrance.connections() {
            let is_open = timeout(limit, Arc::clone(&connection.is_open).lock_owned()).await;
            let is_open = is_open.map_err(|_| FreezeError::Busy)?;
            if *is_open {
                guard.connections.push((connection, is_open));
            }
        }
        let stats = Arc::clone(&self.stats);
        let stop_rings = move || {
            let mut front_ends = vec![];
            guard.connections.iter().for_each(|(connection, _)| connection.backend.pause());
            for (connection, _) in &guard.connections {
                connection.backend.hold(limit)?;
                // Skip a front end whose guest memory is lost, because only a new connection can
                // map that memory again.
                if connection.backend.check_memory().is_ok() {
                    front_ends.push(connection.state(&mut files)?);
                }
            }
            let state = ServerState { listener, rivals: stats.rivals.lock().clone(), front_ends };
            Ok(Some(Frozen { state, files: files.0, guard }))
        };
        tokio::task::spawn_blocking(stop_rings).await.map_err(io::Error::other)?
    }
}
