//! Inspects and formats a block device, with sysfs and the tools of util-linux and e2fsprogs.
//!
//! This file finds facts; `new_disk.rs` decides whether a device may be erased. Only
//! [`BlockDevice::format`] and [`BlockDevice::erase_signatures`] destroy anything, and their tools
//! open the device exclusively, so they fail if it was mounted after our checks.

use crate::Result;
use ogee_chunkserver::daemon::UsedDisk;
use ogee_cli_support::fail::{self, OnFile, OrError};
use procfs::FromRead as _;
use procfs::process::MountInfos;
use rustix::fs::{OFlags, major, minor};
use serde::Deserialize;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The label of the file systems that Ogee creates. A repeated command recognises them by it.
const LABEL: &str = "ogee";
/// A smaller device has no room beside a chunkserver's log and ballast.
pub(crate) const DEVICE_BYTES_MIN: u64 = 512 << 20;
/// Where a file system is mounted read-only for a look at its contents.
const INSPECTION_DIR: &str = "/run/ogee-disk-check";
/// The search for data folders looks at this many folders, beginning with the shallow ones.
const SEARCHED_FOLDERS_MAX: usize = 5000;
/// A device is blank if this much of its start holds only zeros. That includes the first backup of
/// an ext4 superblock.
pub(crate) const BLANK_MIB: usize = 256;
/// Signatures of layers that may have a chunkserver's file system inside.
const CONTAINERS: [&str; 5] = ["crypto_LUKS", "LVM2_member", "zfs_member", "bcache", "drbd"];
const PARTITION_TABLES: [&str; 2] = ["gpt", "dos"];

/// What wipefs(8) has recognised on a device.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Signature {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) uuid: Option<String>,
    pub(crate) label: Option<String>,
}

/// Something on a device that erasing it would destroy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    /// The data folder of a registered chunkserver.
    Chunkserver { id: u32, cluster: [u8; 16] },
    /// A file system or data folder that cannot be read, and so may be a chunkserver's.
    Unreadable,
    /// Encryption, LVM, RAID or partitions that are not active, which may hide a chunkserver.
    Container,
    /// Other files, or another format.
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockDevice {
    /// Its node in `/dev`, without symbolic links.
    pub(crate) path: PathBuf,
    /// Its folder in sysfs. That of a partition is inside that of its drive.
    pub(crate) sysfs: PathBuf,
    number: u64,
}

/// Runs a program, and returns its standard output. The error quotes its standard error.
pub(crate) fn run_tool(line: &str, operands: &[&dyn AsRef<OsStr>]) -> Result<String> {
    run_tool_with_input(line, operands, "")
}

/// Like [`run_tool`], with a standard input that fits into a pipe.
pub(crate) fn run_tool_with_input(
    line: &str,
    operands: &[&dyn AsRef<OsStr>],
    input: &str,
) -> Result<String> {
    let (reader, mut writer) = std::io::pipe().or_failure("create a pipe")?;
    writer.write_all(input.as_bytes()).or_failure("write to a pipe")?;
    drop(writer);
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).args(operands).stdin(reader);
    let done = command.output().or_failure(format!("run {line}"))?;
    if !done.status.success() {
        let said = String::from_utf8_lossy(&done.stderr);
        let said = Vec::from_iter(said.split_whitespace()).join(" ");
        return Err(fail::failure(format!("{line} failed: {said}")));
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

impl BlockDevice {
    /// Returns `None` if `path` is not a block device. Fails if it does not exist.
    pub(crate) fn at(path: &Path) -> Result<Option<Self>> {
        let found = path.metadata().on_file("open", path)?;
        if !found.file_type().is_block_device() {
            return Ok(None);
        }
        let number = found.rdev();
        let link = PathBuf::from(format!("/sys/dev/block/{}:{}", major(number), minor(number)));
        let sysfs = link.canonicalize().on_file("open", &link)?;
        Ok(Some(Self { path: path.canonicalize().on_file("open", path)?, sysfs, number }))
    }

    /// The device whose whole file system is mounted at `dir`. `None` for a bind mount of a folder,
    /// and for a file system without a device of its own.
    pub(crate) fn mounted_at(dir: &Path) -> Option<Self> {
        let table = MountInfos::from_file("/proc/self/mountinfo").ok()?;
        let mount = table.0.into_iter().rfind(|mount| mount.mount_point == dir)?;
        let source =
            mount.mount_source.filter(|it| mount.root == "/" && it.starts_with("/dev/"))?;
        Self::at(Path::new(&source)).ok()?
    }

    /// Its size.
    pub(crate) fn bytes(&self) -> Result<u64> {
        File::open(&self.path)
            .and_then(|mut it| it.seek(SeekFrom::End(0)))
            .on_file("read", &self.path)
    }

    /// Whether both are the same device, or one is a partition of the other.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.sysfs.starts_with(&other.sysfs) || other.sysfs.starts_with(&self.sysfs)
    }

    /// Its partitions, followed by the device itself.
    pub(crate) fn parts(&self) -> Result<Vec<Self>> {
        let mut parts = vec![];
        for folder in entries(&self.sysfs).filter(|folder| folder.join("partition").exists()) {
            parts
                .extend(Self::at(&Path::new("/dev").join(folder.file_name().unwrap_or_default()))?);
        }
        parts.push(self.clone());
        Ok(parts)
    }

    pub(crate) fn mount_points(&self) -> Result<Vec<PathBuf>> {
        let table = MountInfos::from_file("/proc/self/mountinfo").or_failure("list the mounts")?;
        let number = format!("{}:{}", major(self.number), minor(self.number));
        Ok(table.0.into_iter().filter(|it| it.majmin == number).map(|it| it.mount_point).collect())
    }

    /// Fails with `Conflict` if anything uses the device or one of its partitions, and otherwise if
    /// it is unreadable or too small.
    pub(crate) fn require_unused(&self) -> Result<()> {
        let shown = self.path.display();
        let in_use =
            |how: &str| fail::conflict(format!("{shown} is in use: {how}; see: lsblk {shown}"));
        for part in self.parts()? {
            if let Some(how) = part.user()? {
                return Err(in_use(&format!("{} {how}", part.path.display())));
            }
        }
        // An exclusive open finds the remaining users: the kernel refuses it for swap, for mounts
        // in other namespaces, and for any other exclusive holder.
        let exclusive = OFlags::EXCL.bits().cast_signed();
        let mut file = match File::options().read(true).custom_flags(exclusive).open(&self.path) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                return Err(in_use(
                    "it is swap, is mounted in a container, or is held by a program",
                ));
            }
            opened => opened.on_file("open", &self.path)?,
        };
        if file.seek(SeekFrom::End(0)).on_file("read", &self.path)? < DEVICE_BYTES_MIN {
            return Err(fail::usage(format!(
                "{shown} is too small; a disk needs at least 512 MiB"
            )));
        }
        // Test that the device is readable. Otherwise a drive with read errors could be mistaken
        // for one without signatures.
        let start = file.rewind().and_then(|()| file.read_exact(&mut vec![0; 1 << 20]));
        start.on_file("read", &self.path)
    }

    /// Whether it shows no trace of earlier use, not even a file system without its superblock.
    pub(crate) fn is_blank(&self) -> Result<bool> {
        let mut file = File::open(&self.path).on_file("open", &self.path)?;
        let mut piece = vec![0; 1 << 20];
        let zeros = piece.clone();
        for _ in 0..BLANK_MIB {
            file.read_exact(&mut piece).on_file("read", &self.path)?;
            if piece != zeros {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Says how the device is used, as far as that can be named.
    fn user(&self) -> Result<Option<String>> {
        if let Some(at) = self.mount_points()?.first() {
            return Ok(Some(format!("is mounted at {}", at.display())));
        }
        let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
        // Look for loop devices and processes that use the device, because neither a loop device
        // nor QEMU opens it exclusively.
        let is_own_node = |path: &Path| {
            let is_own = |node: fs::Metadata| {
                node.file_type().is_block_device() && node.rdev() == self.number
            };
            path.metadata().is_ok_and(is_own)
        };
        let loops = entries(Path::new("/sys/block")).filter(|device| {
            let backing = fs::read_to_string(device.join("loop/backing_file")).unwrap_or_default();
            backing.starts_with("/dev/") && is_own_node(Path::new(backing.trim_end()))
        });
        if let Some(holder) = entries(&self.sysfs.join("holders")).chain(loops).next() {
            return Ok(Some(format!("is part of /dev/{}", name(&holder))));
        }
        for process in entries(Path::new("/proc")) {
            // Check the name first, because stat(2) hangs on a file of a dead disk or NFS server.
            let is_node = |fd: &Path| fd.read_link().is_ok_and(|to| to.starts_with("/dev"));
            if entries(&process.join("fd")).any(|fd| is_node(&fd) && is_own_node(&fd)) {
                let program = fs::read_to_string(process.join("comm")).unwrap_or_default();
                // udev briefly opens every device that has changed.
                if !program.contains("udev") {
                    let program = program.trim_end();
                    return Ok(Some(format!("is open in process {} ({program})", name(&process))));
                }
            }
        }
        Ok(None)
    }

    /// The signatures of the device itself, without those in its partitions.
    pub(crate) fn signatures(&self) -> Result<Vec<Signature>> {
        #[derive(Deserialize, Default)]
        struct Listing {
            signatures: Vec<Signature>,
        }
        let json = run_tool("wipefs --no-act --json", &[&self.path])?;
        if json.trim().is_empty() {
            return Ok(vec![]);
        }
        let listing: Listing = serde_json::from_str(&json).or_failure("read wipefs's output")?;
        Ok(listing.signatures)
    }

    /// The UUID of its file system, if Ogee has created that.
    pub(crate) fn own_uuid(&self) -> Result<Option<String>> {
        Ok(match &self.signatures()?[..] {
            [only] if only.is_own() => only.uuid.clone(),
            _ => None,
        })
    }

    /// What the device and its partitions hold. The list is empty if there is no signature, or only a
    /// file system that Ogee has created and not used yet.
    ///
    /// The newest files are visible only after the journal has been replayed, which writes to the
    /// device. So the journal is replayed only if `may_replay` is set or the file system is Ogee's.
    pub(crate) fn contents(&self, may_replay: bool) -> Result<Vec<Content>> {
        let parts = self.parts()?;
        let mut found = vec![];
        for part in &parts {
            for signature in part.signatures()? {
                let kind = &signature.kind[..];
                let without_replay = match kind {
                    "ext2" => Some("ro"),
                    "ext3" | "ext4" => Some("ro,noload"),
                    "xfs" | "f2fs" => Some("ro,norecovery"),
                    "btrfs" => Some("ro,rescue=nologreplay"),
                    _ => None,
                };
                let is_table_hidden =
                    PARTITION_TABLES.contains(&kind) && (parts.len() == 1 || part != self);
                if let Some(without_replay) = without_replay {
                    let replays = may_replay || signature.is_own();
                    let options = if replays { "ro" } else { without_replay };
                    found.extend(part.files(&signature, options)?);
                } else if CONTAINERS.contains(&kind) || kind.ends_with("_raid_member") {
                    found.push(Content::Container);
                } else {
                    found.push(if is_table_hidden { Content::Container } else { Content::Other });
                }
            }
        }
        Ok(found)
    }

    /// Mounts its file system with these options, and looks for data folders.
    fn files(&self, signature: &Signature, options: &str) -> Result<Vec<Content>> {
        let dir = Path::new(INSPECTION_DIR);
        fs::create_dir_all(dir).on_file("create", dir)?;
        let mount = format!("mount -t {} -o {options},nodev,noexec,nosuid", signature.kind);
        if run_tool(&mount, &[&self.path, &dir]).is_err() {
            return Ok(vec![Content::Unreadable]);
        }
        let found = contents_of(dir, signature.is_own());
        run_tool("umount", &[&dir])?;
        Ok(found)
    }

    /// Erases the signatures of the device and of its partitions.
    pub(crate) fn erase_signatures(&self) -> Result<()> {
        for part in self.parts()? {
            if !part.signatures()?.is_empty() {
                run_tool("wipefs --all --quiet", &[&part.path])?;
            }
        }
        Ok(())
    }

    /// Erases all signatures, creates an ext4 file system, and returns its UUID.
    pub(crate) fn format(&self) -> Result<String> {
        self.erase_signatures()?;
        // No blocks are reserved for root, because a chunkserver keeps a reserve of its own.
        run_tool(&format!("mkfs.ext4 -q -m 0 -L {LABEL}"), &[&self.path])?;
        self.own_uuid()?.ok_or_else(|| {
            fail::failure(format!("{} has no file system after mkfs.ext4", self.path.display()))
        })
    }
}

impl Signature {
    fn is_own(&self) -> bool {
        self.kind == "ext4" && self.label.as_deref() == Some(LABEL)
    }
}

/// Unmounts what an interrupted inspection has left mounted.
pub(crate) fn end_inspection() -> Result<()> {
    if crate::is_mount_point(Path::new(INSPECTION_DIR)).unwrap_or(false) {
        run_tool("umount", &[&INSPECTION_DIR])?;
    }
    Ok(())
}

/// The folders in a folder, without those that symbolic links lead to.
fn subfolders(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = fs::read_dir(folder).into_iter().flatten().flatten();
    all.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

/// What a mounted file system holds. `is_own` says that Ogee has created it.
fn contents_of(top: &Path, is_own: bool) -> Vec<Content> {
    let Ok(listing) = fs::read_dir(top).and_then(Iterator::collect::<Result<Vec<_>, _>>) else {
        return vec![Content::Unreadable];
    };
    let usual = top.join("ogee");
    let mut folders = VecDeque::from([top.to_owned()]);
    let mut found = vec![];
    for _ in 0..SEARCHED_FOLDERS_MAX {
        let Some(folder) = folders.pop_front() else { break };
        let has_data = folder.join("blocks").is_dir() && folder.join("wal").is_dir();
        match UsedDisk::peek(&folder).map(|used| used.id.zip(used.cluster)) {
            Some(Some((id, cluster))) => found.push(Content::Chunkserver { id, cluster }),
            Some(None) if has_data || (is_own && folder == usual) => {
                found.push(Content::Unreadable);
            }
            _ => folders.extend(subfolders(&folder).take(SEARCHED_FOLDERS_MAX - folders.len())),
        }
    }
    let is_other = |name: &OsStr| name != "lost+found" && name != "ogee";
    if !is_own || listing.iter().any(|entry| is_other(&entry.file_name())) {
        found.push(Content::Other);
    }
    found
}
