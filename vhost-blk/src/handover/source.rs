//! The old daemon's side of a hand-over once the new one is ready: pause, transfer the state, then
//! stop or resume.
//!
//! Runs on the server thread, which owns the connection, and takes a few milliseconds.
//! Invariant: after a failure the daemon serves as before; after a success it
//! never touches guest memory or the device again.

use crate::HandOverTimeouts;
use crate::backend::{Backend, FreezeError};
use crate::connection::Connection;
use crate::handover::HandOverRefusal;
use crate::handover::acceptor::{Acceptor, Successor, refuse};
use crate::handover::state::HandOverState;
use crate::handover::wire::{FrameKind, WireError, receive, send};
use crate::limits::VHOST_UPGRADE_STEP;
use crate::queue_phase::PhaseEvent;
use ogee_client::{AnyDevice, BlockDevice};
use ogee_common::clock;
use std::io;
use std::os::unix::net::UnixListener;
use std::sync::PoisonError;

#[derive(Debug, thiserror::Error)]
enum SourceError {
    /// The protocol thread is still handling a message.
    #[error("stop answering messages")]
    NotParked,
    /// An attach is in flight. It might still be granted if we abandoned it.
    #[error("leave the device: it is being attached")]
    Attaching,
    #[error("stop the rings: {0:?}")]
    NotStill(FreezeError),
    /// Out of file descriptors, or guest memory is lost.
    #[error("collect the state of the rings")]
    State(#[source] vhost::vhost_user::Error),
    #[error("duplicate descriptors")]
    Io(#[from] io::Error),
    /// The new daemon died, timed out, or rejected the state by exiting.
    #[error("talk to the new daemon")]
    Wire(#[from] WireError),
    #[error("unexpected message from the new daemon")]
    UnexpectedMessage,
}

impl SourceError {
    const fn refusal(&self) -> HandOverRefusal {
        match self {
            Self::NotParked => HandOverRefusal::FrontEndBusy,
            Self::NotStill(FreezeError::InFlight) => HandOverRefusal::InFlight,
            Self::Attaching => HandOverRefusal::Attaching,
            _ => HandOverRefusal::Failed,
        }
    }
}

/// Tries to hand over to `successor`. Returns true if this daemon must now exit.
pub(crate) fn hand_over(
    acceptor: &Acceptor,
    successor: &Successor<'_>,
    listener: &UnixListener,
    device: &AnyDevice,
    connection: Option<&Connection>,
) -> bool {
    let began = clock::now();
    let paused =
        connection.map_or(Ok(()), |connection| pause(connection, device, acceptor.timeouts));
    let given = paused.and_then(|()| offer(acceptor, successor, listener, connection));
    if let Err(error) = given {
        tracing::warn!(target: "controlpath", %error, source = ?std::error::Error::source(&error), stood = ?began.elapsed(),
            "hand-over failed; this daemon keeps serving");
        // If the protocol thread did not park, it may be stopping a ring. Do not thaw that ring.
        if let Some(connection) = connection.filter(|_| !matches!(error, SourceError::NotParked)) {
            connection.backend.thaw();
            connection.parking.release();
        }
        refuse(&successor.stream, error.refusal());
        return false;
    }
    if let Some(connection) = connection {
        let_go(&connection.backend);
        connection.parking.leave();
    }
    device.leave();
    match send(&successor.stream, FrameKind::Go, &[], &[]) {
        Ok(()) => {
            tracing::info!(target: "controlpath", stood = ?began.elapsed(), "handed over to another daemon")
        }
        Err(error) => tracing::error!(target: "controlpath", %error,
            "the new daemon exited during the hand-over: the hypervisor has to connect to the next one"),
    }
    true
}

fn pause(
    connection: &Connection,
    device: &AnyDevice,
    timeouts: HandOverTimeouts,
) -> Result<(), SourceError> {
    if !connection.parking.park(timeouts.step) {
        return Err(SourceError::NotParked);
    }
    connection.backend.freeze(timeouts).map_err(SourceError::NotStill)?;
    // No ring can start now, so no new attach can begin.
    if device.may_leave() { Ok(()) } else { Err(SourceError::Attaching) }
}

/// Sends the state and waits for `Accepted`.
fn offer(
    acceptor: &Acceptor,
    successor: &Successor<'_>,
    listener: &UnixListener,
    connection: Option<&Connection>,
) -> Result<(), SourceError> {
    let front_end = match connection {
        Some(connection) => {
            let handler = connection.handler.lock().unwrap_or_else(PoisonError::into_inner);
            let mut state = handler.state().map_err(SourceError::State)?;
            state.channel = connection.channel.duplicate()?;
            Some((connection.stream.try_clone()?, state))
        }
        None => None,
    };
    let state = HandOverState {
        listener: listener.try_clone()?,
        upgrades: acceptor.listener.try_clone()?,
        socket_lock: acceptor
            .terms
            .socket_lock
            .as_ref()
            .map(std::fs::File::try_clone)
            .transpose()?,
        front_end,
    };
    let encoded = state.encode();
    send(&successor.stream, FrameKind::State, &encoded.bytes, &encoded.files)?;
    let answer = receive(&successor.stream, acceptor.timeouts.message)?;
    if answer.kind == Some(FrameKind::Accepted) {
        Ok(())
    } else {
        Err(SourceError::UnexpectedMessage)
    }
}

/// Drops requests in flight and stops the queue loops. The new daemon resubmits the requests.
fn let_go(backend: &Backend) {
    backend.close(PhaseEvent::GiveUp);
    // The loops never block, so they exit promptly.
    while !backend.wait_idle(VHOST_UPGRADE_STEP) {}
}
