//! Accepts connections from daemons that want to take over, while the server keeps running.
//!
//! One thread of the old daemon listens on `PATH.sock.upgrade`. It lets one successor at a time
//! prepare and refuses others immediately. When the successor sends `Ready`, the server thread does
//! the rest (`source.rs`).
//!
//! ```text
//!          Hello is right                Ready                  the server's thread
//!   Free ──────────────────► Preparing ─────────► Ready(stream) ──────────────────► Giving
//!    ▲                           │ ends, is late                                      │ did not come about
//!    └───────────────────────────┴────────────────────────────────────────────────────┘
//! ```
//!
//! Invariants: this thread never touches the front end or a ring; users other than ours and root
//! get no reply; a silent peer blocks the thread for at most [`HandOverTimeouts::message`]; a successor
//! that never gets ready blocks others for at most `VHOST_UPGRADE_PREPARE`.

use crate::HandOverTimeouts;
use crate::handover::wire::{Frame, FrameKind, VERSION, receive, send};
use crate::handover::{HandOverRefusal, HandOverTerms, socket_beside, stranger};
use crate::limits::VHOST_UPGRADE_PREPARE;
use crate::server::{ServeError, VhostBlkConfig};
use crate::stop::{EventPair, new_event, wait_for_one};
use ogee_common::clock::{self, Instant};
use ogee_proto::unix_socket::BoundSocket;
use parking_lot::Mutex;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};

#[derive(Debug)]
enum SuccessorSlot {
    Free,
    Preparing,
    Ready(UnixStream),
    Giving,
}

#[derive(Debug)]
pub(crate) struct Acceptor {
    pub(crate) listener: UnixListener,
    pub(crate) terms: HandOverTerms,
    pub(crate) timeouts: HandOverTimeouts,
    /// Number of queues, and entries per ring.
    shape: (u16, u16),
    slot: Mutex<SuccessorSlot>,
    ready: EventPair,
    end: EventPair,
    socket: BoundSocket,
}

/// A daemon that is ready to take over. Dropping it frees the slot for another.
#[derive(Debug)]
pub(crate) struct Successor<'a> {
    pub(crate) stream: UnixStream,
    acceptor: &'a Acceptor,
}

impl Drop for Successor<'_> {
    fn drop(&mut self) {
        *self.acceptor.slot.lock() = SuccessorSlot::Free;
    }
}

fn failed(source: io::Error) -> ServeError {
    ServeError::Io { verb: "prepare for a hand-over", source }
}

fn events() -> Result<(EventPair, EventPair), ServeError> {
    Ok((new_event().map_err(failed)?, new_event().map_err(failed)?))
}

impl Acceptor {
    /// Listens on the hand-over socket.
    pub(crate) fn bind(config: &VhostBlkConfig, terms: HandOverTerms) -> Result<Self, ServeError> {
        let events = events()?;
        let (socket, listener) = BoundSocket::bind(&socket_beside(&config.socket), Some(0o600))?;
        listener.set_nonblocking(true).map_err(failed)?;
        Ok(Self::new(config, terms, (listener, socket), events))
    }

    /// Adopts the old daemon's listener. On failure, the socket file stays in place.
    pub(crate) fn adopt(
        config: &VhostBlkConfig,
        terms: HandOverTerms,
        listener: UnixListener,
    ) -> Result<Self, ServeError> {
        let events = events()?;
        listener.set_nonblocking(true).map_err(failed)?;
        let socket = BoundSocket::adopt(&socket_beside(&config.socket))?;
        Ok(Self::new(config, terms, (listener, socket), events))
    }

    fn new(
        config: &VhostBlkConfig,
        terms: HandOverTerms,
        (listener, socket): (UnixListener, BoundSocket),
        (ready, end): (EventPair, EventPair),
    ) -> Self {
        let shape = (config.num_queues, config.queue_size);
        Self {
            listener,
            terms,
            timeouts: config.hand_over_timeouts,
            shape,
            slot: Mutex::new(SuccessorSlot::Free),
            ready,
            end,
            socket,
        }
    }

    /// Becomes readable when a successor is ready.
    pub(crate) fn ready_event(&self) -> &dyn AsRawFd {
        &self.ready.0
    }

    /// Takes the successor that is ready, if any.
    pub(crate) fn successor(&self) -> Option<Successor<'_>> {
        // Reset the event before checking the slot. It may not be set.
        let _ = self.ready.0.consume();
        let mut slot = self.slot.lock();
        match std::mem::replace(&mut *slot, SuccessorSlot::Giving) {
            SuccessorSlot::Ready(stream) => Some(Successor { stream, acceptor: self }),
            other => {
                *slot = other;
                None
            }
        }
    }

    /// Stops [`Acceptor::run`], even if it has not started yet.
    pub(crate) fn end(&self) {
        if let Err(error) = self.end.1.notify() {
            tracing::error!(target: "controlpath", %error, "end of hand-overs not signalled");
        }
    }

    /// Keeps the socket file, which now belongs to another daemon.
    pub(crate) fn leave(self) {
        self.socket.leave();
    }

    /// Accepts successors until [`Acceptor::end`].
    pub(crate) fn run(&self, queues_in_use: impl Fn() -> usize) {
        let mut preparing: Option<(UnixStream, Instant)> = None;
        loop {
            let left =
                preparing.as_ref().map(|(_, until)| until.saturating_duration_since(clock::now()));
            // Check the preparing successor before the listener: if it exited, its slot is free.
            let mut wanted: Vec<&dyn AsRawFd> = vec![&self.end.0];
            wanted.extend(preparing.as_ref().map(|(stream, _)| stream as &dyn AsRawFd));
            wanted.push(&self.listener);
            let peer = wanted.len() - 1;
            match wait_for_one(&wanted, left) {
                Ok(Some(0)) => return,
                Ok(Some(at)) if at == peer => {
                    if let Some(stream) = self.accept()
                        && let Some(welcome) = self.greet(stream, queues_in_use())
                    {
                        preparing = Some((welcome, clock::now() + VHOST_UPGRADE_PREPARE));
                    }
                }
                Ok(Some(_)) => self.hear(preparing.take()),
                Ok(None) => {
                    tracing::warn!(target: "controlpath", limit = ?VHOST_UPGRADE_PREPARE, "timed out waiting for the new daemon to get ready");
                    preparing = None;
                    *self.slot.lock() = SuccessorSlot::Free;
                }
                Err(error) => {
                    tracing::error!(target: "controlpath", %error, source = ?std::error::Error::source(&error), "upgrades are no longer possible");
                    return;
                }
            }
        }
    }

    fn accept(&self) -> Option<UnixStream> {
        let stream = match self.listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(target: "controlpath", %error, "peer gone");
                return None;
            }
        };
        match stream.set_nonblocking(false).and_then(|()| stranger(&stream)) {
            Ok(None) => Some(stream),
            Ok(Some(uid)) => {
                tracing::warn!(target: "controlpath", uid, "refused a hand-over to another user");
                None
            }
            Err(error) => {
                tracing::warn!(target: "controlpath", %error, "refused a hand-over to an unidentified peer");
                None
            }
        }
    }

    /// Handles a peer's `Hello`. Returns the stream if the peer may prepare.
    fn greet(&self, stream: UnixStream, queues_in_use: usize) -> Option<UnixStream> {
        let hello = match receive(&stream, self.timeouts.message) {
            Ok(hello) => hello,
            Err(error) => {
                tracing::debug!(target: "controlpath", %error, "peer said nothing");
                return None;
            }
        };
        if let Err(refusal) = self.judge(&hello) {
            tracing::warn!(target: "controlpath", %refusal, version = hello.version, "refused a hand-over");
            refuse(&stream, refusal);
            return None;
        }
        let queues = u16::try_from(queues_in_use).unwrap_or(u16::MAX);
        let HandOverTerms { client, volume, .. } = self.terms;
        let welcome =
            [&client.to_le_bytes()[..], &volume.to_le_bytes(), &queues.to_le_bytes()].concat();
        match send(&stream, FrameKind::Welcome, &welcome, &[]) {
            Ok(()) => {
                tracing::info!(target: "controlpath", "another daemon is preparing to take over");
                Some(stream)
            }
            Err(error) => {
                tracing::debug!(target: "controlpath", %error, "peer gone");
                *self.slot.lock() = SuccessorSlot::Free;
                None
            }
        }
    }

    /// Checks whether a peer may take over, and if so reserves the slot for it.
    fn judge(&self, hello: &Frame) -> Result<(), HandOverRefusal> {
        if hello.version != VERSION || hello.kind != Some(FrameKind::Hello) {
            return Err(HandOverRefusal::Version);
        }
        let (shape, subject) = hello.body.split_at_checked(4).ok_or(HandOverRefusal::Version)?;
        if shape != shape_bytes(self.shape) {
            return Err(HandOverRefusal::OtherShape);
        }
        if subject != self.terms.subject.as_bytes() {
            return Err(HandOverRefusal::OtherSubject);
        }
        let mut slot = self.slot.lock();
        if matches!(*slot, SuccessorSlot::Free) {
            *slot = SuccessorSlot::Preparing;
            Ok(())
        } else {
            Err(HandOverRefusal::Busy)
        }
    }

    /// Handles a message or a disconnect from the preparing successor.
    fn hear(&self, preparing: Option<(UnixStream, Instant)>) {
        let Some((stream, _)) = preparing else { return };
        let heard = receive(&stream, self.timeouts.message);
        if matches!(&heard, Ok(frame) if frame.kind == Some(FrameKind::Ready)) {
            *self.slot.lock() = SuccessorSlot::Ready(stream);
            if let Err(error) = self.ready.1.notify() {
                tracing::error!(target: "controlpath", %error, "hand-over not signalled");
            }
            return;
        }
        tracing::warn!(target: "controlpath", ?heard, "a daemon that wanted to take over did not get ready");
        *self.slot.lock() = SuccessorSlot::Free;
    }
}

/// Encodes the number of queues and the ring size for `Hello`.
pub(crate) fn shape_bytes((num_queues, queue_size): (u16, u16)) -> [u8; 4] {
    let [a, b] = num_queues.to_le_bytes();
    let [c, d] = queue_size.to_le_bytes();
    [a, b, c, d]
}

pub(crate) fn refuse(stream: &UnixStream, refusal: HandOverRefusal) {
    if let Err(error) = send(stream, FrameKind::Refused, &refusal.code().to_le_bytes(), &[]) {
        tracing::debug!(target: "controlpath", %error, "failed to send the refusal");
    }
}
