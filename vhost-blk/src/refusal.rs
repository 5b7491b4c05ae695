//! The reasons why a front end is not served, and their remedies.
//!
//! Invariants: every refusal goes through [`Refusals::report`], which logs it and keeps it for
//! `ogee volume attached`. The refusal is kept, even across reconnects, until a device starts again
//! and is served. No front end can cause more than [`WARNINGS_MAX`] log lines per [`QUIET_PERIOD`].

use crate::dirty_log::LogError;
use crate::identity::IdentityMismatch;
use crate::inflight::InflightError;
use crate::queue_loop::RingError;
use crate::resubmit::ResubmitError;
use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::path::PathBuf;
use std::time::Duration;
use std::{error, io};
use vhost::vhost_user::Error;
use vhost::vhost_user::message::FrontendReq;

/// The same warning is not repeated within this time.
const QUIET_PERIOD: Duration = Duration::from_secs(600);
/// Maximum number of distinct warnings per socket within `QUIET_PERIOD`.
const WARNINGS_MAX: usize = 8;

/// The last step of every remedy. Resetting the guest is not enough, because the back end cannot
/// distinguish a reset from waking from suspend to RAM.
const BOOT_AGAIN: &str = "stop the virtual machine and boot it again";

/// Why a front end, or a part of its IO, is not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrontEndRefusal {
    #[error("a ring or buffer lies outside the shared memory")]
    Unshared,
    #[error(
        "guest memory is lost: its file has shrunk, or the host cannot supply one of its pages"
    )]
    MemoryLost,
    #[error("the file of guest memory has {file_len} bytes, but needs {needed}")]
    MemoryShort { file_len: u64, needed: u64 },
    #[error("a region of guest memory ends inside a huge page")]
    PartialHugePage,
    #[error("guest memory cannot be mapped")]
    MemoryMap(#[source] Error),
    #[error("the hypervisor uses more than the {offered} queues that this socket offers")]
    Queues { offered: usize },
    #[error("the guest uses features that this disk does not offer ({bits:#x})")]
    Features { bits: u64 },
    #[error(transparent)]
    Inflight(InflightError),
    #[error(transparent)]
    Resubmit(ResubmitError),
    #[error(transparent)]
    DirtyLog(LogError),
    #[error(
        "the volume was rolled back, replaced or attached by another client since the guest ran \
         here"
    )]
    Changed,
    #[error("the change marker {} cannot be used", path.display())]
    Marker { path: PathBuf, source: io::Error },
    #[error("another virtual machine has used the disk while this one was turned away")]
    Displaced,
    #[error("broken virtqueue")]
    Ring(#[source] RingError),
    #[error("the hypervisor reads {size} bytes at {offset}, outside the configuration space")]
    ConfigRead { offset: u32, size: u32 },
    #[error("the hypervisor starts a ring without a usable eventfd")]
    Kick(#[source] Option<io::Error>),
    #[error("the hypervisor's message {} is refused", message_name(*request))]
    Message { request: u32, source: Error },
    #[error("a system call of the daemon failed")]
    System(#[source] io::Error),
}

fn message_name(request: u32) -> String {
    FrontendReq::try_from(request).map_or_else(|_| request.to_string(), |name| format!("{name:?}"))
}

/// Carries a refusal through the `vhost` crate, to [`FrontEndRefusal::of_message`].
impl From<FrontEndRefusal> for Error {
    fn from(refusal: FrontEndRefusal) -> Self {
        Self::ReqHandlerError(io::Error::other(refusal))
    }
}

impl FrontEndRefusal {
    /// Explains the error of the message numbered `request`. `None` if the front end just left.
    pub(crate) fn of_message(request: u32, error: Error) -> Option<Self> {
        Some(match error {
            Error::Disconnected | Error::PartialMessage | Error::SocketBroken(_) => return None,
            Error::SocketError(error) | Error::SocketRetry(error) => Self::System(error),
            Error::ReqHandlerError(error) => match error.downcast::<Self>() {
                Ok(refusal) => refusal,
                Err(error) if error.raw_os_error().is_some() => Self::System(error),
                Err(error) => Self::Message { request, source: Error::ReqHandlerError(error) },
            },
            source => Self::Message { request, source },
        })
    }

    /// What the user must do before booting the guest again, if anything.
    fn remedy(&self) -> Option<&'static str> {
        Some(match self {
            Self::Unshared | Self::Ring(RingError::NoStatus(_)) | Self::MemoryMap(_) => {
                "share all guest memory, DIMMs too (QEMU: memory-backend-memfd or \
                 memory-backend-file with share=on; for microvm also -bios qboot.rom)"
            }
            Self::MemoryLost | Self::MemoryShort { .. } => {
                "see that nothing truncates the file, and that there is enough space or huge pages \
                 for it (QEMU: prealloc=on)"
            }
            Self::PartialHugePage => "make the memory's size a multiple of its page size",
            Self::Queues { .. } => "give the disk fewer queues, or serve it with more (--queues)",
            Self::Features { .. } => "check whether the disk should be served with --read-only",
            Self::Inflight(InflightError::Mismatch(IdentityMismatch::Layer)) => {
                "check that this socket serves the right volume"
            }
            Self::Marker { .. } => "let the daemon's user write to that folder",
            Self::System(_) | Self::Inflight(InflightError::Io { .. } | InflightError::Map(_)) => {
                "check the daemon's limits for open files and memory"
            }
            Self::Displaced => "give each virtual machine its own volume",
            Self::DirtyLog(_) => "do without live migration",
            Self::ConfigRead { .. }
            | Self::Kick(_)
            | Self::Message { .. }
            | Self::Inflight(InflightError::Shape { .. } | InflightError::NotSealed) => {
                "use a hypervisor and options from docs/guide/virtual-machines.md"
            }
            Self::Inflight(_) | Self::Resubmit(_) | Self::Changed | Self::Ring(_) => return None,
        })
    }

    /// Formats the reason, its causes and the remedy as one line.
    fn line(&self) -> String {
        let causes = std::iter::successors(Some(self as &dyn error::Error), |&e| e.source());
        let reason = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
        match self.remedy() {
            Some(remedy) => format!("{reason}; {remedy}, then {BOOT_AGAIN}"),
            None => format!("{reason}; {BOOT_AGAIN}"),
        }
    }
}

/// The refusals of one socket.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<RefusalState>);

#[derive(Debug, Default)]
struct RefusalState {
    last: Option<String>,
    /// Whether a device has started since the last refusal.
    has_restarted: bool,
    warnings: Vec<(Instant, String)>,
}

impl RefusalState {
    /// Keeps `line`, and returns whether to log it.
    fn note(&mut self, line: &str, now: Instant) -> bool {
        self.last = Some(line.to_owned());
        self.has_restarted = false;
        self.warnings.retain(|(at, _)| now < *at + QUIET_PERIOD);
        let warns =
            self.warnings.len() < WARNINGS_MAX && self.warnings.iter().all(|(_, old)| old != line);
        if warns {
            self.warnings.push((now, line.to_owned()));
        }
        warns
    }
}

impl Refusals {
    pub(crate) fn report(&self, refusal: &FrontEndRefusal) {
        let line = refusal.line();
        let warns = self.0.lock().note(&line, clock::now());
        if warns {
            tracing::warn!(target: "controlpath", "the guest is not served: {line}");
        }
    }

    /// Records that a front end starts its first ring, because it is new, has reconnected, or its
    /// guest was reset.
    pub(crate) fn device_starts(&self) {
        self.0.lock().has_restarted = true;
    }

    /// Records that a ring is served. This clears the last refusal only if the device has restarted
    /// since, because the refusal may concern another of its rings.
    pub(crate) fn ring_is_served(&self) {
        let mut state = self.0.lock();
        if state.has_restarted {
            state.last = None;
        }
    }

    pub(crate) fn last(&self) -> Option<String> {
        self.0.lock().last.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_limited_but_the_last_reason_is_always_kept() {
        let mut state = RefusalState::default();
        let now = clock::now();
        assert_eq!((0..174).filter(|_| state.note("same", now)).count(), 1);
        assert_eq!((0..174).filter(|n| state.note(&n.to_string(), now)).count(), WARNINGS_MAX - 1);
        assert_eq!(state.last.as_deref(), Some("173"));
        assert!(state.note("same", now + QUIET_PERIOD));
    }

    #[test]
    fn only_a_new_start_that_is_served_clears_a_refusal() {
        let refusals = Refusals::default();
        refusals.device_starts();
        refusals.report(&FrontEndRefusal::Unshared);
        refusals.ring_is_served();
        refusals.device_starts();
        assert!(refusals.last().is_some());
        refusals.ring_is_served();
        assert_eq!(refusals.last(), None);
    }
}
