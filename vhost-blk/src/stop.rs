//! The server's stop signal, and a helper that waits on several descriptors.
//!
//! The server thread and the hand-over listener use them. Invariant: a stop request is never lost,
//! because its event stays readable.

use crate::server::{ServeError, io_error};
use rustix::io::Errno;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use vmm_sys_util::event::{
    EventConsumer, EventFlag, EventNotifier, new_event_consumer_and_notifier,
};
use vmm_sys_util::poll::PollContext;

/// An eventfd: the side to wait on, and the side that wakes it.
pub(crate) type EventPair = (EventConsumer, EventNotifier);

pub(crate) fn new_event() -> io::Result<EventPair> {
    new_event_consumer_and_notifier(EventFlag::NONBLOCK | EventFlag::CLOEXEC)
}

/// Stops a server from another thread. Clones stop the same server.
#[derive(Debug, Clone)]
pub struct StopHandle(Arc<Stop>);

#[derive(Debug)]
struct Stop {
    requested: AtomicBool,
    event: EventPair,
}

impl StopHandle {
    /// Creates a handle for [`crate::VhostBlkServer::bind`] or [`crate::serve`].
    pub fn new() -> Result<Self, ServeError> {
        let event = new_event().map_err(io_error("create stop event"))?;
        Ok(Self(Arc::new(Stop { requested: AtomicBool::new(false), event })))
    }

    /// Asks the server to stop, without waiting. Idempotent, and valid before the server runs.
    pub fn stop(&self) {
        if !self.0.requested.swap(true, Ordering::AcqRel)
            && let Err(error) = self.0.event.1.notify()
        {
            tracing::error!(target: "controlpath", %error, "stop event not sent");
        }
    }

    /// Stays readable once a stop is requested.
    pub(crate) fn event(&self) -> &dyn AsRawFd {
        &self.0.event.0
    }

    /// Whether a stop was requested.
    pub fn is_stopped(&self) -> bool {
        self.0.requested.load(Ordering::Acquire)
    }
}

/// Waits until one of `wanted` is readable. Returns the index of the first one; `None` on timeout.
pub(crate) fn wait_for_one(
    wanted: &[&dyn AsRawFd],
    limit: Option<Duration>,
) -> Result<Option<usize>, ServeError> {
    let failed = |source: vmm_sys_util::errno::Error| io_error("wait for events")(source.into());
    let poll = PollContext::new().map_err(failed)?;
    for (token, one) in wanted.iter().enumerate() {
        poll.add(*one, token).map_err(failed)?;
    }
    loop {
        match limit.map_or_else(|| poll.wait(), |limit| poll.wait_timeout(limit)) {
            Ok(events) => {
                let first = events.iter().map(|event| event.token()).min();
                if first.is_some() || limit.is_some() {
                    return Ok(first);
                }
            }
            Err(error) if error.errno() == Errno::INTR.raw_os_error() => {}
            Err(error) => return Err(failed(error)),
        }
    }
}
