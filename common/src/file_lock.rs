//! Locks of files that keep other processes out.
//!
//! A lock belongs to the open file, not to the process. A child that is being started shares all
//! open files until it runs its program, and a killed process keeps them until the kernel has taken
//! it apart. So a lock that was just given up can look taken for a moment, and whoever asks for one
//! waits a little before it believes that.

use std::fs::{File, TryLockError};
use std::time::Duration;

/// Long enough for what is described above, short enough for a person who waits.
pub const BRIEF: Duration = Duration::from_millis(500);

const PAUSE: Duration = Duration::from_millis(10);

/// Takes the exclusive lock of `file`, and tries for about `limit`. Blocks.
///
/// # Errors
/// [`TryLockError::WouldBlock`] when somebody else keeps it; [`TryLockError::Error`] when the file
/// system refuses.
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
