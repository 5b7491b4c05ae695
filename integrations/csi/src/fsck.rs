//! Checks a file system before it is mounted, as a boot would.
//!
//! Invariant: only safe automatic repairs are made. Repairs that may lose data are left to a
//! person, so we never run `e2fsck -y` or `xfs_repair`.

use crate::call::{OrInternal, Result};
use crate::file_system::FileSystem;
use std::path::Path;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tonic::Status;

/// The low bytes of `s_state` and `s_feature_incompat` in the superblock of ext4.
const EXT4_STATE: usize = 1024 + 0x3a;
const EXT4_FEATURES: usize = 1024 + 0x60;
const EXT4_CLEAN: u8 = 1;
const EXT4_HAS_ERRORS: u8 = 2;
const EXT4_NEEDS_RECOVERY: u8 = 4;

/// Checks a writable device that is not mounted. The kernel checks XFS itself, when it mounts.
pub(crate) async fn check(file_system: FileSystem, device: &Path) -> Result<()> {
    if file_system == FileSystem::Xfs {
        return Ok(());
    }
    let output = Command::new("e2fsck").arg("-p").arg(device).output().await;
    let output = output.or_internal("start e2fsck")?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let start = text.split_whitespace().take(50).collect::<Vec<_>>().join(" ");
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1..=3) => {
            tracing::warn!(target: "controlpath", "e2fsck has made repairs: {start}");
            Ok(())
        }
        _ => Err(refusal(file_system, device, &format!("e2fsck ({}): {start}", output.status))),
    }
}

/// The error for a writable device whose check or mount has failed. The device stays mapped while
/// its pod waits, so that an admin can repair it.
pub(crate) fn refusal(file_system: FileSystem, device: &Path, why: &str) -> Status {
    let program = match file_system {
        FileSystem::Ext4 => "e2fsck -f",
        FileSystem::Xfs => "xfs_repair",
    };
    Status::failed_precondition(format!(
        "{}; if the file system is damaged, take a snapshot, and run on the node while the pod \
         waits: {program} {}",
        why.trim_end_matches('.'),
        device.display()
    ))
}

/// Whether the file system needs a writable mount before it can be mounted read-only: it has a
/// journal to replay, or recorded errors. A mount that skips the journal would miss data that was
/// synced.
pub(crate) async fn needs_recovery(
    file_system: FileSystem,
    device: &Path,
    first_page: &[u8],
) -> Result<bool> {
    if file_system == FileSystem::Ext4 {
        return Ok(first_page[EXT4_STATE] & (EXT4_CLEAN | EXT4_HAS_ERRORS) != EXT4_CLEAN
            || first_page[EXT4_FEATURES] & EXT4_NEEDS_RECOVERY != 0);
    }
    let mut command = Command::new("xfs_logprint");
    command.arg("-t").arg(device).env("LC_ALL", "C").stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().or_internal("start xfs_logprint")?;
    let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    while let Some(line) = lines.next_line().await.or_internal("read from xfs_logprint")? {
        if let Some((_, state)) = line.split_once("state: ") {
            // Kill xfs_logprint now, or it would go on to print the whole log.
            child.kill().await.or_internal("end xfs_logprint")?;
            return Ok(state.contains("DIRTY"));
        }
    }
    Err(Status::failed_precondition(
        "xfs_logprint cannot read the log of XFS; try a clone of the volume as ReadWriteOnce",
    ))
}
