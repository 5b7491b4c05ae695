//! The server's stop signal.
//!
//! Invariant: a stop request is never lost, because its event stays readable.

use crate::server::{ServeError, io_error};
use rustix::event::{EventfdFlags, eventfd};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Stops a server from another thread. Clones stop the same server.
#[derive(Debug, Clone)]
pub struct StopHandle(Arc<Stop>);

#[derive(Debug)]
struct Stop {
    requested: AtomicBool,
    event: OwnedFd,
}

impl StopHandle {
    /// Creates a handle for [`crate::VhostBlkServer::bind`] or [`crate::serve`].
    pub fn new() -> Result<Self, ServeError> {
        let event = eventfd(0, EventfdFlags::CLOEXEC)
            .map_err(|errno| io_error("create stop event")(errno.into()))?;
        Ok(Self(Arc::new(Stop { requested: AtomicBool::new(false), event })))
    }

    /// Asks the server to stop, without waiting. Idempotent, and valid before the server runs.
    pub fn stop(&self) {
        if !self.0.requested.swap(true, Ordering::AcqRel)
            && let Err(error) = rustix::io::write(&self.0.event, &1_u64.to_ne_bytes())
        {
            tracing::error!(target: "controlpath", %error, "stop event not sent");
        }
    }

    /// Stays readable once a stop is requested.
    pub(crate) fn event(&self) -> &OwnedFd {
        &self.0.event
    }

    /// Whether a stop was requested.
    pub fn is_stopped(&self) -> bool {
        self.0.requested.load(Ordering::Acquire)
    }
}
