//! Replaces the socket behind a descriptor that another object owns.
//!
//! The `vhost` crate's handler keeps both its socket and the negotiated features private. So the
//! new daemon creates the handler on a socket pair, replays the negotiation, and then swaps in the
//! front end's connection (docs/adr/0015-upgrade-without-reconnection.md). Keep all other unsafe
//! code out of this module.
#![allow(unsafe_code)]

use rustix::io::{DupFlags, dup3};
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

/// A descriptor number whose socket may be replaced.
#[derive(Debug)]
pub(crate) struct FdSlot(RawFd);

impl FdSlot {
    /// Remembers the descriptor number of `socket` before it moves to its new owner.
    pub(crate) fn of(socket: &UnixStream) -> Self {
        Self(socket.as_raw_fd())
    }

    /// Makes the descriptor a duplicate of `by`. The caller must still hold the descriptor's owner
    /// and use it only on this thread. If dup3(2) fails, nothing changes.
    pub(crate) fn take(self, by: &UnixStream) -> io::Result<()> {
        // SAFETY: the descriptor is open because its owner, the handler built from the socket, is
        // alive. `ManuallyDrop` never closes it, so only the owner does. The owner expects a UNIX
        // stream socket and has one before and after. There is no concurrent use: the handler has
        // not been passed to its thread yet.
        let mut slot = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(self.0) });
        dup3(by.as_fd(), &mut slot, DupFlags::CLOEXEC).map_err(io::Error::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    #[test]
    fn the_owner_of_the_number_speaks_to_another_peer_and_closes_it_once() {
        let (mut owner, mut before) = UnixStream::pair().unwrap();
        let (by, mut after) = UnixStream::pair().unwrap();
        FdSlot::of(&owner).take(&by).unwrap();
        drop(by);
        owner.write_all(b"x").unwrap();
        let mut byte = [0];
        after.read_exact(&mut byte).unwrap();
        assert_eq!(byte, *b"x");
        assert_eq!(before.read(&mut byte).unwrap(), 0, "the old peer sees the end");
        drop(owner);
        assert_eq!(after.read(&mut byte).unwrap(), 0);
    }
}
