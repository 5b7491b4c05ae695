//! [`LoopDisk`]: a small file system under a chunkserver, which a test can fill with other files.

use anyhow::{Result, ensure};
use ogee_testkit::nbd::client;
use rustix::fs::{FallocateFlags, fallocate, syncfs};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Commands that make a file system with few inodes, and without a reserve for root.
pub(crate) const EXT4: &[&str] = &["mkfs.ext4", "-q", "-F", "-b4096", "-m0", "-N1024"];
pub(crate) const XFS: &[&str] = &["mkfs.xfs", "-q", "-i", "maxpct=1,size=2048"];
/// So small a btrfs gets only 8 MiB for metadata. With nodes of 16 KiB, Linux 6.18 then creates no
/// file once data has taken the rest, even after deletions (`findings/btrfs-stays-full.sh`).
pub(crate) const BTRFS: &[&str] = &["mkfs.btrfs", "-q", "-m", "single", "--nodesize", "4096"];

/// Unmounted when dropped.
pub(crate) struct LoopDisk {
    pub(crate) root: PathBuf,
}

impl LoopDisk {
    pub(crate) fn mount(mkfs: &[&str], size: &str, root: &Path) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "mounting needs root");
        let image = root.with_extension("image").display().to_string();
        client("truncate", &["--size", size, &image])?;
        client(mkfs[0], &[&mkfs[1..], &[image.as_str()]].concat())?;
        client("mount", &["-o", "loop", &image, &root.display().to_string()])?;
        Ok(Self { root: root.to_owned() })
    }

    fn others(&self) -> Result<PathBuf> {
        let folder = self.root.join("others");
        fs::create_dir_all(&folder)?;
        Ok(folder)
    }

    /// Takes every free inode. On btrfs they have no limit of their own.
    pub(crate) fn take_inodes(&self) -> Result<()> {
        let folder = self.others()?;
        if rustix::fs::statvfs(&folder)?.f_files > 0 {
            let mut number = fs::read_dir(&folder)?.count();
            while fits(File::create(folder.join(number.to_string())))? {
                number += 1;
            }
        }
        Ok(())
    }

    /// Takes every free block.
    pub(crate) fn take_bytes(&self) -> Result<()> {
        let file = File::options().create(true).append(true).open(self.others()?.join("bytes"))?;
        syncfs(&file)?;
        for step in [16 << 20, 1 << 20, 64 << 10, 4096] {
            let grow = || -> io::Result<()> {
                Ok(fallocate(&file, FallocateFlags::empty(), file.metadata()?.len(), step)?)
            };
            while fits(grow())? {}
        }
        Ok(())
    }

    /// Takes all free blocks but about this many bytes.
    pub(crate) fn leave(&self, bytes: u64) -> Result<()> {
        let file = File::create_new(self.others()?.join("bytes"))?;
        Ok(fallocate(&file, FallocateFlags::empty(), 0, self.free_bytes()? - bytes)?)
    }

    /// Removes the other files.
    pub(crate) fn give_back(&self) -> Result<()> {
        fs::remove_dir_all(self.others()?)?;
        self.free_bytes().map(drop)
    }

    pub(crate) fn free_bytes(&self) -> Result<u64> {
        // btrfs shows freed space only after its next commit.
        syncfs(File::open(&self.root)?)?;
        let stat = rustix::fs::statvfs(&self.root)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }
}

fn fits<T>(result: io::Result<T>) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::StorageFull => Ok(false),
        other => other.map(|_| true),
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // Also under a chunkserver that is still there.
        if let Err(error) = client("umount", &[Path::new("--lazy"), &self.root]) {
            eprintln!("{error:#}");
        }
    }
}
