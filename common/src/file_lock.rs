//! Exclusive file locks between processes.
//!
//! A lock belongs to the open file, not to the process. A forked child shares all open files until
//! it execs, and a killed process keeps them until the kernel has torn it down. So a lock that was
//! just released can still look taken, and we retry briefly before giving up.

use std::fs::{File, TryLockError};
use std::time::Duration;

/// Long enough for a released lock to clear, short enough for an interactive command.
pub const BRIEF: Duration = Duration::from_millis(500);

const PAUSE: Duration = Duration::from_millis(10);

/// Locks `file` exclusively, blocking for up to about `limit`. Fails with
/// [`TryLockError::WouldBlock`] if the lock is still held, or with [`TryLockError::Error`] if the
/// file system fails.
pub fn take(file: &File, limit: Duration) -> Result<(), TryLockError> {
    let mut pauses = limit.as_millis() / PAUSE.as_millis();
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if pauses > 0 => std::thread::sleep(PAUSE),
            done => return done,
        }
        pauses -= 1;
    }
}
