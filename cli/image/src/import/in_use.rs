//! Detects other users of an image that is imported, or of the target of an export.
//!
//! QEMU locks single bytes of the files that it uses (`block/file-posix.c`): byte 100 + n for
//! permission n, byte 200 + n if it does not share that permission. We take a reader's locks, so
//! that no VM starts on the image during the copy. Other programs take no locks, so we also compare
//! the modification time after the copy.

use crate::Result;
use crate::error::CliError;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use ogee_cli_support::fail::{self, OnFile};
use rustix::fs::{major, minor};
use std::fs::{File, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// A reader's locks: it reads, and does not share writing and resizing.
const READER_LOCKS: [libc::off_t; 3] = [100, 201, 203];
/// The locks of a process that writes, resizes, or does not share reading.
const AGAINST_READER: [libc::off_t; 3] = [101, 103, 200];
/// A writer's locks: it writes, and shares nothing.
const WRITER_LOCKS: [libc::off_t; 4] = [101, 200, 201, 203];
/// The locks of a process that reads, writes, or does not share writing.
const AGAINST_WRITER: [libc::off_t; 3] = [100, 101, 201];

/// A file's size and modification time at the start of the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileStamp {
    len: u64,
    modified: Option<SystemTime>,
}

impl FileStamp {
    /// Records the file's state. Unless `force` is set, fails with `ErrorKind::Conflict` if QEMU
    /// has it open for writing.
    pub(super) fn since_now(file: &File, path: &Path, force: bool) -> Result<Self> {
        if !force && is_taken(file, &READER_LOCKS, &AGAINST_READER) {
            return Err(fail::conflict(format!(
                "a running VM writes to {}; stop it first (--force-share reads the image anyway, and the copy may be damaged)",
                path.display()
            )));
        }
        Self::of(file, path)
    }

    fn of(file: &File, path: &Path) -> Result<Self> {
        let meta = file.metadata().on_file("stat", path)?;
        Ok(Self { len: meta.len(), modified: meta.modified().ok() })
    }

    /// Fails with `ErrorKind::Conflict` if the file has changed, as the copy may be inconsistent.
    pub(super) fn check(&self, file: &File, path: &Path) -> Result<()> {
        if Self::of(file, path)? == *self {
            return Ok(());
        }
        Err(fail::conflict(format!(
            "{} changed while it was read; wait until nothing writes to it",
            path.display()
        )))
    }
}

/// Keeps VMs from starting on `file` until it is closed. Fails with `ErrorKind::Conflict` if QEMU
/// has it open, even as a backing file. `file` must be open for reading.
pub(crate) fn lock_for_writing(file: &File, path: &Path) -> Result<()> {
    if !is_taken(file, &WRITER_LOCKS, &AGAINST_WRITER) {
        return Ok(());
    }
    let path = path.display();
    let text = format!(
        "a running VM or another program uses {path}, or a device that overlaps it; \
         see which: fuser -v {path}*"
    );
    Err(fail::conflict(text))
}

/// Opens a block device exclusively, so that nobody can mount it. Fails with `ErrorKind::Conflict`
/// if it is mounted or another program has opened it exclusively. This does not detect QEMU, which
/// opens devices without `O_EXCL`.
pub(crate) fn open_exclusively(path: &Path, write: bool) -> Result<File> {
    let opened = File::options().read(true).write(write).custom_flags(libc::O_EXCL).open(path);
    opened.map_err(|e| {
        if e.kind() != std::io::ErrorKind::ResourceBusy {
            return CliError::file("open", path, e);
        }
        let path = path.display();
        let anyway = if write { "" } else { " (--force-share reads it; the copy may be damaged)" };
        fail::conflict(format!(
            "{path} is in use: it or a partition of it is mounted, or a program has it open{anyway}; \
             see: lsblk {path}"
        ))
    })
}

/// Takes the locks `own` until the file is closed, and returns whether another process holds one of
/// `foreign`, on the file or a device that overlaps it. Returns `false` on a file system without
/// locks.
fn is_taken(file: &File, own: &[libc::off_t], foreign: &[libc::off_t]) -> bool {
    for &byte in own {
        // Fails only if a program other than QEMU holds a lock, or locks are unsupported.
        let _ = fcntl(file, FcntlArg::F_OFD_SETLK(&one_byte(libc::F_RDLCK, byte)));
    }
    let mut others = other_nodes(file).into_iter().filter_map(|path| File::open(path).ok());
    is_locked(file, foreign) || others.any(|other| is_locked(&other, foreign))
}

/// The other device nodes of a block device, of its partitions and of its whole disk. They must be
/// checked too, because each node has its own locks. libvirt gives every VM a private `/dev`, whose
/// nodes we reach through the VM's open files.
fn other_nodes(file: &File) -> Vec<PathBuf> {
    let is_device = |meta: &Metadata| meta.file_type().is_block_device();
    let Some(own) = file.metadata().ok().filter(is_device) else { return vec![] };
    let Some(own_folder) = sysfs_folder(&own) else { return vec![] };
    // In sysfs, a partition's folder lies in that of its disk.
    let overlaps =
        |folder: PathBuf| folder.starts_with(&own_folder) || own_folder.starts_with(folder);
    let is_other_node = |meta: Metadata| {
        let is_own = meta.dev() == own.dev() && meta.ino() == own.ino();
        is_device(&meta) && !is_own && sysfs_folder(&meta).is_some_and(overlaps)
    };
    let open_files = entries("/proc".into()).flat_map(|process| entries(process.join("fd")));
    // Go by the name first: stat(2) hangs on a file of an unreachable NFS server.
    let open_nodes = open_files.filter(|fd| fd.read_link().is_ok_and(|to| to.starts_with("/dev")));
    let nodes = entries("/dev".into()).chain(open_nodes);
    nodes.filter(|node| node.metadata().is_ok_and(is_other_node)).collect()
}

fn sysfs_folder(device: &Metadata) -> Option<PathBuf> {
    let number = device.rdev();
    std::fs::canonicalize(format!("/sys/dev/block/{}:{}", major(number), minor(number))).ok()
}

/// The entries of a folder, or none if it cannot be read.
fn entries(folder: PathBuf) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn is_locked(file: &File, bytes: &[libc::off_t]) -> bool {
    bytes.iter().any(|&byte| {
        let mut lock = one_byte(libc::F_WRLCK, byte);
        let asked = fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock));
        asked.is_ok() && i32::from(lock.l_type) != libc::F_UNLCK
    })
}

fn one_byte(kind: i32, byte: libc::off_t) -> libc::flock {
    let l_type = i16::try_from(kind).unwrap_or(i16::MAX);
    let l_whence = i16::try_from(libc::SEEK_SET).unwrap_or(i16::MAX);
    libc::flock { l_type, l_whence, l_start: byte, l_len: 1, l_pid: 0 }
}
