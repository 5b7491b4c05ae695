//! Parks the protocol thread between two front-end messages, for a hand-over.
//!
//! While the thread is parked, no message is partly read or being handled, and the thread that
//! parked it owns the handler.
//!
//! ```text
//!             ask                  seen by the thread              release
//!   Driving ───────► Asked ──────────────────────────► Parked ───────────────► Driving
//!      ▲               │ not in time                     │ leave
//!      └───────────────┘                                 └───────► Left
//! ```
//!
//! Invariants: only one thread calls `park`; a thread that has exited never counts as parked; new
//! messages wait in the socket.

use crate::stop::{EventPair, new_event};
use parking_lot::{Condvar, Mutex};
use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;
use vmm_sys_util::poll::PollContext;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParkingState {
    Driving,
    Asked,
    Parked,
    Left,
}

/// What the thread does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProtocolStep {
    /// A message arrived, or the connection closed.
    Message,
    /// Another process took over the connection.
    Leave,
}

#[derive(Debug)]
pub(crate) struct Parking {
    state: Mutex<ParkingState>,
    changed: Condvar,
    spec: EventPair,
}

const STREAM: u32 = 0;
const WISH: u32 = 1;

impl Parking {
    pub(crate) fn new() -> io::Result<Self> {
        let spec = new_event()?;
        Ok(Self { state: Mutex::new(ParkingState::Driving), changed: Condvar::new(), spec })
    }

    /// Called by the protocol thread: waits for the next message on `stream`, and parks on request.
    pub(crate) fn next(&self, stream: &UnixStream) -> io::Result<ProtocolStep> {
        let poll = PollContext::new()?;
        poll.add(stream, STREAM)?;
        poll.add(&self.spec.0, WISH)?;
        loop {
            let mut message = false;
            let mut asked = false;
            match poll.wait() {
                Ok(events) => events.iter().for_each(|event| match event.token() {
                    WISH => asked = true,
                    _ => message = true,
                }),
                Err(error) if error.errno() == rustix::io::Errno::INTR.raw_os_error() => continue,
                Err(error) => return Err(error.into()),
            }
            if asked && self.park_here() == ParkingState::Left {
                return Ok(ProtocolStep::Leave);
            }
            if message {
                return Ok(ProtocolStep::Message);
            }
        }
    }

    /// Parks if the request is still pending. Returns the state after waking.
    fn park_here(&self) -> ParkingState {
        // The event may already have been consumed.
        let _ = self.spec.0.consume();
        let mut state = self.state.lock();
        if *state == ParkingState::Asked {
            *state = ParkingState::Parked;
            self.changed.notify_all();
        }
        self.changed.wait_while(&mut state, |state| *state == ParkingState::Parked);
        *state
    }

    /// Parks the protocol thread. Returns false if it does not park within `limit`.
    pub(crate) fn park(&self, limit: Duration) -> bool {
        *self.state.lock() = ParkingState::Asked;
        if self.spec.1.notify().is_err() {
            *self.state.lock() = ParkingState::Driving;
            return false;
        }
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| *state == ParkingState::Asked, limit);
        if *state == ParkingState::Parked {
            return true;
        }
        *state = ParkingState::Driving;
        false
    }

    /// Resumes the parked thread.
    pub(crate) fn release(&self) {
        self.end_parking(ParkingState::Driving);
    }

    /// Makes the parked thread exit without closing the connection.
    pub(crate) fn leave(&self) {
        self.end_parking(ParkingState::Left);
    }

    fn end_parking(&self, state: ParkingState) {
        *self.state.lock() = state;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_test_support::wait::WATCHDOG;
    use std::io::Write;

    #[test]
    fn a_parked_thread_begins_no_message_until_it_is_released() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let parking = Parking::new().unwrap();
        assert!(!parking.park(Duration::from_millis(1)), "there is no thread");
        std::thread::scope(|scope| {
            let thread =
                scope.spawn(|| (parking.next(&ours).unwrap(), parking.next(&ours).unwrap()));
            assert!(parking.park(WATCHDOG));
            theirs.write_all(b"message").unwrap();
            assert!(!thread.is_finished());
            parking.release();
            // The message was not read, so the second wait ends too, unless it is parked first.
            assert_eq!(thread.join().unwrap(), (ProtocolStep::Message, ProtocolStep::Message));
        });
    }

    #[test]
    fn a_parked_thread_may_be_sent_away() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let parking = Parking::new().unwrap();
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| parking.next(&ours).unwrap());
            assert!(parking.park(WATCHDOG));
            parking.leave();
            assert_eq!(thread.join().unwrap(), ProtocolStep::Leave);
        });
        assert!(!parking.park(Duration::from_millis(1)), "it is gone");
    }
}
