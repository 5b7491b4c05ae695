//! A file that appears under its name only when it is complete and durable.
//!
//! It is written as `NAME.partial` in the same folder. Invariants: a crash or error leaves at most
//! the `.partial` file, which the next attempt replaces; a lock keeps two processes from writing
//! the same `.partial`; only the owner can read the file, from its first byte on.

use crate::Result;
use crate::error::CliError;
use crate::import::lock_for_writing;
use ogee_cli_support::fail::{self, OnFile};
use ogee_os::files::{beside, sync_folder_of, try_lock};
use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const PRIVATE: u32 = 0o600;

/// Dropping this without [`PartialFile::commit`] removes the file.
#[derive(Debug)]
pub struct PartialFile {
    file: File,
    partial: PathBuf,
    target: PathBuf,
    replace: Replace,
    /// The file that will be replaced, locked so that no VM starts on it.
    _old: Option<File>,
    /// A scratch folder in which an external program writes the file.
    scratch_dir: Option<PathBuf>,
    committed: bool,
}

impl PartialFile {
    /// Starts writing `target`. If `replace` allows it, the commit replaces an existing file.
    ///
    /// # Errors
    /// `ErrorKind::Conflict` if the target exists or another process uses it.
    pub fn create(target: &Path, replace: Replace) -> Result<Self> {
        let exists = target.symlink_metadata().is_ok();
        if exists && replace == Replace::No {
            return Err(taken(target));
        }
        if exists && !target.is_file() {
            return Err(fail::usage(format!("{} is not a regular file", target.display())));
        }
        let old = exists.then(|| File::open(target)).transpose().on_file("open", target)?;
        if let Some(old) = &old {
            lock_for_writing(old, target)?;
        }
        let partial = beside(target, ".partial");
        // A leftover is not reused: another user may own it, or have it open.
        if partial.symlink_metadata().is_ok() {
            let _leftover = open_locked(&partial, &mut File::options())?;
            std::fs::remove_file(&partial).on_file("remove", &partial)?;
        }
        let file = open_locked(&partial, File::options().create_new(true).mode(PRIVATE))?;
        let target = target.to_owned();
        Ok(Self { file, partial, target, replace, _old: old, scratch_dir: None, committed: false })
    }

    /// Duplicates the file handle for a writer.
    pub fn handle(&self) -> Result<File> {
        self.file.try_clone().on_file("open", &self.partial)
    }

    /// Returns a path for an external program to write to. It has the final file name, because some
    /// formats embed that name. Call [`PartialFile::take_over`] afterwards.
    pub(crate) fn scratch_path(&mut self) -> Result<PathBuf> {
        let folder = self.partial.with_added_extension("d");
        // Remove leftovers of a killed process. We hold the lock, so they are not in use.
        let _ = std::fs::remove_dir_all(&folder);
        DirBuilder::new().mode(0o700).create(&folder).on_file("create", &folder)?;
        let scratch = folder.join(self.target.file_name().unwrap_or_default());
        self.scratch_dir = Some(folder);
        // Create the file now with a private mode. The external program only truncates it, so the
        // mode stays.
        let empty = File::options().write(true).create_new(true).mode(PRIVATE).open(&scratch);
        empty.on_file("create", &scratch)?;
        Ok(scratch)
    }

    /// Adopts the file that an external program wrote.
    pub(crate) fn take_over(&mut self, made: &Path) -> Result<()> {
        let file = File::open(made).on_file("open", made)?;
        // Lock before the rename, so that other processes never find `.partial` unlocked.
        file.lock().on_file("lock", made)?;
        std::fs::rename(made, &self.partial).on_file("rename to", &self.partial)?;
        self.file = file;
        Ok(())
    }

    /// Syncs the file, renames it to the target, and syncs the folder. Blocks.
    pub fn commit(mut self) -> Result<()> {
        self.file.sync_all().on_file("sync", &self.partial)?;
        let renamed = match self.replace {
            Replace::Yes => std::fs::rename(&self.partial, &self.target),
            Replace::No => rename_if_free(&self.partial, &self.target),
        };
        renamed.map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists => taken(&self.target),
            _ => CliError::file("rename to", &self.target, e),
        })?;
        self.committed = true;
        Ok(sync_folder_of(&self.target)?)
    }
}

/// Fails if another process has the lock, or has replaced the file in the meantime.
fn open_locked(path: &Path, options: &mut OpenOptions) -> Result<File> {
    options.read(true).write(true).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    let file = options.open(path).on_file("create", path)?;
    let inode = file.metadata().on_file("stat", path)?.ino();
    if try_lock(&file, path)? && path.symlink_metadata().is_ok_and(|now| now.ino() == inode) {
        return Ok(file);
    }
    Err(fail::conflict(format!("{} is being written by another process", path.display())))
}

fn taken(target: &Path) -> CliError {
    fail::conflict(format!(
        "{} already exists; choose another name or use --force",
        target.display()
    ))
}

fn rename_if_free(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS and some other file systems cannot check and rename in one step.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => match to.symlink_metadata() {
            Ok(_) => Err(io::ErrorKind::AlreadyExists.into()),
            Err(_) => std::fs::rename(from, to),
        },
        renamed => renamed.map_err(io::Error::from),
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if let Some(folder) = &self.scratch_dir {
            // Best effort: the next attempt removes a leftover folder.
            let _ = std::fs::remove_dir_all(folder);
        }
        if !self.committed {
            // Best effort: the next attempt replaces a leftover `.partial`.
            let _ = std::fs::remove_file(&self.partial);
        }
    }
}

/// Whether an existing file may be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replace {
    /// Keep the file and fail.
    No,
    /// Replace the file once the new one is complete.
    Yes,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;
    use std::os::unix::fs::FileExt;

    #[test]
    fn nothing_stays_without_a_commit() {
        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("a.raw");
        let partial = PartialFile::create(&target, Replace::No).expect("created");
        partial.handle().expect("a handle").write_all_at(b"half", 0).expect("written");
        assert!(!target.exists());
        let second = PartialFile::create(&target, Replace::No).expect_err("two writers");
        assert_eq!(second.kind(), ErrorKind::Conflict);
        drop(partial);
        assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 0);
    }

    #[test]
    fn a_leftover_or_a_link_gives_nobody_the_content() {
        let dir = tempfile::tempdir().expect("a folder");
        let [target, leftover] = ["a", "a.partial"].map(|name| dir.path().join(name));
        let spy = File::create(&leftover).expect("created");
        let partial = PartialFile::create(&target, Replace::No).expect("created");
        partial.handle().expect("a handle").write_all_at(b"data", 0).expect("written");
        partial.commit().expect("committed");
        assert_eq!(spy.metadata().expect("stat").len(), 0);
        assert_eq!(target.metadata().expect("stat").mode() & 0o077, 0);
        std::os::unix::fs::symlink(&target, dir.path().join("b.partial")).expect("a link");
        PartialFile::create(&dir.path().join("b"), Replace::No).expect_err("a link");
        assert_eq!(std::fs::read(&target).expect("read"), b"data");
    }

    #[test]
    fn an_existing_file_is_kept_until_the_commit() {
        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("a.raw");
        std::fs::write(&target, b"old").expect("written");
        assert_eq!(
            PartialFile::create(&target, Replace::No).expect_err("kept").kind(),
            ErrorKind::Conflict
        );
        let partial = PartialFile::create(&target, Replace::Yes).expect("created");
        partial.handle().expect("a handle").write_all_at(b"new", 0).expect("written");
        assert_eq!(std::fs::read(&target).expect("read"), b"old");
        partial.commit().expect("committed");
        assert_eq!(std::fs::read(&target).expect("read"), b"new");
        assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 1);
    }

    #[test]
    fn what_another_program_wrote_appears_complete_too() {
        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("a.vmdk");
        let mut partial = PartialFile::create(&target, Replace::No).expect("created");
        let scratch = partial.scratch_path().expect("a folder");
        assert_eq!(scratch.file_name(), target.file_name());
        std::fs::write(&scratch, b"made").expect("written");
        partial.take_over(&scratch).expect("taken over");
        assert!(
            !target.exists() && PartialFile::create(&target, Replace::No).is_err(),
            "still locked"
        );
        partial.commit().expect("committed");
        assert_eq!(std::fs::read(&target).expect("read"), b"made");
        assert_eq!(std::fs::read_dir(dir.path()).expect("list").count(), 1);
    }

    #[test]
    fn a_failed_second_try_does_not_remove_the_first_ones_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("a.raw");
        let first = PartialFile::create(&target, Replace::No).expect("created");
        drop(PartialFile::create(&target, Replace::No).expect_err("locked"));
        first.handle().expect("a handle").write_all_at(b"x", 0).expect("written");
        first.commit().expect("committed");
        assert_eq!(std::fs::read(&target).expect("read"), b"x");
    }

    #[test]
    fn a_file_that_appears_before_the_commit_is_kept() {
        let dir = tempfile::tempdir().expect("a folder");
        let target = dir.path().join("a.raw");
        let partial = PartialFile::create(&target, Replace::No).expect("created");
        std::fs::write(&target, b"other").expect("written");
        assert_eq!(partial.commit().expect_err("kept").kind(), ErrorKind::Conflict);
        assert_eq!(std::fs::read(&target).expect("read"), b"other");
    }
}
