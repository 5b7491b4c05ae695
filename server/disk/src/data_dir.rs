//! [`DataDir`]: a locked directory that holds all files of a chunkserver or an MDS node.
//!
//! Invariants:
//! - A directory has at most one live `DataDir` on the machine, enforced by locking `LOCK`.
//! - [`DataDir::write_small`] replaces a file atomically, even across a crash.
//! - Changes to names are durable on return, except for [`DataDir::unlink`] and
//!   [`DataDir::create_data`].

use crate::data_file::{DataCounters, DataFile};
use crate::encryption::is_on_dm_crypt;
use crate::error::{DiskError, DiskErrorKind, Result};
use crate::fault::{self, DiskOp, FaultPlan, Faults};
use ogee_common::{file_lock, sim};
use rustix::fs::{IFlags, StatVfs, fstatfs, ioctl_getflags, ioctl_setflags};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The file that the owner locks. Its content is irrelevant.
pub const LOCK_NAME: &str = "LOCK";
/// Names that a directory may hold and still count as empty. Every ext4 root has `lost+found`.
const IGNORED_NAMES: [&str; 2] = [LOCK_NAME, "lost+found"];

/// How long [`DataDir::open`] waits for a former owner.
const LOCK_LIMIT: Duration = Duration::from_secs(3);

/// Locks a file, blocking for up to `limit`. Fails with `Locked` if another owner holds it.
pub(crate) fn take(lock: &File, limit: Duration, op: &'static str, path: &Path) -> Result<()> {
    file_lock::take(lock, limit).map_err(|e| match e {
        TryLockError::WouldBlock => {
            DiskError::with_kind(DiskErrorKind::Locked, op, path, io::ErrorKind::WouldBlock.into())
        }
        TryLockError::Error(e) => DiskError::new(op, path, e),
    })
}

/// Turns off copy-on-write for an empty file on btrfs. An overwrite then needs no free space.
pub(crate) fn overwrite_in_place(file: &File) -> io::Result<()> {
    if fstatfs(file)?.f_type == libc::BTRFS_SUPER_MAGIC {
        // btrfs refuses `NOCOW` together with an inherited compression flag, so clear those first.
        const NO_COMPRESSION: IFlags = IFlags::from_bits_retain(0x400);
        let flags = ioctl_getflags(file)? - IFlags::COMPRESSED - NO_COMPRESSION;
        ioctl_setflags(file, flags)?;
        ioctl_setflags(file, flags | IFlags::NOCOW)?;
    }
    Ok(())
}

/// Size and free space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// Size of the file system.
    pub total_bytes: u64,
    /// Space that an unprivileged process can still allocate.
    pub free_bytes: u64,
}

#[derive(Debug)]
struct LockedDir {
    root: PathBuf,
    _lock: File,
    is_encrypted: bool,
    counters: Arc<DataCounters>,
    /// The bytes that releasing the ballast has freed. They are not reported as free space, so that
    /// new data cannot take them.
    withheld_bytes: AtomicU64,
}

/// A locked directory. Clones share the lock; the last one dropped releases it.
#[derive(Debug, Clone)]
pub struct DataDir {
    inner: Arc<LockedDir>,
    faults: Faults,
}

impl DataDir {
    /// Opens and locks a directory, creating it and its parents if needed. Fails with `Locked` if
    /// another owner holds the lock, or with `NoSpace` or `Io`.
    pub fn open(root: &Path) -> Result<Self> {
        Self::open_with_faults(root, crate::simulated::faults())
    }

    /// Whether `root` is missing or holds only the lock file and `lost+found`. Changes nothing, so
    /// that the mount point of an unmounted disk stays untouched.
    #[must_use]
    pub fn is_vacant(root: &Path) -> bool {
        match fs::read_dir(root) {
            Ok(mut entries) => entries.all(|entry| {
                entry.is_ok_and(|e| IGNORED_NAMES.iter().any(|name| e.file_name() == *name))
            }),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    /// Like [`DataDir::open`], with a fault plan for tests.
    pub fn open_with_faults(root: &Path, plan: Option<Arc<FaultPlan>>) -> Result<Self> {
        let op = "open data directory";
        create_dirs(root).map_err(|e| DiskError::new(op, root, e))?;
        let path = root.join(LOCK_NAME);
        let options = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        let lock = options.map_err(|e| DiskError::new(op, &path, e))?;
        take(&lock, LOCK_LIMIT, op, &path)?;
        let locked = LockedDir {
            root: root.to_owned(),
            _lock: lock,
            // A simulation must not depend on the disks of its host.
            is_encrypted: !sim::running() && is_on_dm_crypt(root),
            counters: Arc::default(),
            withheld_bytes: 0.into(),
        };
        Ok(Self { inner: Arc::new(locked), faults: plan })
    }

    /// Whether the directory lay on dm-crypt when it was opened.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.inner.is_encrypted
    }

    /// The path of `name` in the directory. An empty name means the directory itself.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        if name.is_empty() { self.inner.root.clone() } else { self.inner.root.join(name) }
    }

    /// IO counters of the data files, for metrics.
    pub fn data_counters(&self) -> &Arc<DataCounters> {
        &self.inner.counters
    }

    pub(crate) const fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Runs `work` unless the fault plan fails it. An error names `op` and `path`.
    fn attempt<T>(
        &self,
        kind: DiskOp,
        op: &'static str,
        path: &Path,
        work: impl FnOnce() -> io::Result<T>,
    ) -> Result<T> {
        fault::check(&self.faults, kind, op, path)?;
        work().map_err(|e| DiskError::new(op, path, e))
    }

    /// Creates a subdirectory and its parents if missing, durably. Fails with `NoSpace` or `Io`.
    pub fn create_dir(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        self.attempt(DiskOp::Create, "create directory", &path, || create_dirs(&path))
    }

    /// Names in a subdirectory (empty: the directory itself), sorted, without the lock file and
    /// `lost+found`. Fails with `NotFound` or `Io`.
    pub fn list(&self, name: &str) -> Result<Vec<String>> {
        let path = self.path(name);
        let fail = |e| DiskError::new("list directory", &path, e);
        let mut names = vec![];
        for entry in fs::read_dir(&path).map_err(fail)? {
            let file_name = entry.map_err(fail)?.file_name();
            if let Some(n) = file_name.to_str()
                && !IGNORED_NAMES.contains(&n)
            {
                names.push(n.to_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Replaces a small file atomically: writes and flushes a temporary file, renames it, and
    /// flushes the directory. Blocks for two flushes. Fails with `NoSpace` or `Io`. The old content
    /// then remains. After a failed directory flush, either content may survive.
    pub fn write_small(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let path = self.path(name);
        let temp = self.path(&format!("{name}.new"));
        self.attempt(DiskOp::Write, "replace file", &path, || {
            let mut file = File::create(&temp)?;
            file.write_all(bytes)?;
            file.sync_all()
        })?;
        self.attempt(DiskOp::Rename, "replace file", &path, || fs::rename(&temp, &path))?;
        self.sync_dir_of(name)
    }

    /// The content of a small file, `None` when there is none. Fails with `Corrupt` when it is
    /// longer than `max_bytes`, or with `Io`.
    pub fn read_small(&self, name: &str, max_bytes: u64) -> Result<Option<Vec<u8>>> {
        let path = self.path(name);
        let op = "read file";
        fault::check(&self.faults, DiskOp::Read, op, &path)?;
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(DiskError::new(op, &path, e)),
        };
        let mut bytes = vec![];
        file.take(max_bytes + 1)
            .read_to_end(&mut bytes)
            .map_err(|e| DiskError::new(op, &path, e))?;
        if bytes.len() as u64 > max_bytes {
            let source = io::Error::from(io::ErrorKind::InvalidData);
            return Err(DiskError::with_kind(DiskErrorKind::Corrupt, op, &path, source));
        }
        Ok(Some(bytes))
    }

    /// Renames a file over `to`, durably. Both names lie in the same subdirectory. Fails with
    /// `NotFound` or `Io`.
    pub fn rename(&self, from: &str, to: &str) -> Result<()> {
        let path = self.path(from);
        self.attempt(DiskOp::Rename, "rename file", &path, || fs::rename(&path, self.path(to)))?;
        self.sync_dir_of(to)
    }

    /// Removes a file if it exists. The removal is durable only after [`DataDir::sync_dir_of`], so
    /// that many removals can share one flush.
    pub fn unlink(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        self.attempt(DiskOp::Unlink, "remove file", &path, || match fs::remove_file(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
    }

    /// Flushes the directory that holds `name`, making its creations, renames and removals durable.
    pub fn sync_dir_of(&self, name: &str) -> Result<()> {
        let path = self.path(name);
        let dir = path.parent().unwrap_or(&path);
        self.attempt(DiskOp::Sync, "flush directory", dir, || sync_dir(dir))
    }

    /// Creates a data file; its name is durable only after [`DataDir::sync_dir_of`]. Fails with
    /// `AlreadyExists`, `NoSpace` or `Io`.
    pub fn create_data(&self, name: &str) -> Result<DataFile> {
        let path = self.path(name);
        let create = || {
            let file = File::create_new(&path)?;
            overwrite_in_place(&file).map(|()| file)
        };
        let file = self.attempt(DiskOp::Create, "create data file", &path, create)?;
        Ok(DataFile::new(file, path, self.faults.clone(), self.inner.counters.clone()))
    }

    /// Opens a data file. Fails with `NotFound` or `Io`.
    pub fn open_data(&self, name: &str) -> Result<DataFile> {
        let path = self.path(name);
        let file = OpenOptions::new().read(true).write(true).open(&path);
        let file = file.map_err(|e| DiskError::new("open data file", &path, e))?;
        Ok(DataFile::new(file, path, self.faults.clone(), self.inner.counters.clone()))
    }

    /// Whether a file or directory still exists. If someone deletes the directory under a running
    /// process, writes to open files still succeed but their data is lost.
    #[must_use]
    pub fn holds(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    /// Bytes allocated to a file or, recursively, to a directory; 0 if it does not exist.
    pub fn taken_bytes(&self, name: &str) -> Result<u64> {
        let path = self.path(name);
        taken_bytes(&path).map_err(|e| DiskError::new("stat", &path, e))
    }

    /// Size and free space of the file system. Released [`crate::Ballast`] does not count as free.
    pub fn usage(&self) -> Result<DiskUsage> {
        if let Some(device) = fault::device(&self.faults) {
            return Ok(DiskUsage {
                total_bytes: device.total_bytes,
                free_bytes: device.free_bytes(),
            });
        }
        if ogee_common::sim::running() {
            let is_full =
                crate::simulated::faults().is_some_and(|plan| plan.is_full.load(Ordering::Relaxed));
            return Ok(DiskUsage {
                total_bytes: 1 << 40,
                free_bytes: if is_full { 0 } else { 1 << 39 },
            });
        }
        let stat = self.stat()?;
        let withheld = self.inner.withheld_bytes.load(Ordering::Relaxed);
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(DiskUsage {
            total_bytes: bytes(stat.f_blocks),
            free_bytes: bytes(stat.f_bavail).saturating_sub(withheld),
        })
    }

    /// The figures that `df` shows, and the number of free inodes if the file system limits them.
    pub fn file_system_usage(&self) -> Result<(DiskUsage, Option<u64>)> {
        let stat = self.stat()?;
        let [total_bytes, free_bytes] =
            [stat.f_blocks, stat.f_bavail].map(|blocks| blocks.saturating_mul(stat.f_frsize));
        Ok((DiskUsage { total_bytes, free_bytes }, (stat.f_files > 0).then_some(stat.f_favail)))
    }

    /// The bytes of released [`crate::Ballast`].
    pub fn withheld_bytes(&self) -> u64 {
        self.inner.withheld_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn stat(&self) -> Result<StatVfs> {
        let root = &self.inner.root;
        rustix::fs::statvfs(root).map_err(|e| DiskError::new("stat file system", root, e.into()))
    }

    pub(crate) fn withhold(&self, bytes: u64) {
        self.inner.withheld_bytes.store(bytes, Ordering::Relaxed);
    }
}

/// Like [`DataDir::taken_bytes`], for a caller that does not hold the lock.
pub fn taken_bytes(path: &Path) -> io::Result<u64> {
    let found = match fs::symlink_metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(0),
        found => found?,
    };
    let mut bytes = found.blocks() * 512;
    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            bytes += taken_bytes(&entry?.path())?;
        }
    }
    Ok(bytes)
}

fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates missing directories from the top down, each made durable in its parent.
fn create_dirs(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = path.parent().filter(|p| !p.as_os_str().is_empty());
    if let Some(parent) = parent {
        create_dirs(parent)?;
    }
    match fs::create_dir(path) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => {}
    }
    sync_dir(parent.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::{Fault, FaultRule};

    #[test]
    fn a_directory_has_one_owner() {
        let temp = tempfile::tempdir().expect("temp dir");
        let root = temp.path().join("a/b");
        let first = DataDir::open(&root).expect("open");
        assert_eq!(DataDir::open(&root).expect_err("second owner").kind(), DiskErrorKind::Locked);
        drop(first);
        DataDir::open(&root).expect("open after release");
    }

    #[test]
    fn small_files_are_replaced_whole() {
        let temp = tempfile::tempdir().expect("temp dir");
        let plan = FaultPlan::new();
        let dir = DataDir::open_with_faults(temp.path(), Some(plan.clone())).expect("open");
        assert_eq!(dir.read_small("superblock", 100).expect("read"), None);
        dir.write_small("superblock", b"one").expect("write");
        let rule = |op, errno| FaultRule {
            op,
            path_contains: "superblock".into(),
            skip: 0,
            times: 1,
            fault: Fault::Errno(errno),
        };
        plan.add(rule(DiskOp::Rename, libc::EIO));
        assert_eq!(
            dir.write_small("superblock", b"two").expect_err("fault").kind(),
            DiskErrorKind::Io
        );
        plan.add(rule(DiskOp::Write, libc::ENOSPC));
        assert_eq!(
            dir.write_small("superblock", b"two").expect_err("fault").kind(),
            DiskErrorKind::NoSpace
        );
        assert_eq!(dir.read_small("superblock", 100).expect("read").as_deref(), Some(&b"one"[..]));
        dir.write_small("superblock", b"three").expect("write");
        assert_eq!(dir.read_small("superblock", 5).expect("read").as_deref(), Some(&b"three"[..]));
        assert_eq!(
            dir.read_small("superblock", 4).expect_err("too long").kind(),
            DiskErrorKind::Corrupt
        );
        assert_eq!(plan.fired(), 2);
    }

    #[test]
    fn names_come_and_go() {
        let temp = tempfile::tempdir().expect("temp dir");
        let dir = DataDir::open(temp.path()).expect("open");
        dir.create_dir("chunks/00").expect("mkdir");
        dir.create_data("chunks/00/x").expect("create");
        assert_eq!(
            dir.create_data("chunks/00/x").expect_err("exists").kind(),
            DiskErrorKind::AlreadyExists
        );
        assert_eq!(
            dir.open_data("chunks/00/y").expect_err("missing").kind(),
            DiskErrorKind::NotFound
        );
        dir.rename("chunks/00/x", "chunks/00/z").expect("rename");
        assert_eq!(dir.list("chunks/00").expect("list"), vec!["z"]);
        dir.unlink("chunks/00/z").expect("unlink");
        dir.unlink("chunks/00/z").expect("unlink is idempotent");
        assert!(dir.list("chunks/00").expect("list").is_empty());
        let usage = dir.usage().expect("usage");
        assert!(usage.free_bytes > 0 && usage.free_bytes <= usage.total_bytes);
    }
}
