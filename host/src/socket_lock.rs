//! A daemon's lock on its socket: a file next to the socket, which holds the daemon's client id.
//!
//! If the next daemon on the socket finds the lock free, it knows that its predecessor is dead. It
//! reuses the client id, so it need not wait for the takeover time even without a state file. The
//! attach epoch still rises, so the dead daemon's requests are fenced.
//!
//! ```text
//! SOCKET.client, mode 0600:   two lines: "ogee-client 1", and the id in 16 hexadecimal digits
//! ```
//!
//! Invariants: the client id is used only under the lock; foreign files are never modified; the
//! file stays while a volume may be attached.

use crate::error::{HostError, OnFile, Result};
use ogee_common::rng;
use ogee_os::files::{beside, folder_of, try_lock};
use rustix::fs::OFlags;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Appended to the socket's path.
const ENDING: &str = ".client";
/// First line of the file.
const MAGIC: &str = "ogee-client 1";
/// Larger than any valid lock file.
const FILE_BYTES_MAX: u64 = 8192;
/// Locking is retried because an exiting daemon may remove the file between our open and our lock.
const ATTEMPTS: u32 = 5;

/// A held lock.
#[derive(Debug)]
pub struct SocketLock {
    path: PathBuf,
    /// Holds the lock.
    file: File,
    is_new: bool,
    client: u64,
}

impl SocketLock {
    /// Locks `socket`. Fails with `ErrorKind::Conflict` if another process holds the lock or the
    /// file is not a lock file.
    pub fn take(socket: &Path) -> Result<Self> {
        let path = beside(socket, ENDING);
        let file = Self::lock(&path, socket)?;
        let found = Self::read(&file, &path)?;
        let client = found.unwrap_or_else(rng::nonzero_u64);
        if found.is_none() {
            let text = format!("{MAGIC}\n{client:016x}\n");
            file.write_all_at(text.as_bytes(), 0).on_file("write", &path)?;
        }
        Ok(Self { path, file, is_new: found.is_none(), client })
    }

    /// Adopts the lock file received in a hand-over. The lock stays held as long as either process
    /// has the file open.
    pub fn handed_over(socket: &Path, file: File, client: u64) -> Self {
        Self { path: beside(socket, ENDING), file, is_new: false, client }
    }

    /// The locked file, for a hand-over.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The client to attach as.
    pub fn client(&self) -> u64 {
        self.client
    }

    /// Removes the lock file after a failed attach, if this process created it. A file from an
    /// earlier daemon stays, because a volume may still be attached under its client id.
    pub fn not_attached(&self) {
        if self.is_new {
            self.released();
        }
    }

    /// Removes the file after a detach.
    pub fn released(&self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(target: "controlpath", file = %self.path.display(), %error, "lock file not removed");
        }
    }

    fn lock(path: &Path, socket: &Path) -> Result<File> {
        let in_use = || HostError::SocketInUse { socket: socket.to_owned() };
        if !folder_of(path).is_dir() {
            return Err(HostError::NoSocketFolder { socket: socket.to_owned() });
        }
        let flags = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or_default();
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(0o600).custom_flags(flags);
        for _ in 0..ATTEMPTS {
            let file = options.open(path).on_file("open", path)?;
            if !try_lock(&file, path)? {
                return Err(in_use());
            }
            let ours = file.metadata().on_file("look at", path)?;
            let is_ours = |now: fs::Metadata| (now.dev(), now.ino()) == (ours.dev(), ours.ino());
            if fs::symlink_metadata(path).is_ok_and(is_ours) {
                return Ok(file);
            }
        }
        Err(in_use())
    }

    /// Parses the file. Returns `None` if it is empty or ends before the client id.
    fn read(file: &File, path: &Path) -> Result<Option<u64>> {
        let mut text = String::new();
        file.take(FILE_BYTES_MAX).read_to_string(&mut text).on_file("read", path)?;
        if text.is_empty() {
            return Ok(None);
        }
        let mut lines = text.lines();
        if lines.next() != Some(MAGIC) {
            return Err(HostError::NotALockFile { path: path.to_owned() });
        }
        let id = lines.next().filter(|text| text.len() == 16);
        Ok(id.and_then(|text| u64::from_str_radix(text, 16).ok()).filter(|id| *id != 0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ogee_os::error::ErrorKind;

    #[test]
    fn a_dead_daemon_is_followed_as_the_same_client_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let live = SocketLock::take(&socket).expect("nobody else");
        let refused = SocketLock::take(&socket).expect_err("the first one lives");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        let client = live.client();
        drop(live); // as a kill does: the file stays, the lock goes
        let next = SocketLock::take(&socket).expect("the first one is dead");
        assert_eq!(next.client(), client);
        next.not_attached();
        drop(next);
        let next = SocketLock::take(&socket).expect("nobody else");
        assert_eq!(next.client(), client, "a failed start does not forget the dead one");
        next.released();
        assert_eq!(fs::read_dir(dir.path()).expect("the folder").count(), 0);
        SocketLock::take(&socket).expect("nobody else").not_attached();
        assert_eq!(
            fs::read_dir(dir.path()).expect("the folder").count(),
            0,
            "nothing is left of a failed first start"
        );
    }

    #[test]
    fn a_lock_that_is_handed_over_is_held_without_a_gap() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let old = SocketLock::take(&socket).expect("nobody else");
        let new = SocketLock::handed_over(
            &socket,
            old.file().try_clone().expect("a descriptor"),
            old.client(),
        );
        drop(old);
        assert_eq!(SocketLock::take(&socket).expect_err("it is held").kind(), ErrorKind::Conflict);
        let client = new.client();
        drop(new); // as a kill does
        assert_eq!(SocketLock::take(&socket).expect("nobody holds it").client(), client);
    }

    #[test]
    fn foreign_files_and_links_are_left_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let path = dir.path().join("s.client");
        fs::write(&path, "my notes\n").expect("a file");
        assert_eq!(SocketLock::take(&socket).expect_err("not ours").kind(), ErrorKind::Conflict);
        assert_eq!(fs::read_to_string(&path).expect("the file"), "my notes\n");
        fs::remove_file(&path).expect("the file");
        std::os::unix::fs::symlink(dir.path().join("elsewhere"), &path).expect("a link");
        SocketLock::take(&socket).expect_err("a link");
        assert!(!dir.path().join("elsewhere").exists());
        fs::remove_file(&path).expect("the link");
        fs::write(&path, "ogee-client 1\n0000000000000012").expect("a file");
        assert_eq!(SocketLock::take(&socket).expect("ours").client(), 0x12);
        fs::write(&path, "ogee-client 1\nvm").expect("a file");
        assert_ne!(SocketLock::take(&socket).expect("truncated").client(), 0);
    }
}
