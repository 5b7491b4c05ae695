//! The claim of a daemon on its socket: a locked file beside it that names the client by which the
//! daemon attached its volume.
//!
//! A daemon that was killed is still attached at the MDS, which gives it up after some seconds; so
//! long the guest would wait. The daemon that follows on the same socket finds the lock free, so
//! its predecessor is dead, and attaches as the same client: the MDS lets that pass at once. The
//! attach epoch rises all the same, so what the dead one sent is fenced.
//!
//! ```text
//! PATH.sock.client, mode 0600:   ogee-client 1 / volume / id / volume's number / named / attaches FIRST LAST / guest MARK
//! (one line each; numbers have 16 hexadecimal digits)
//! ```
//!
//! The number tells that the name means the same volume still: the guest of a dead daemon has
//! requests in flight for that one. It is there if the daemon serves one volume
//! (`vhost/single.rs`), and not in files of older daemons, which read no further than the id.
//!
//! `named` says that every guest of this socket knows which volume it was served: its in-flight
//! memory has the number, and the server refuses a guest that comes back to another volume. Then a
//! volume that was made anew under the old name is served at once. Guests of older daemons know
//! nothing, so without this line such a volume is refused: one of them may wait.
//!
//! `attaches` are the first and the last attach by daemons of this socket between which nobody else
//! wrote the volume or rolled it back. A guest that waits here may go on if it was served under one
//! of them ([`ogee_vhost_blk::Identity`]).
//!
//! `guest` is the process that connected last (`process.rs`). While it runs, it may wait here.
//!
//! Invariants: the id in the file is used only under its lock and for the volume it was written
//! for; a file that is not ours is not touched; the file goes when the volume is given back and no
//! guest waits for it, and stays while it is or may be attached.

use crate::error::{CliError, ErrorKind};
use crate::process;
use ogee_common::file_lock;
use ogee_common::id::VolumeId;
use ogee_common::rng;
use rustix::fs::OFlags;
use std::fs::{self, File, TryLockError};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// First line of the file.
const MAGIC: &str = "ogee-client 1";
/// A line of a file whose guests all know their volume.
const NAMED: &str = "named";
/// Beginning of the line with the attaches.
const ATTACHES: &str = "attaches ";
/// Beginning of the line with the front end.
const GUEST: &str = "guest ";
/// More than any file of ours has.
const FILE_BYTES_MAX: u64 = 8192;
/// The file may be removed by a daemon that ends, between our opening and locking it.
const ATTEMPTS: u32 = 5;

/// A held claim.
#[derive(Debug)]
pub struct Claim {
    path: PathBuf,
    /// The volume's name, as the daemon was told it.
    volume: String,
    /// Holds the lock.
    file: File,
    client: u64,
    /// The predecessor's volume, if it said which.
    before: Option<VolumeId>,
    is_new: bool,
    /// Whether every guest that may wait here knows its volume.
    is_named: bool,
    /// See [`Claim::attaches`].
    attaches: Option<(u64, u64)>,
    /// The process that connected last.
    guest: Option<String>,
}

/// Whom a daemon follows on its socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follows {
    /// Nobody, or one that served the same volume.
    Itself,
    /// One that served another volume: this daemon is another client ([`Claim::client`] has
    /// changed).
    Another,
}

/// What a predecessor wrote.
struct Found {
    volume: String,
    client: u64,
    volume_id: Option<VolumeId>,
    is_named: bool,
    attaches: Option<(u64, u64)>,
    guest: Option<String>,
}

impl Claim {
    /// Claims `socket` for a daemon that will attach `volume`.
    ///
    /// # Errors
    /// Another process serves the socket ([`ErrorKind::Conflict`]), there is a file that is not
    /// ours, or the file system refuses.
    pub fn take(socket: &Path, volume: &str) -> Result<Self, CliError> {
        let path = Self::path_beside(socket);
        let file = Self::lock(&path, socket)?;
        let found = Self::read(&file, &path)?;
        let is_new = found.is_none();
        let is_named = found.as_ref().is_none_or(|found| found.is_named);
        let same = found.filter(|found| found.volume == volume);
        let client = same.as_ref().map_or_else(rng::nonzero_u64, |found| found.client);
        let before = same.as_ref().and_then(|found| found.volume_id);
        let attaches = same.as_ref().and_then(|found| found.attaches);
        let guest = same.as_ref().and_then(|found| found.guest.clone());
        let claim = Self {
            client,
            path,
            volume: volume.to_owned(),
            file,
            before,
            is_new,
            is_named,
            attaches,
            guest,
        };
        if same.is_none() {
            claim.write()?;
        }
        Ok(claim)
    }

    /// Says which volume is meant, by its number at the MDS.
    ///
    /// # Errors
    /// The dead predecessor served another one under this name, and a guest of it may wait that
    /// does not know ([`ErrorKind::Conflict`]); or the file cannot be written.
    pub fn identify(&mut self, volume_id: VolumeId) -> Result<Follows, CliError> {
        let follows = match self.before {
            Some(before) if before == volume_id => return Ok(Follows::Itself),
            None => Follows::Itself,
            // The dead one may still have the other volume attached, and must be forgotten there.
            Some(_) if self.is_named => {
                self.client = rng::nonzero_u64();
                Follows::Another
            }
            Some(before) => {
                let (volume, now, was, path) =
                    (&self.volume, volume_id.0, before.0, self.path.display());
                let text = format!(
                    "{volume} is another volume now ({now}, was {was}), and a client of the one that was served may wait here: end it, then remove {path}"
                );
                return Err(CliError::new(ErrorKind::Conflict, text));
            }
        };
        (self.before, self.attaches, self.guest) = (Some(volume_id), None, None);
        self.save()?;
        Ok(follows)
    }

    /// The first and the last attach under which a guest that waits here may have been served;
    /// `None`: not known.
    pub fn attaches(&self) -> Option<(u64, u64)> {
        self.attaches
    }

    /// Writes down what [`Claim::attaches`] says from now on.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn attached(&mut self, attaches: Option<(u64, u64)>) -> Result<(), CliError> {
        self.attaches = attaches;
        self.save()
    }

    /// Writes down that this process has connected.
    pub(crate) fn serves(&mut self, pid: u32) -> Result<(), CliError> {
        self.guest = process::mark(pid);
        self.save()
    }

    /// Whether the process that connected last is known to run still.
    pub(crate) fn guest_runs(&self) -> bool {
        self.guest.as_deref().is_some_and(process::runs)
    }

    /// Writes all that is known over what is there. That is as long as the beginning of it, and
    /// nearly always the same: a death on the way loses nothing.
    fn save(&self) -> Result<(), CliError> {
        let failed = |e| CliError::file("write", &self.path, e);
        let mut text = self.text();
        if let Some(volume_id) = self.before {
            text += &format!("{:016x}\n", volume_id.0);
        }
        if self.is_named {
            text += &format!("{NAMED}\n");
        }
        if let Some((first, last)) = self.attaches {
            text += &format!("{ATTACHES}{first:016x} {last:016x}\n");
        }
        if let Some(guest) = &self.guest {
            text += &format!("{GUEST}{guest}\n");
        }
        self.file.write_all_at(text.as_bytes(), 0).map_err(failed)?;
        self.file.set_len(text.len() as u64).map_err(failed)
    }

    /// As [`Claim::identify`], for clients that do not know which volume they were served: NBD has
    /// no word for it, and the kernel connects again by itself. So a name that means another volume
    /// by now is refused.
    ///
    /// # Errors
    /// The same.
    pub fn identify_nameless(&mut self, volume_id: VolumeId) -> Result<(), CliError> {
        self.is_named = false;
        self.identify(volume_id).map(drop)
    }

    /// The claim of a daemon that has handed its work and this file over: its lock is held as long
    /// as any process has the file open.
    ///
    /// # Errors
    /// The file cannot be read, or is not ours.
    pub fn handed_over(
        socket: &Path,
        volume: &str,
        file: File,
        client: u64,
    ) -> Result<Self, CliError> {
        let path = Self::path_beside(socket);
        let found = Self::read(&file, &path)?;
        let (before, attaches) = (
            found.as_ref().and_then(|found| found.volume_id),
            found.as_ref().and_then(|found| found.attaches),
        );
        let guest = found.as_ref().and_then(|found| found.guest.clone());
        Ok(Self {
            path,
            volume: volume.to_owned(),
            file,
            client,
            before,
            is_new: false,
            is_named: found.is_some_and(|found| found.is_named),
            attaches,
            guest,
        })
    }

    /// [`Claim::attaches`] of the daemon that serves `socket`, before it hands over.
    pub fn attaches_beside(socket: &Path) -> Option<(u64, u64)> {
        let path = Self::path_beside(socket);
        Self::read(&File::open(&path).ok()?, &path).ok()??.attaches
    }

    /// The locked file once more, for a daemon that takes over.
    ///
    /// # Errors
    /// No file descriptor.
    pub fn file(&self) -> Result<File, CliError> {
        self.file
            .try_clone()
            .map_err(|e| CliError::caused(ErrorKind::Failure, "duplicate the claim", e))
    }

    fn path_beside(socket: &Path) -> PathBuf {
        let mut name = socket.as_os_str().to_owned();
        name.push(".client");
        PathBuf::from(name)
    }

    /// The volume that a dead daemon served here under the same name, if it said which.
    pub fn served_before(&self) -> Option<VolumeId> {
        self.before
    }

    /// The client to attach as.
    pub fn client(&self) -> u64 {
        self.client
    }

    /// The volume could not be attached. The id of a predecessor, which may still be, is kept.
    pub fn not_attached(&self) {
        if self.is_new {
            self.given_back();
        }
    }

    /// The volume is given back. The file goes, unless a guest waits here for the next daemon:
    /// `guest` says whether one was there to the end, and nothing if none came.
    pub fn given_back_by_guest(&self, guest: Option<bool>) {
        // One that has not come back from an earlier daemon still waits.
        if !guest.unwrap_or(!self.is_new) {
            self.given_back();
        }
    }

    /// The volume is given back: nobody needs the id.
    pub fn given_back(&self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(target: "controlpath", file = %self.path.display(), %error, "claim not removed");
        }
    }

    fn lock(path: &Path, socket: &Path) -> Result<File, CliError> {
        let in_use = || {
            CliError::new(
                ErrorKind::Conflict,
                format!("{}: another process serves this socket", socket.display()),
            )
        };
        let directory =
            path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        if !directory.is_dir() {
            let text = format!("listen on {}: there is no such directory", socket.display());
            return Err(CliError::new(ErrorKind::NotFound, text));
        }
        let flags = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or_default();
        for _ in 0..ATTEMPTS {
            let mut options = File::options();
            options
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .custom_flags(flags);
            let file = options.open(path).map_err(|e| CliError::file("open", path, e))?;
            match file_lock::take(&file, file_lock::BRIEF) {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => return Err(in_use()),
                Err(TryLockError::Error(e)) => return Err(CliError::file("lock", path, e)),
            }
            let ours = file.metadata().map_err(|e| CliError::file("look at", path, e))?;
            if fs::symlink_metadata(path)
                .is_ok_and(|now| (now.dev(), now.ino()) == (ours.dev(), ours.ino()))
            {
                return Ok(file);
            }
        }
        Err(in_use())
    }

    /// What a predecessor wrote; `None` if the file is empty.
    fn read(mut file: &File, path: &Path) -> Result<Option<Found>, CliError> {
        let mut text = String::new();
        file.rewind().map_err(|e| CliError::file("read", path, e))?;
        file.take(FILE_BYTES_MAX)
            .read_to_string(&mut text)
            .map_err(|e| CliError::file("read", path, e))?;
        file.rewind().map_err(|e| CliError::file("read", path, e))?;
        if text.is_empty() {
            return Ok(None);
        }
        let mut lines = text.lines();
        let (magic, volume, client, number) =
            (lines.next(), lines.next(), lines.next(), lines.next());
        let client =
            client.and_then(|hex| u64::from_str_radix(hex, 16).ok()).filter(|client| *client != 0);
        match (magic, volume, client) {
            (Some(MAGIC), Some(volume), Some(client)) => {
                // Not one that was cut short.
                let number = number
                    .filter(|hex| hex.len() == 16)
                    .and_then(|hex| u64::from_str_radix(hex, 16).ok());
                let rest: Vec<_> = lines.filter(|_| number.is_some()).collect();
                let is_named = rest.contains(&NAMED);
                let attaches =
                    rest.iter().find_map(|line| line.strip_prefix(ATTACHES)?.split_once(' '));
                let hex = |text| u64::from_str_radix(text, 16).ok();
                let attaches = attaches
                    .filter(|(_, last)| last.len() == 16)
                    .and_then(|(first, last)| Some((hex(first)?, hex(last)?)));
                let guest =
                    rest.iter().find_map(|line| line.strip_prefix(GUEST)).map(str::to_owned);
                Ok(Some(Found {
                    volume: volume.to_owned(),
                    client,
                    volume_id: number.map(VolumeId),
                    is_named,
                    attaches,
                    guest,
                }))
            }
            // Cut short: its writer died before it attached.
            (Some(MAGIC), _, _) => Ok(None),
            _ => {
                let text = format!(
                    "{}: not a file of ogee; remove it, or use another socket path",
                    path.display()
                );
                Err(CliError::new(ErrorKind::Conflict, text))
            }
        }
    }

    fn write(&self) -> Result<(), CliError> {
        let failed = |e| CliError::file("write", &self.path, e);
        self.file.set_len(0).map_err(failed)?;
        (&self.file).write_all(self.text().as_bytes()).map_err(failed)
    }

    fn text(&self) -> String {
        format!("{MAGIC}\n{}\n{:016x}\n", self.volume, self.client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_daemon_is_followed_as_the_same_client_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let live = Claim::take(&socket, "vm1").expect("nobody else");
        let refused = Claim::take(&socket, "vm1").expect_err("the first one lives");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        let client = live.client();
        drop(live); // as a kill does: the file stays, the lock goes
        let next = Claim::take(&socket, "vm1").expect("the first one is dead");
        assert_eq!(next.client(), client);
        next.not_attached();
        drop(next);
        let next = Claim::take(&socket, "vm1").expect("nobody else");
        assert_eq!(next.client(), client, "a failed start does not forget the dead one");
        drop(next);
        let other = Claim::take(&socket, "vm2").expect("nobody else");
        assert_ne!(other.client(), client, "another volume, another client");
        other.given_back();
        assert_eq!(fs::read_dir(dir.path()).expect("the folder").count(), 0);
        Claim::take(&socket, "vm1").expect("nobody else").not_attached();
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
        fs::write(&path, "ogee-client 1\nvm1\n12").expect("an older daemon's file");
        let mut next = Claim::take(&socket, "vm1").expect("nobody else");
        next.identify(VolumeId(7)).expect("it did not say which volume");
        next.identify(VolumeId(7)).expect("once more");
        drop(next); // as a kill does
        assert_eq!(
            fs::read_to_string(&path).expect("the file"),
            "ogee-client 1\nvm1\n0000000000000012\n0000000000000007\n"
        );
        let mut next = Claim::take(&socket, "vm1").expect("the first one is dead");
        assert_eq!(next.client(), 0x12);
        next.identify(VolumeId(7)).expect("the same volume");
        let refused = next.identify(VolumeId(8)).expect_err("another one has the name");
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        assert!(refused.chain().contains("(8, was 7)"), "{}", refused.chain());
        next.not_attached();
        drop(next);
        let mut other = Claim::take(&socket, "vm2").expect("nobody else");
        other.identify(VolumeId(7)).expect("it was renamed");
        other.given_back();
        assert!(!path.exists());
    }

    #[test]
    fn a_volume_made_anew_is_served_if_every_guest_knows_its_volume() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let mut first = Claim::take(&socket, "vm1").expect("nobody else");
        assert_eq!(first.identify(VolumeId(7)).expect("a new socket"), Follows::Itself);
        let client = first.client();
        drop(first); // as a kill does
        for (volume, follows) in [
            (7, Follows::Itself),
            (8, Follows::Another),
            (8, Follows::Itself),
            (9, Follows::Another),
        ] {
            let mut next = Claim::take(&socket, "vm1").expect("the one before is dead");
            let before = next.client();
            assert_eq!(next.identify(VolumeId(volume)).expect("guests know their volume"), follows);
            assert_eq!(
                next.client() == before,
                follows == Follows::Itself,
                "another volume, another client"
            );
            assert_eq!(next.client() == client, volume == 7);
        }
        // A daemon that reads no further than the number leaves the rest.
        Claim::take(&socket, "vm1").expect("the one before is dead").given_back();
        assert_eq!(fs::read_dir(dir.path()).expect("the folder").count(), 0);
    }

    #[test]
    fn a_claim_that_is_handed_over_is_held_without_a_gap() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let old = Claim::take(&socket, "vm1").expect("nobody else");
        let new =
            Claim::handed_over(&socket, "vm1", old.file().expect("a descriptor"), old.client())
                .expect("our file");
        drop(old);
        assert_eq!(
            Claim::take(&socket, "vm1").expect_err("it is held").kind(),
            ErrorKind::Conflict
        );
        let client = new.client();
        drop(new); // as a kill does
        assert_eq!(Claim::take(&socket, "vm1").expect("nobody holds it").client(), client);
    }

    #[test]
    fn the_attaches_of_a_dead_daemon_are_known_until_the_volume_is_another_one() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let mut claim = Claim::take(&socket, "vm1").expect("nobody else");
        claim.identify(VolumeId(7)).expect("a new socket");
        assert_eq!(claim.attaches(), None);
        claim.attached(Some((3, 5))).expect("written");
        assert_eq!(Claim::attaches_beside(&socket), Some((3, 5)));
        let next =
            Claim::handed_over(&socket, "vm1", claim.file().expect("a descriptor"), claim.client())
                .expect("our file");
        assert_eq!(next.attaches(), Some((3, 5)));
        drop((claim, next)); // as a kill does
        let mut next = Claim::take(&socket, "vm1").expect("the one before is dead");
        assert_eq!(next.attaches(), Some((3, 5)));
        next.identify(VolumeId(7)).expect("the same volume");
        assert_eq!(next.attaches(), Some((3, 5)));
        next.identify(VolumeId(8)).expect("guests know their volume");
        assert_eq!(next.attaches(), None);
        next.attached(Some((1, 1))).expect("written");
        next.attached(None).expect("written");
        assert_eq!(Claim::attaches_beside(&socket), None);
    }

    #[test]
    fn the_file_stays_while_a_guest_waits() {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("s");
        let is_left = |guest| {
            Claim::take(&socket, "vm1").expect("nobody else").given_back_by_guest(guest);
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
        assert_eq!(Claim::take(&socket, "vm1").expect_err("not ours").kind(), ErrorKind::Conflict);
        assert_eq!(fs::read_to_string(&path).expect("the file"), "my notes\n");
        fs::remove_file(&path).expect("the file");
        std::os::unix::fs::symlink(dir.path().join("elsewhere"), &path).expect("a link");
        Claim::take(&socket, "vm1").expect_err("a link");
        assert!(!dir.path().join("elsewhere").exists());
        fs::remove_file(&path).expect("the link");
        fs::write(&path, "ogee-client 1\nvm1\n12").expect("a file");
        assert_eq!(Claim::take(&socket, "vm1").expect("ours").client(), 0x12);
        fs::write(&path, "ogee-client 1\nvm").expect("a file");
        assert_ne!(Claim::take(&socket, "vm1").expect("cut short").client(), 0);
    }
}
