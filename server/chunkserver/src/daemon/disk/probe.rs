//! Probes the file system of a data folder, and diagnoses its faults. Every function here may
//! block.
//!
//! Invariant: nothing here creates a file, so the mount point of a missing disk stays empty.

use crate::daemon::error::{DaemonError, DaemonErrorKind, DaemonErrorReason};
use crate::store::BLOCKS_FOLDER;
use crate::store::error::with_causes;
use ogee_common::checksum::PAGE;
use ogee_disk::data_dir::{LOCK_NAME, taken_bytes};
use ogee_disk::{Ballast, DataDir, DiskError, DiskErrorKind};
use ogee_proto::mds::{DiskFault, DiskFaultKind, FileSystemUse};
use rustix::fs::{StatVfsMountFlags, statvfs};
use std::error::Error;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The error numbers of a broken device or file system. ext4 and XFS use the last two for
/// corruption.
const DRIVE_ERRORS: [i32; 7] = {
    use libc::{EBADMSG, EIO, ENODEV, ENOTCONN, ENXIO, EROFS, EUCLEAN};
    [EIO, EROFS, ENXIO, ENODEV, ENOTCONN, EUCLEAN, EBADMSG]
};
/// Files that are not Ogee's are reported only if they use more than `1 / OTHERS_SHARE` of the file
/// system, because a smaller amount may be the file system's own overhead.
const OTHERS_SHARE: u64 = 20;
/// With fewer free inodes than this, the file system is reported as out of inodes. The limit
/// exceeds the number of inodes that deleting the ballast frees, so that deleting it does not hide
/// the shortage.
const FREE_INODES_MIN: u64 = 100;

pub(super) fn is_drive_error(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|number| DRIVE_ERRORS.contains(&number))
}

/// Tests the device by writing and flushing one page. The page goes to the lock file, whose content
/// is never read.
pub(super) fn write(data_dir: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).open(data_dir.join(LOCK_NAME))?;
    file.write_all(&[0; PAGE])?;
    file.sync_data()
}

/// Measures how much of the file system foreign files use, and whether it lacks inodes or ballast.
pub(super) fn measure(data_dir: &Path) -> io::Result<FileSystemUse> {
    let stat = statvfs(data_dir)?;
    let parts = ["wal", "meta", BLOCKS_FOLDER].into_iter().chain(Ballast::FOLDERS);
    let own: u64 = parts.map(|part| taken_bytes(&data_dir.join(part))).sum::<io::Result<_>>()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    let others = bytes(stat.f_blocks.saturating_sub(stat.f_bfree)).saturating_sub(own);
    Ok(FileSystemUse {
        other_bytes: if others > bytes(stat.f_blocks) / OTHERS_SHARE { others } else { 0 },
        // btrfs has no fixed number of inodes, and reports none.
        lacks_inodes: stat.f_files > 0 && stat.f_favail < FREE_INODES_MIN,
        is_ballast_spent: Ballast::FOLDERS.iter().any(|part| !data_dir.join(part).exists()),
        id: file_system_id(data_dir).unwrap_or(0),
    })
}

/// Identifies a mounted file system among those of all hosts. Its UUID would not, because hosts that
/// were cloned from one image have the same.
fn file_system_id(data_dir: &Path) -> Option<u64> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let random = u64::from_str_radix(boot_id.replace('-', "").get(..16)?, 16).ok()?;
    Some(random ^ data_dir.metadata().ok()?.dev())
}

/// Classifies an error that ends the process, for the MDS. Returns `None` if the folder is locked,
/// because then another process serves this disk and reports for it.
pub(super) fn diagnose(data_dir: &Path, error: &DaemonError) -> Option<DiskFault> {
    let causes = || std::iter::successors(error.source(), |&cause| cause.source());
    if causes().any(|e| e.downcast_ref().map(DiskError::kind) == Some(DiskErrorKind::Locked)) {
        return None;
    }
    let mut text = with_causes(error);
    let is_gone = causes().any(|e| e.downcast_ref() == Some(&DaemonErrorReason::DirectoryGone));
    // The periodic check of the data directory treats any file that it cannot look up as missing.
    // Open the lock file to find out whether the real cause is a drive error.
    if let Some(error) = File::open(data_dir.join(LOCK_NAME)).err().filter(is_drive_error) {
        text = format!("open {}: {error}", data_dir.display());
    }
    // RocksDB and the chunk store keep only the text of an error, not its number, so search the
    // text for the message of each errno.
    let mentions = |number| {
        let message = io::Error::from_raw_os_error(number).to_string();
        message.split(" (").next().is_some_and(|words| text.contains(words))
    };
    let is_read_only =
        || statvfs(data_dir).is_ok_and(|s| s.f_flag.contains(StatVfsMountFlags::RDONLY));
    let kind = if DataDir::is_vacant(data_dir) {
        text = format!("{} is missing or empty", data_dir.display());
        DiskFaultKind::Missing
    } else if matches!(error.kind, DaemonErrorKind::Identity | DaemonErrorKind::DeclaredLost) {
        DiskFaultKind::Refused
    } else if mentions(libc::EROFS) || is_read_only() {
        DiskFaultKind::ReadOnly
    } else if DRIVE_ERRORS.into_iter().any(mentions) {
        DiskFaultKind::IoErrors
    } else if mentions(libc::ENOSPC) || mentions(libc::EDQUOT) {
        DiskFaultKind::Full
    } else if error.is_damage() || is_gone {
        DiskFaultKind::Damaged
    } else {
        DiskFaultKind::Other
    };
    Some(DiskFault { kind: kind.into(), text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_drive_is_blamed_only_for_its_own_errors() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        let kind = |number| {
            let cause = DiskError::new("write", path, io::Error::from_raw_os_error(number));
            let error = DaemonErrorKind::Disk.error("use", path, with_causes(&cause));
            diagnose(path, &error).unwrap().kind().as_str()
        };
        assert!(write(path).is_err());
        assert_eq!(kind(libc::ENOENT), "missing");
        File::create(path.join("superblock")).unwrap();
        let numbers = [libc::EIO, libc::EROFS, libc::ENOSPC, libc::EMFILE, libc::EACCES];
        assert_eq!(numbers.map(kind), ["io-errors", "read-only", "full", "other", "other"]);
    }
}
