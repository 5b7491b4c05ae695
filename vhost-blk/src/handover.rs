//! Hands a running daemon's work to a new daemon. The front end does not reconnect, so the guest
//! does not notice the upgrade.
//!
//! The old daemon listens on a second socket, `PATH.sock.upgrade` (mode 0600), and accepts only its
//! own user and root. The new daemon does all slow preparation first, so the rings pause only
//! briefly:
//!
//! ```text
//!  new                                                   old
//!   │ Hello: what it is going to serve                    │ serves
//!   ├────────────────────────────────────────────────────►│
//!   │                         Welcome: client, queues     │ (or Refused: another version, device or shape; another upgrade)
//!   │◄────────────────────────────────────────────────────┤
//!   │ reaches the cluster, starts threads, connects       │ serves
//!   │ Ready                                               │
//!   ├────────────────────────────────────────────────────►│ parks its protocol thread, stops its rings
//!   │          State: sockets, descriptors, ring states   │ (or Refused: not now)
//!   │◄────────────────────────────────────────────────────┤ stands still
//!   │ maps memory, checks everything                      │
//!   │ Accepted                                            │
//!   ├────────────────────────────────────────────────────►│ drops what is in flight, sends no IO any more
//!   │                         Go                          │
//!   │◄────────────────────────────────────────────────────┤ ends, exit code 0
//!   │ attaches (higher epoch), starts the rings           ╵
//! ```
//!
//! Invariants:
//! - Only one process at a time writes guest memory or the volume. The new daemon writes neither
//!   before `Accepted`, and the old daemon writes neither after it.
//! - Until it receives `Accepted`, the old daemon resumes if the new one dies, refuses or times
//!   out. Its requests keep running on the device during the pause; only their replies are held
//!   back (`queue_phase.rs`).
//! - After `Accepted` the old daemon never resumes. If the new one fails, the front end must
//!   reconnect, as after any crash.
//! - Requests still in flight are recorded in the in-flight memory. The new daemon resubmits them
//!   under its higher attach epoch, as after a kill, which fences stale copies
//!   (docs/adr/0011-in-flight-requests.md). Without in-flight memory, the old daemon completes all
//!   requests first or refuses the hand-over.
//! - At most one upgrade runs at a time. The old daemon refuses unknown messages and keeps serving.
//!
//! Design and failure cases: docs/adr/0015-upgrade-without-reconnection.md. Attaching the volume
//! and managing processes are left to the caller.

pub(crate) mod acceptor;
mod exchange;
pub(crate) mod source;
pub(crate) mod state;
pub(crate) mod target;
pub(crate) mod wire;

use crate::limits::{VHOST_UPGRADE_ACCEPT, VHOST_UPGRADE_STEP};
use ogee_proto::unix_socket::SocketError;
use rustix::process::geteuid;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The drain time if the front end has no in-flight memory, so that requests cannot be resubmitted.
const VHOST_UPGRADE_DRAIN_UNRECORDED: Duration = Duration::from_millis(500);

/// When one of these expires, the running daemon cancels the hand-over and keeps serving.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandOverTimeouts {
    /// For each of its own threads to pause.
    pub step: Duration,
    /// For requests in flight to complete, if the front end keeps no in-flight memory.
    pub drain: Duration,
    /// For each message of the new daemon.
    pub message: Duration,
}

impl Default for HandOverTimeouts {
    /// Short enough to protect a guest's latency. They expire on an overloaded machine, so a build
    /// with test hooks takes all three from `OGEE_TEST_HAND_OVER_SECONDS`.
    fn default() -> Self {
        if ogee_common::TEST_HOOKS
            && let Ok(seconds) = std::env::var("OGEE_TEST_HAND_OVER_SECONDS")
        {
            let timeout = Duration::from_secs(seconds.parse().expect("the test sets a number"));
            return Self { step: timeout, drain: timeout, message: timeout };
        }
        Self {
            step: VHOST_UPGRADE_STEP,
            drain: VHOST_UPGRADE_DRAIN_UNRECORDED,
            message: VHOST_UPGRADE_ACCEPT,
        }
    }
}

/// What a daemon passes to its successor, besides sockets and rings.
#[derive(Debug)]
pub struct HandOverTerms {
    /// Describes what is served and how. A successor must present the same string.
    pub subject: String,
    /// The id of the client that has the volume attached, or 0. Sent before the rings pause.
    pub client: u64,
    /// The volume's id, which survives renames, or 0. Sent with `client`.
    pub volume: u64,
    /// The lock file that guards the socket. The lock travels with the descriptor.
    pub socket_lock: Option<File>,
}

/// Why the running daemon refused a hand-over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HandOverRefusal {
    /// The protocol versions differ.
    #[error("it speaks another version of the hand-over protocol")]
    Version,
    /// Another daemon is taking over.
    #[error("another daemon is taking over")]
    Busy,
    /// The daemons serve different devices or use different options.
    #[error("it serves something else, or with other options")]
    OtherSubject,
    /// The number of queues or ring entries differs.
    #[error("it has a different number of queues")]
    OtherShape,
    /// The running daemon did not finish handling a front-end message in time.
    #[error("the hypervisor is waiting for its reply")]
    FrontEndBusy,
    /// Requests did not complete in time, and the front end keeps no in-flight memory.
    #[error("requests in flight do not complete, and the hypervisor keeps no in-flight memory")]
    InFlight,
    /// The running daemon had an internal error; see its log.
    #[error("it failed; see its log")]
    Failed,
    /// The running daemon is attaching the volume for a guest that just arrived.
    #[error("it is attaching the volume for a guest that has just arrived")]
    Attaching,
    /// A reason that this build does not know.
    #[error("unknown reason")]
    Unknown(u16),
}

impl HandOverRefusal {
    const fn code(self) -> u16 {
        match self {
            Self::Version => 1,
            Self::Busy => 2,
            Self::OtherSubject => 3,
            Self::OtherShape => 4,
            Self::FrontEndBusy => 5,
            Self::InFlight => 6,
            Self::Failed => 7,
            Self::Attaching => 8,
            Self::Unknown(code) => code,
        }
    }

    fn of(code: u16) -> Self {
        let known = [
            Self::Version,
            Self::Busy,
            Self::OtherSubject,
            Self::OtherShape,
            Self::FrontEndBusy,
            Self::InFlight,
            Self::Failed,
            Self::Attaching,
        ];
        known.into_iter().find(|refusal| refusal.code() == code).unwrap_or(Self::Unknown(code))
    }
}

/// Why a hand-over failed. The running daemon keeps serving, except after [`HandOverError::NoGo`].
#[derive(Debug, thiserror::Error)]
pub enum HandOverError {
    /// The running daemon refused.
    #[error("the running daemon keeps serving: {0}")]
    Refused(HandOverRefusal),
    /// The protocol versions differ.
    #[error(
        "the running daemon speaks version {theirs} of the hand-over protocol, this one {}",
        wire::VERSION
    )]
    Version {
        /// The running daemon's version.
        theirs: u16,
    },
    /// The running daemon belongs to another user.
    #[error("the daemon at {path} belongs to another user ({uid})")]
    OtherUser {
        /// The socket.
        path: PathBuf,
        /// The running daemon's user.
        uid: u32,
    },
    /// The hand-over socket failed.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The configuration is invalid, or the server could not be set up.
    #[error(transparent)]
    Serve(#[from] crate::server::ServeError),
    /// A message was not sent or received.
    #[error("talk to the running daemon")]
    Wire(#[from] wire::WireError),
    /// The caller stopped this daemon before it took anything over.
    #[error("stopped; the running daemon keeps serving")]
    Stopped,
    /// The running daemon sent an unexpected message.
    #[error("unexpected message from the running daemon")]
    UnexpectedMessage,
    /// The transferred state is malformed.
    #[error(transparent)]
    State(#[from] state::StateError),
    /// This daemon cannot adopt the state that the front end negotiated.
    #[error("resume the hypervisor's connection")]
    FrontEnd(#[source] vhost::vhost_user::Error),
    /// The running daemon paused its rings but did not confirm that it stopped its IO. It may have
    /// stopped, so the caller must not rely on it to resume.
    #[error("the running daemon did not confirm the hand-over; it may or may not still serve")]
    NoGo(#[source] wire::WireError),
    /// A system call failed.
    #[error("{verb}")]
    Io {
        /// The operation that failed.
        verb: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

fn io_error(verb: &'static str) -> impl FnOnce(io::Error) -> HandOverError {
    move |source| HandOverError::Io { verb, source }
}

/// Returns the path of the hand-over socket for a daemon's socket.
pub(crate) fn socket_beside(socket: &Path) -> PathBuf {
    let mut name = socket.as_os_str().to_owned();
    name.push(".upgrade");
    PathBuf::from(name)
}

/// Returns the peer's uid if it is neither ours nor root.
fn stranger(stream: &UnixStream) -> io::Result<Option<u32>> {
    let uid = rustix::net::sockopt::socket_peercred(stream)?.uid;
    Ok((uid != geteuid() && !uid.is_root()).then(|| uid.as_raw()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_survive_the_wire() {
        for code in 0..20 {
            let refusal = HandOverRefusal::of(code);
            assert_eq!(refusal.code(), code);
            assert_eq!(matches!(refusal, HandOverRefusal::Unknown(_)), !(1..=8).contains(&code));
            assert!(!refusal.to_string().is_empty());
        }
    }

    #[test]
    fn this_user_is_no_stranger() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        assert_eq!(stranger(&ours).unwrap(), None);
        assert_eq!(socket_beside(Path::new("/run/vm1.sock")), Path::new("/run/vm1.sock.upgrade"));
    }
}
