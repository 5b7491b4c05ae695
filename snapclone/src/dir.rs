//! A repository in a local directory, with one file per object.
//!
//! An object is written to `tmp/`, then hard-linked to its name (which fails if the name exists) or
//! renamed over it. File IO runs on blocking threads. Invariants:
//! - No process sees a half-written object.
//! - Every object but a block is flushed before it gets its name. [`DirBackend::settle`] flushes
//!   all, so an index becomes durable after its blocks. A power cut may tear a block that was not
//!   flushed yet, but no published index refers to such a block.
//! - An unmounted directory looks empty, so an object counts as missing only if the repository's
//!   description exists. Nothing is made durable while the expected disk is not mounted.

use crate::error::{RepoError, RepoErrorKind, Result, if_found};
use crate::layout::{BLOCKS, REPOSITORY};
use crate::object::{ListedObject, PAGE_KEYS, Traffic};
use nix::unistd::{Gid, Group, Uid, User, setfsgid, setfsuid};
use ogee_common::{clock, rng};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{Advice, fadvise, syncfs};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

/// Directory for files that are still being written.
const TEMPORARY: &str = "tmp";

#[derive(Debug, Clone)]
pub(crate) struct DirBackend {
    root: Arc<PathBuf>,
    mounts: Arc<MountTables>,
    /// The root folder, kept open since the first flush, which a backup run does before it stores
    /// blocks. It must stay open because syncfs(2) on a newly opened file misses write errors that
    /// were already reported to another process.
    flushed_root: Arc<OnceLock<File>>,
    traffic: Arc<Mutex<Traffic>>,
}

impl DirBackend {
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            root: Arc::new(root.to_owned()),
            mounts: Arc::default(),
            flushed_root: Arc::default(),
            traffic: Arc::default(),
        }
    }

    pub(crate) fn traffic(&self) -> MutexGuard<'_, Traffic> {
        self.traffic.lock()
    }

    fn count_listing(&self, keys: usize) {
        let mut traffic = self.traffic();
        traffic.lists += keys.div_ceil(PAGE_KEYS).max(1) as u64;
        traffic.listed_keys += keys as u64;
    }

    pub(crate) fn url(&self) -> String {
        format!("file://{}", self.root.display())
    }

    /// Fails if the directory's disk is not mounted.
    pub(crate) fn check_mounted(&self) -> Result<()> {
        let Some(point) = self.mounts.missing(&self.root) else { return Ok(()) };
        let why = "/etc/fstab lists a disk there, but it is not mounted; mount it first";
        Err(RepoError::new(RepoErrorKind::NoStorage, "use", point.display().to_string(), why))
    }

    /// Creates the directory for the users of the package's units: snapclone writes to it, and the
    /// host daemon reads through its group. Does nothing unless it is missing or empty, those users
    /// exist, and this process runs as root.
    pub(crate) fn create_for_daemons(&self) -> Result<()> {
        self.check_mounted()?;
        let user = User::from_name("ogee-service").ok().flatten();
        let group = Group::from_name("ogee-host").ok().flatten();
        let root = self.root.as_path();
        let is_used = fs::read_dir(root).is_ok_and(|mut entries| entries.next().is_some());
        let Some((user, group)) =
            user.zip(group).filter(|_| Uid::effective().is_root() && !is_used)
        else {
            return Ok(());
        };
        fs::create_dir_all(root)
            .and_then(|()| chown(root, Some(user.uid.as_raw()), Some(group.gid.as_raw())))
            .and_then(|()| fs::set_permissions(root, fs::Permissions::from_mode(0o2750)))
            .map_err(|e| RepoError::file("create", root.display().to_string(), e))
    }

    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let root = self.root.clone();
        let done = ogee_common::sim::spawn_blocking(move || work(&root)).await;
        done.map_err(|e| RepoError::thread("use", "repository", e))?
    }

    pub(crate) async fn create(&self, key: &str, object: Vec<u8>) -> Result<bool> {
        self.traffic().count_write(object.len());
        let key = key.to_owned();
        if key == REPOSITORY {
            self.check_mounted()?;
        }
        self.work(move |root| {
            let _owner = AsOwner::of(root);
            let (path, temporary) = write_temporary(root, &key, &object)?;
            if !key.starts_with(BLOCKS) {
                // Flush before linking. Otherwise a power cut could leave a torn index or record,
                // which could be neither read nor created again.
                flush(&temporary).map_err(|e| RepoError::file("write", &key, e))?;
            }
            let linked = fs::hard_link(&temporary, &path);
            // If this fails, a later sweep deletes the file.
            let _ = fs::remove_file(&temporary);
            match linked {
                Ok(()) => Ok(true),
                Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(false),
                Err(e) => Err(not_linked(key, e)),
            }
        })
        .await
    }

    pub(crate) async fn replace(&self, key: &str, object: Vec<u8>) -> Result<()> {
        self.traffic().count_write(object.len());
        let key = key.to_owned();
        self.work(move |root| {
            let _owner = AsOwner::of(root);
            let (path, temporary) = write_temporary(root, &key, &object)?;
            let renamed = flush(&temporary).and_then(|()| fs::rename(&temporary, &path));
            renamed.map_err(|e| RepoError::file("write", key, e))
        })
        .await
    }

    pub(crate) async fn settle(&self) -> Result<()> {
        self.check_mounted()?;
        let flushed_root = self.flushed_root.clone();
        self.work(move |root| {
            let failed = |e| RepoError::file("flush", root.display().to_string(), e);
            let dir = File::open(root).map_err(failed)?;
            syncfs(flushed_root.get_or_init(|| dir)).map_err(|e| failed(e.into()))
        })
        .await
    }

    pub(crate) async fn evict(&self, key: String) -> Result<()> {
        self.work(move |root| {
            let evict = |file| Ok(fadvise(&file, 0, None, Advice::DontNeed)?);
            let evicted = File::open(root.join(&key)).and_then(evict);
            if_found(evicted.map_err(|e| RepoError::file("read", key, e))).map(drop)
        })
        .await
    }

    pub(crate) async fn get(&self, key: &str, max: usize) -> Result<Vec<u8>> {
        self.traffic().reads += 1;
        let key = key.to_owned();
        self.work(move |root| {
            ogee_common::failpoint::hit("repository-read");
            let limit = u64::try_from(max).unwrap_or(u64::MAX).saturating_add(1);
            let object = look(root, "read", &key, || {
                let mut object = Vec::new();
                File::open(root.join(&key))?.take(limit).read_to_end(&mut object)?;
                Ok(object)
            })?;
            if object.len() > max {
                return Err(RepoError::corrupt(&key, "object too large"));
            }
            Ok(object)
        })
        .await
        .inspect(|object| self.traffic().read_bytes += object.len() as u64)
    }

    pub(crate) async fn describe(&self, key: &str) -> Result<Option<ListedObject>> {
        let key = key.to_owned();
        let found = self.work(move |root| describe(root, key)).await?;
        self.count_listing(found.iter().len());
        Ok(found)
    }

    pub(crate) async fn list<T: Send + 'static>(
        &self,
        prefix: &str,
        keep: impl Fn(&str) -> Option<T> + Send + 'static,
    ) -> Result<Vec<T>> {
        self.walk(prefix, None, usize::MAX, move |_, key| Ok(keep(&key))).await
    }

    /// Leaves out the objects that were stored after `until_unix_ms`.
    pub(crate) async fn page(
        &self,
        prefix: &str,
        start_after: Option<&str>,
        limit: usize,
        until_unix_ms: u64,
    ) -> Result<Vec<ListedObject>> {
        let is_old = move |object: &ListedObject| object.stored_unix_ms <= until_unix_ms;
        let keep = move |root: &Path, key| Ok(describe(root, key)?.filter(is_old));
        self.walk(prefix, start_after, limit, keep).await
    }

    /// Visits keys in ascending order until `keep` has kept `limit` of them.
    async fn walk<T: Send + 'static>(
        &self,
        prefix: &str,
        start_after: Option<&str>,
        limit: usize,
        keep: impl Fn(&Path, String) -> Result<Option<T>> + Send + 'static,
    ) -> Result<Vec<T>> {
        let prefix = prefix.to_owned();
        let after = start_after.unwrap_or_default().to_owned();
        let this = self.clone();
        self.work(move |root| {
            let is_wanted = |name: &String| {
                let holds_start = name.ends_with('/') && after.starts_with(name);
                name.starts_with(&prefix) && (*name > after || holds_start)
            };
            let top = &prefix[..prefix.rfind('/').map_or(0, |at| at + 1)];
            // The top folder may be missing, because the prefix may have no objects yet. A
            // subfolder that vanishes during the walk is an error, except for folders of blocks,
            // which garbage collection deletes when they are empty.
            let mut stack = if_found(names_descending(root, top, is_wanted))?.unwrap_or_default();
            let (mut found, mut visited) = (vec![], 0);
            while found.len() < limit
                && let Some(name) = stack.pop()
            {
                if name.ends_with('/') {
                    match names_descending(root, &name, is_wanted) {
                        Err(e) if e.kind == RepoErrorKind::NotFound && name.starts_with(BLOCKS) => {
                        }
                        names => stack.extend(names?),
                    }
                } else {
                    visited += 1;
                    found.extend(keep(root, name)?);
                }
            }
            this.count_listing(visited);
            Ok(found)
        })
        .await
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<()> {
        self.traffic().deletes += 1;
        let key = key.to_owned();
        self.work(move |root| match fs::remove_file(root.join(&key)) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(RepoError::file("delete", key, e)),
            _ => Ok(()),
        })
        .await
    }

    pub(crate) async fn sweep(&self, age: Duration) -> Result<u64> {
        let now = Duration::from_millis(clock::unix_ms());
        let names = self.list("tmp/", |key| Some(key.to_owned())).await?;
        self.work(move |root| {
            let mut swept = 0;
            for name in names {
                // Skip a temporary file that has disappeared, because its writer has finished with
                // it.
                let Ok(modified) = fs::metadata(root.join(&name)).and_then(|m| m.modified()) else {
                    continue;
                };
                let written = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
                if written + age <= now && fs::remove_file(root.join(&name)).is_ok() {
                    swept += 1;
                }
            }
            remove_empty_runs(root, now);
            Ok(swept)
        })
        .await
    }
}

/// Removes the empty block folders of backup runs that have not changed for an hour. A younger
/// empty folder may be about to get its first block, or to be flushed.
fn remove_empty_runs(root: &Path, now: Duration) {
    let limit = UNIX_EPOCH + now.saturating_sub(Duration::from_secs(3600));
    for run in fs::read_dir(root.join(BLOCKS)).into_iter().flatten().flatten() {
        if run.metadata().and_then(|folder| folder.modified()).is_ok_and(|time| time < limit) {
            // This fails unless the folder is empty.
            let _ = fs::remove_dir(run.path());
        }
    }
}

/// The keys in a folder, and its subfolders with a final `/`.
fn names_descending(
    root: &Path,
    folder: &str,
    is_wanted: impl Fn(&String) -> bool,
) -> Result<Vec<String>> {
    let failed = |e| RepoError::file("list", folder, e);
    let mut names = vec![];
    for entry in look(root, "list", folder, || fs::read_dir(root.join(folder)))? {
        let entry = entry.map_err(failed)?;
        // Skip a name that is not UTF-8, because Ogee cannot have created it.
        let Ok(name) = entry.file_name().into_string() else { continue };
        let slash = if entry.file_type().map_err(failed)?.is_dir() { "/" } else { "" };
        names.extend(Some(format!("{folder}{name}{slash}")).filter(&is_wanted));
    }
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(names)
}

fn describe(root: &Path, key: String) -> Result<Option<ListedObject>> {
    let found = if_found(look(root, "look for", &key, || fs::metadata(root.join(&key))))?;
    Ok(found.filter(|file| !file.is_dir()).map(|file| {
        let stored =
            file.mtime().saturating_mul(1000).saturating_add(file.mtime_nsec() / 1_000_000);
        ListedObject { key, bytes: file.len(), stored_unix_ms: stored.try_into().unwrap_or(0) }
    }))
}

/// While this guard exists, a thread that runs as root accesses files as the owner of the
/// repository. Otherwise a single command run by root would leave folders in which snapclone can
/// neither write nor delete.
struct AsOwner {
    previous: (Uid, Gid),
}

impl AsOwner {
    /// Returns `None` if the process is not root, or if the owner has no access to the folder.
    fn of(root: &Path) -> Option<Self> {
        let folder = Uid::effective().is_root().then(|| fs::metadata(root).ok())??;
        let owner =
            Self { previous: (setfsuid(folder.uid().into()), setfsgid(folder.gid().into())) };
        root.exists().then_some(owner)
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        setfsuid(self.previous.0);
        setfsgid(self.previous.1);
    }
}

fn flush(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Converts a link(2) failure. EPERM or EOPNOTSUPP means that the file system has no hard links.
fn not_linked(key: String, error: io::Error) -> RepoError {
    if matches!(Errno::from_io_error(&error), Some(Errno::PERM | Errno::OPNOTSUPP)) {
        let why = "the file system has no hard links, which a repository needs; \
            use ext4, XFS, Btrfs or NFS";
        return RepoError::new(RepoErrorKind::NoCreateIfAbsent, "write", key, why).because(error);
    }
    RepoError::file("write", key, error)
}

/// Accesses a path that may be missing. Reports `NotFound` only if the repository's description
/// exists and a second attempt also finds nothing.
fn look<T>(
    root: &Path,
    verb: &'static str,
    key: &str,
    look: impl Fn() -> io::Result<T>,
) -> Result<T> {
    let failed = |e| RepoError::file(verb, key, e);
    match look() {
        Err(e) if e.kind() == ErrorKind::NotFound && key != REPOSITORY => {
            is_there(root, verb, key)?;
            look().map_err(failed)
        }
        seen => seen.map_err(failed),
    }
}

/// Fails unless the repository's description exists.
fn is_there(root: &Path, verb: &'static str, key: &str) -> Result<()> {
    if root.join(REPOSITORY).try_exists().map_err(|e| RepoError::file(verb, key, e))? {
        return Ok(());
    }
    let why = "the repository has disappeared; is its folder mounted?";
    Err(RepoError::new(RepoErrorKind::NoStorage, verb, key, why))
}

/// Writes the object to a temporary file and returns its final and temporary paths. Refuses to
/// write under a bare mount point, where the next mount would hide the object.
fn write_temporary(root: &Path, key: &str, object: &[u8]) -> Result<(PathBuf, PathBuf)> {
    if key != REPOSITORY {
        is_there(root, "write", key)?;
    }
    let path = root.join(key);
    let temporary = root.join(TEMPORARY).join(format!("{:016x}", rng::nonzero_u64()));
    let parent = path.parent().unwrap_or(root);
    let written = fs::create_dir_all(root.join(TEMPORARY))
        .and_then(|()| fs::create_dir_all(parent))
        // Objects hold the data of guests, so only the owner and the group may read them.
        .and_then(|()| File::options().write(true).create_new(true).mode(0o660).open(&temporary))
        .and_then(|mut file| file.write_all(object));
    if let Err(e) = written {
        let _ = fs::remove_file(&temporary);
        return Err(RepoError::file("write", key, e));
    }
    Ok((path, temporary))
}

/// Detects that a directory's disk is listed in `/etc/fstab` but not mounted.
///
/// A bare mount point looks empty, or holds files written there by mistake. Invariant: if the mount
/// tables cannot be read, no disk is reported as missing.
#[derive(Debug, Clone)]
struct MountTables {
    fstab: PathBuf,
    mountinfo: PathBuf,
}

impl Default for MountTables {
    fn default() -> Self {
        Self { fstab: "/etc/fstab".into(), mountinfo: "/proc/self/mountinfo".into() }
    }
}

impl MountTables {
    /// Returns the mount point at or above `folder` whose disk is not mounted, if any.
    fn missing(&self, folder: &Path) -> Option<PathBuf> {
        // Column 2 of fstab(5); field 5 of proc_pid_mountinfo(5).
        let wanted = deepest(&fs::read_to_string(&self.fstab).ok()?, 1, folder)?;
        let mounted = deepest(&fs::read_to_string(&self.mountinfo).ok()?, 4, folder)?;
        (wanted.starts_with(&mounted) && wanted != mounted).then_some(wanted)
    }
}

/// Returns the deepest mount point in `column` that contains `folder`.
fn deepest(table: &str, column: usize, folder: &Path) -> Option<PathBuf> {
    let folder = real(folder);
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = lines.filter_map(|line| line.split_whitespace().nth(column)).map(unescaped);
    let above =
        points.map(PathBuf::from).filter(|point| point.is_absolute() && folder.starts_with(point));
    above.max_by_key(|point| point.components().count())
}

/// Undoes the escaping in `fstab` and `mountinfo`, which write a blank as `\040`, a tab as `\011`,
/// and a backslash as `\134`.
fn unescaped(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\")
}

/// Resolves symbolic links in the part of the path that exists.
fn real(folder: &Path) -> PathBuf {
    let found = folder.ancestors().find_map(|above| Some((above, above.canonicalize().ok()?)));
    let Some((above, real)) = found else { return folder.to_owned() };
    // Joining an empty path would add a slash.
    let rest = folder.strip_prefix(above).ok().filter(|rest| !rest.as_os_str().is_empty());
    rest.map_or(real.clone(), |rest| real.join(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nothing_is_made_or_kept_below_a_mount_point_without_its_disk() {
        let folder = tempfile::tempdir().expect("a folder");
        let point = folder.path().canonicalize().expect("it is there").join("backup");
        let tables = MountTables {
            fstab: folder.path().join("fstab"),
            mountinfo: folder.path().join("mountinfo"),
        };
        let mounted = |at: &Path| {
            let lines = format!(
                "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 8:2 / {} rw - ext4 /dev/b rw\n",
                at.display()
            );
            fs::write(&tables.mountinfo, lines).expect("written");
        };
        fs::write(&tables.fstab, format!("/dev/b {} ext4 nofail 0 0\n", point.display()))
            .expect("written");
        mounted(Path::new("/proc"));
        let backend =
            DirBackend { mounts: Arc::new(tables.clone()), ..DirBackend::new(&point.join("ogee")) };
        let error = backend.create(REPOSITORY, vec![1]).await.expect_err("its disk is missing");
        assert!(
            error.kind == RepoErrorKind::NoStorage && error.object == point.display().to_string(),
            "{error:?}"
        );
        assert!(!point.exists(), "nothing was made");
        mounted(&point);
        assert!(backend.create(REPOSITORY, vec![1]).await.expect("made"));
        backend.settle().await.expect("flushed");
        mounted(Path::new("/proc"));
        assert_eq!(
            backend.settle().await.expect_err("the disk went").kind,
            RepoErrorKind::NoStorage
        );
        assert_eq!(backend.get(REPOSITORY, 9).await.expect("reading is possible"), [1]);
    }

    #[test]
    fn a_folder_without_hard_links_is_refused_as_unfit() {
        let kind = |errno: Errno| not_linked(REPOSITORY.to_owned(), errno.into()).kind;
        assert_eq!(kind(Errno::PERM), RepoErrorKind::NoCreateIfAbsent);
        assert_eq!(kind(Errno::OPNOTSUPP), RepoErrorKind::NoCreateIfAbsent);
        assert_ne!(kind(Errno::NOSPC), RepoErrorKind::NoCreateIfAbsent);
    }

    #[test]
    fn a_disk_that_should_be_mounted_and_is_not_is_found() {
        let folder = tempfile::tempdir().expect("a folder");
        let tables = MountTables {
            fstab: folder.path().join("fstab"),
            mountinfo: folder.path().join("mountinfo"),
        };
        let missing = |at: &str| tables.missing(Path::new(at)).map(|p| p.display().to_string());
        assert_eq!(missing("/nowhere/backup"), None, "without tables nothing is known");
        let fstab = "# /nowhere/x is no mount point\nUUID=1 / ext4 defaults 0 1\n\
            UUID=2 none swap sw 0 0\n\
            UUID=3 /nowhere/backup xfs nofail 0 0\nUUID=4 /nowhere/my\\040disk xfs noauto 0 0\n";
        fs::write(&tables.fstab, fstab).expect("written");
        let mounted = |points: &[&str]| {
            let lines = points
                .iter()
                .map(|p| format!("36 35 98:0 / {p} rw,noatime shared:1 - ext3 /dev/x rw\n"));
            fs::write(&tables.mountinfo, lines.collect::<String>()).expect("written");
        };
        mounted(&["/"]);
        assert_eq!(missing("/nowhere/backup/ogee").as_deref(), Some("/nowhere/backup"));
        assert_eq!(missing("/nowhere/backup").as_deref(), Some("/nowhere/backup"));
        assert_eq!(missing("/nowhere/my disk/a").as_deref(), Some("/nowhere/my disk"));
        assert_eq!((missing("/nowhere/backups"), missing("/nowhere/x")), (None, None));
        mounted(&["/", "/nowhere/backup"]);
        assert_eq!(missing("/nowhere/backup/ogee"), None);
        mounted(&["/", "/nowhere/backup/usb"]);
        assert_eq!(missing("/nowhere/backup/usb/ogee"), None, "another disk was mounted below");
        assert_eq!(missing("/nowhere/backup/ogee").as_deref(), Some("/nowhere/backup"));
    }
}
