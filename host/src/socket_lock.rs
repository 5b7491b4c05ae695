//! A daemon's lock on its socket: a file next to the socket that holds the client id under
//! which the daemon attached its volume.
//!
//! The MDS keeps a killed daemon's attach for a few seconds, which would stall the guest. The next
//! daemon on the socket finds the lock free, so it knows that its predecessor is dead. It attaches
//! as the same client, which the MDS grants immediately. The attach epoch still rises, so the dead
//! daemon's requests are fenced.
//!
//! ```text
//! PATH.sock.client, mode 0600:   ogee-client 1 / volume / id / volume's number / named / attaches FIRST LAST / guest MARK
//! (one line each; numbers have 16 hexadecimal digits)
//! ```
//!
//! The volume's number shows whether the name still refers to the volume that the guest has
//! requests in flight for. Only single-volume daemons write it (`vhost/single.rs`).
//!
//! `named` means that every guest on this socket has its volume's identity in its in-flight memory,
//! so the server can refuse a guest that reconnects to a different volume. A volume recreated under
//! the old name can then be served immediately. Without this line it is refused, because an NBD
//! client, which has no identity, may be waiting.
//!
//! `attaches` is the range of this socket's attach epochs during which no other client wrote the
//! volume or rolled it back. A waiting guest may resume if it was served within that range
//! ([`ogee_vhost_blk::Identity`]).
//!
//! `guest` is the process that connected last (`process.rs`). While it runs, it may reconnect.
//!
//! Invariants: the client id is used only under the lock and for the volume it was written for;
//! foreign files are never modified; the file stays while the volume may be attached, and is
//! removed once the volume is detached and no guest is waiting.

use crate::error::{HostError, OnFile, OrFailure, Result};
use ogee_common::id::VolumeId;
use ogee_common::rng;
use ogee_os::files::{beside, folder_of, try_lock};
use ogee_os::process;
use rustix::fs::OFlags;
use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// Appended to the socket's path.
const ENDING: &str = ".client";
/// First line of the file.
const MAGIC: &str = "ogee-client 1";
const NAMED: &str = "named";
const ATTACHES: &str = "attaches ";
const GUEST: &str = "guest ";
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
    contents: LockFileContents,
}

/// How a daemon relates to its predecessor on the socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follows {
    /// There was no predecessor, or it served the same volume.
    Itself,
    /// The predecessor served a different volume, so [`SocketLock::client`] has changed.
    Another,
}

/// What a lock file says.
#[derive(Debug, Default)]
struct LockFileContents {
    /// The volume name that the daemon was started with.
    volume: String,
    client: u64,
    volume_id: Option<VolumeId>,
    /// Whether every guest that may reconnect carries its volume's identity.
    is_named: bool,
    /// See [`SocketLock::attaches`].
    attaches: Option<(u64, u64)>,
    /// The process that connected last.
    guest: Option<String>,
}

impl SocketLock {
    /// Locks `socket` for a daemon that will attach `volume`. Fails with `ErrorKind::Conflict`
    /// if another process holds the lock or the file is not a lock file.
    pub fn take(socket: &Path, volume: &str) -> Result<Self> {
        let path = beside(socket, ENDING);
        let file = Self::lock(&path, socket)?;
        let found = Self::read(&file, &path)?;
        let is_new = found.is_none();
        let is_named = found.as_ref().is_none_or(|found| found.is_named);
        let same = found.filter(|found| found.volume == volume);
        let is_same = same.is_some();
        let contents = same.unwrap_or_else(|| {
            let volume = volume.to_owned();
            let client = rng::nonzero_u64();
            LockFileContents { volume, client, is_named, ..LockFileContents::default() }
        });
        let lock = Self { path, file, is_new, contents };
        if !is_same {
            lock.write()?;
        }
        Ok(lock)
    }

    /// Records the id of the volume that this daemon will serve. Fails with `ErrorKind::Conflict`
    /// if the predecessor served a different volume under this name, and a guest without an
    /// identity may still be waiting for it.
    pub fn identify(&mut self, volume_id: VolumeId) -> Result<Follows> {
        let contents = &mut self.contents;
        let follows = match contents.volume_id {
            Some(before) if before == volume_id => return Ok(Follows::Itself),
            None => Follows::Itself,
            // The old client id may still have the other volume attached. Let that expire.
            Some(_) if contents.is_named => {
                contents.client = rng::nonzero_u64();
                Follows::Another
            }
            Some(before) => {
                return Err(HostError::LockOfOtherVolume {
                    volume: contents.volume.clone(),
                    now: volume_id,
                    was: before,
                    path: self.path.clone(),
                });
            }
        };
        contents.volume_id = Some(volume_id);
        contents.attaches = None;
        contents.guest = None;
        self.save()?;
        Ok(follows)
    }

    /// The range of attach epochs under which a waiting guest may have been served, if known.
    pub fn attaches(&self) -> Option<(u64, u64)> {
        self.contents.attaches
    }

    /// Saves a new value for [`SocketLock::attaches`].
    pub fn attached(&mut self, attaches: Option<(u64, u64)>) -> Result<()> {
        self.contents.attaches = attaches;
        self.save()
    }

    /// Records `pid` as the most recent front end.
    pub(crate) fn serves(&mut self, pid: u32) -> Result<()> {
        self.contents.guest = process::mark(pid);
        self.save()
    }

    /// Whether the most recent front end is known to be still running.
    pub(crate) fn guest_runs(&self) -> bool {
        self.contents.guest.as_deref().is_some_and(process::runs)
    }

    /// Overwrites the file in place. The leading lines keep their length and rarely change, so a
    /// crash during the write loses nothing.
    fn save(&self) -> Result<()> {
        let failed = |e| HostError::file("write", &self.path, e);
        let mut text = self.text();
        if let Some(volume_id) = self.contents.volume_id {
            text += &format!("{:016x}\n", volume_id.0);
        }
        if self.contents.is_named {
            text += &format!("{NAMED}\n");
        }
        if let Some((first, last)) = self.contents.attaches {
            text += &format!("{ATTACHES}{first:016x} {last:016x}\n");
        }
        if let Some(guest) = &self.contents.guest {
            text += &format!("{GUEST}{guest}\n");
        }
        self.file.write_all_at(text.as_bytes(), 0).map_err(failed)?;
        self.file.set_len(text.len() as u64).map_err(failed)
    }

    /// Like [`SocketLock::identify`], but always refuses a name that now refers to a different
    /// volume. NBD needs this: the protocol has no volume identity, and the kernel reconnects by
    /// itself.
    pub fn identify_nameless(&mut self, volume_id: VolumeId) -> Result<()> {
        self.contents.is_named = false;
        self.identify(volume_id).map(drop)
    }

    /// Adopts the lock file received in a hand-over. The lock stays held as long as either process
    /// has the file open.
    pub fn handed_over(socket: &Path, volume: &str, file: File, client: u64) -> Result<Self> {
        let path = beside(socket, ENDING);
        let found = Self::read(&file, &path)?;
        let volume = volume.to_owned();
        let found = found.unwrap_or_default();
        Ok(Self {
            path,
            file,
            is_new: false,
            contents: LockFileContents { volume, client, ..found },
        })
    }

    /// Reads [`SocketLock::attaches`] of the daemon that serves `socket`, without taking the lock.
    pub fn attaches_beside(socket: &Path) -> Option<(u64, u64)> {
        let path = beside(socket, ENDING);
        Self::read(&File::open(&path).ok()?, &path).ok()??.attaches
    }

    /// Duplicates the locked file's descriptor for a hand-over.
    pub fn file(&self) -> Result<File> {
        self.file.try_clone().or_failure("duplicate the lock")
    }

    /// The recorded volume id, if any. Until [`SocketLock::identify`], this is the predecessor's.
    pub fn served_before(&self) -> Option<VolumeId> {
        self.contents.volume_id
    }

    /// The client to attach as.
    pub fn client(&self) -> u64 {
        self.contents.client
    }

    /// Cleans up after a failed attach. Keeps a predecessor's file, as it may still be attached.
    pub fn not_attached(&self) {
        if self.is_new {
            self.released();
        }
    }

    /// Removes the file after a detach, unless a guest is waiting for the next daemon. `guest` says
    /// whether a guest was still connected at the end, or is `None` if none ever connected.
    pub fn released_by_guest(&self, guest: Option<bool>) {
        // If no guest connected, a predecessor's guest may still be waiting.
        if !guest.unwrap_or(!self.is_new) {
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
    fn read(mut file: &File, path: &Path) -> Result<Option<LockFileContents>> {
        let mut text = String::new();
        let failed = |e| HostError::file("read", path, e);
        file.rewind().map_err(failed)?;
        file.take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(failed)?;
        file.rewind().map_err(failed)?;
        if text.is_empty() {
            return Ok(None);
        }
        let mut lines = text.lines();
        if lines.next() != Some(MAGIC) {
            return Err(HostError::NotALockFile { path: path.to_owned() });
        }
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let volume = lines.next();
        let client = lines.next().and_then(hex).filter(|id| *id != 0);
        // If the file is truncated here, its writer died before attaching.
        let (Some(volume), Some(client)) = (volume, client) else { return Ok(None) };
        // Ignore a truncated number.
        let volume_id = lines.next().filter(|text| text.len() == 16).and_then(hex).map(VolumeId);
        let rest: Vec<_> = lines.filter(|_| volume_id.is_some()).collect();
        let attaches = rest.iter().find_map(|line| line.strip_prefix(ATTACHES)?.split_once(' '));
        let attaches = attaches.filter(|(_, last)| last.len() == 16);
        Ok(Some(LockFileContents {
            volume: volume.to_owned(),
            client,
            volume_id,
            is_named: rest.contains(&NAMED),
            attaches: attaches.and_then(|(first, last)| hex(first).zip(hex(last))),
            guest: rest.iter().find_map(|line| line.strip_prefix(GUEST)).map(str::to_owned),
        }))
    }

    fn write(&self) -> Result<()> {
        let failed = |e| HostError::file("write", &self.path, e);
        self.file.set_len(0).map_err(failed)?;
        (&self.file).write_all(self.text().as_bytes()).map_err(failed)
    }

    fn text(&self) -> String {
        format!("{MAGIC}\n{}\n{:016x}\n", self.contents.volume, self.contents.client)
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
        let live = SocketLock::take(&socket, "vm1").expect("nobody else");
        let refused = SocketLock::take(&socket, "vm1").expect_err("the first one lives");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        let client = live.client();
        drop(live); // as a kill does: the file stays, the lock goes
        let next = SocketLock::take(&socket, "vm1").expect("the first one is dead");
        assert_eq!(next.client(), client);
        next.not_attached();
        drop(next);
        let next = SocketLock::take(&socket, "vm1").expect("nobody else");
        assert_eq!(next.client(), client, "a failed start does not forget the dead one");
        drop(next);
        let other = SocketLock::take(&socket, "vm2").expect("nobody else");
        assert_ne!(other.client(), client, "another volume, another client");
        other.released();
        assert_eq!(fs::read_dir(dir.path()).expect("the folder").count(), 0);
        SocketLock::take(&socket, "vm1").expect("nobody else").not_attached();
        assert_eq!(
            fs::read_dir(dir.path()).expect("the folder").count(),
            0,
            "nothing is left of a failed first start"
        );
    }

    #[test]
    fn a_name_that_means_another_volume_is_not_followed() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let path = dir.path().join("s.client");
        fs::write(&path, "ogee-client 1\nvm1\n12").expect("a file without the line `named`");
        let mut next = SocketLock::take(&socket, "vm1").expect("nobody else");
        next.identify(VolumeId(7)).expect("it did not say which volume");
        next.identify(VolumeId(7)).expect("once more");
        drop(next); // as a kill does
        assert_eq!(
            fs::read_to_string(&path).expect("the file"),
            "ogee-client 1\nvm1\n0000000000000012\n0000000000000007\n"
        );
        let mut next = SocketLock::take(&socket, "vm1").expect("the first one is dead");
        assert_eq!(next.client(), 0x12);
        next.identify(VolumeId(7)).expect("the same volume");
        let refused = next.identify(VolumeId(8)).expect_err("another one has the name");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        assert!(refused.chain().contains("(8, was 7)"), "{}", refused.chain());
        next.not_attached();
        drop(next);
        let mut other = SocketLock::take(&socket, "vm2").expect("nobody else");
        other.identify(VolumeId(7)).expect("it was renamed");
        other.released();
        assert!(!path.exists());
    }

    #[test]
    fn a_volume_made_anew_is_served_if_every_guest_knows_its_volume() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let mut first = SocketLock::take(&socket, "vm1").expect("nobody else");
        assert_eq!(first.identify(VolumeId(7)).expect("a new socket"), Follows::Itself);
        let client = first.client();
        drop(first); // as a kill does
        for (volume, follows) in [
            (7, Follows::Itself),
            (8, Follows::Another),
            (8, Follows::Itself),
            (9, Follows::Another),
        ] {
            let mut next = SocketLock::take(&socket, "vm1").expect("the one before is dead");
            let before = next.client();
            assert_eq!(next.identify(VolumeId(volume)).expect("guests know their volume"), follows);
            assert_eq!(
                next.client() == before,
                follows == Follows::Itself,
                "another volume, another client"
            );
            assert_eq!(next.client() == client, volume == 7);
        }
        SocketLock::take(&socket, "vm1").expect("the one before is dead").released();
        assert_eq!(fs::read_dir(dir.path()).expect("the folder").count(), 0);
    }

    #[test]
    fn a_lock_that_is_handed_over_is_held_without_a_gap() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let old = SocketLock::take(&socket, "vm1").expect("nobody else");
        let new = SocketLock::handed_over(
            &socket,
            "vm1",
            old.file().expect("a descriptor"),
            old.client(),
        )
        .expect("our file");
        drop(old);
        assert_eq!(
            SocketLock::take(&socket, "vm1").expect_err("it is held").kind(),
            ErrorKind::Conflict
        );
        let client = new.client();
        drop(new); // as a kill does
        assert_eq!(SocketLock::take(&socket, "vm1").expect("nobody holds it").client(), client);
    }

    #[test]
    fn the_attaches_of_a_dead_daemon_are_known_until_the_volume_is_another_one() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let mut lock = SocketLock::take(&socket, "vm1").expect("nobody else");
        lock.identify(VolumeId(7)).expect("a new socket");
        assert_eq!(lock.attaches(), None);
        lock.attached(Some((3, 5))).expect("written");
        assert_eq!(SocketLock::attaches_beside(&socket), Some((3, 5)));
        let next = SocketLock::handed_over(
            &socket,
            "vm1",
            lock.file().expect("a descriptor"),
            lock.client(),
        )
        .expect("our file");
        assert_eq!(next.attaches(), Some((3, 5)));
        drop((lock, next)); // as a kill does
        let mut next = SocketLock::take(&socket, "vm1").expect("the one before is dead");
        assert_eq!(next.attaches(), Some((3, 5)));
        next.identify(VolumeId(7)).expect("the same volume");
        assert_eq!(next.attaches(), Some((3, 5)));
        next.identify(VolumeId(8)).expect("guests know their volume");
        assert_eq!(next.attaches(), None);
        next.attached(Some((1, 1))).expect("written");
        next.attached(None).expect("written");
        assert_eq!(SocketLock::attaches_beside(&socket), None);
    }

    #[test]
    fn the_file_stays_while_a_guest_waits() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let is_left = |guest| {
            SocketLock::take(&socket, "vm1").expect("nobody else").released_by_guest(guest);
            dir.path().join("s.client").exists()
        };
        assert!(!is_left(None), "nobody ever came");
        assert!(is_left(Some(true)), "its daemon was stopped under it");
        assert!(is_left(None), "it has not come back yet");
        assert!(!is_left(Some(false)), "it came back and ended");
    }

    #[test]
    fn foreign_files_and_links_are_left_alone() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let path = dir.path().join("s.client");
        fs::write(&path, "my notes\n").expect("a file");
        assert_eq!(
            SocketLock::take(&socket, "vm1").expect_err("not ours").kind(),
            ErrorKind::Conflict
        );
        assert_eq!(fs::read_to_string(&path).expect("the file"), "my notes\n");
        fs::remove_file(&path).expect("the file");
        std::os::unix::fs::symlink(dir.path().join("elsewhere"), &path).expect("a link");
        SocketLock::take(&socket, "vm1").expect_err("a link");
        assert!(!dir.path().join("elsewhere").exists());
        fs::remove_file(&path).expect("the link");
        fs::write(&path, "ogee-client 1\nvm1\n12").expect("a file");
        assert_eq!(SocketLock::take(&socket, "vm1").expect("ours").client(), 0x12);
        fs::write(&path, "ogee-client 1\nvm").expect("a file");
        assert_ne!(SocketLock::take(&socket, "vm1").expect("truncated").client(), 0);
    }
}
