//! `ogee volume unmap`. Every step is idempotent, so an interrupted command can be run again.
//!
//! 1. Open the device exclusively. This fails if it is mounted, and prevents new mounts.
//! 2. Flush the kernel's cache to the server.
//! 3. Stop the supervisor, so that it does not repair the mapping.
//! 4. Disconnect the device.
//! 5. Stop the server, which drains its requests and detaches the volume.

use super::child::{self, END_LIMIT};
use super::device::{System, device_path};
use super::files::{MappingFiles, MappingRecord};
use crate::error::{HostError, OrFailure, Result};
use futures_util::future::BoxFuture;
use ogee_nbd::kernel::KernelNbd;
use rustix::fs::OFlags;
use serde::Serialize;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How many times to check a device that a process has open. udev briefly opens every new device.
const POLLS_MAX: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A mapping that was taken down.
#[derive(Debug, Serialize)]
pub struct Unmapped {
    /// The device.
    pub unmapped: PathBuf,
    volume: String,
}

/// The position of the record of `/dev/nbd<index>`.
pub fn find_device(mapped: &[MappingRecord], index: u32) -> Option<usize> {
    record_of_device(mapped, index, MappingRecord::is_attached)
}

/// The position of a device's record. Stale records may name the same device, so this prefers the
/// one that the kernel confirms, and then one whose supervisor runs.
fn record_of_device(
    mapped: &[MappingRecord],
    index: u32,
    is_attached: impl Fn(&MappingRecord) -> bool,
) -> Option<usize> {
    (0..mapped.len()).filter(|at| mapped[*at].index == index).max_by_key(|at| {
        let record = &mapped[*at];
        (
            is_attached(record),
            child::find_supervisor(record.supervisor_pid, &record.volume).is_some(),
        )
    })
}

/// Takes down a mapping recorded in `dir`. Without `force`, refuses a device that is in use.
pub fn unmap(dir: &Path, record: MappingRecord, force: bool) -> BoxFuture<'_, Result<Unmapped>> {
    Box::pin(async move {
        let device = device_path(record.index);
        let files = MappingFiles::of(dir, &record.volume);
        let work = tokio::task::spawn_blocking(move || match take_down(&files, &record, force) {
            Ok(()) => Ok(Unmapped { unmapped: device, volume: record.volume }),
            Err(error) => {
                Err(HostError::Unmap { device, volume: record.volume, source: Box::new(error) })
            }
        });
        work.await.or_failure("unmap")?
    })
}

pub(super) fn take_down(files: &MappingFiles, record: &MappingRecord, force: bool) -> Result<()> {
    // Touch the device only if it still belongs to this mapping, because another mapping may have
    // taken its number.
    let is_ours = record.is_attached();
    let held = if is_ours && !force { Some(flushed(files, record)?) } else { None };
    if let Some(supervisor) = child::find_supervisor(record.supervisor_pid, &record.volume) {
        supervisor.end(END_LIMIT)?;
    }
    if is_ours {
        let mut kernel = KernelNbd::open().map_err(HostError::Kernel)?;
        kernel.disconnect(record.index).map_err(HostError::Kernel)?;
    }
    // Close the device, because the kernel forgets its size and name only at the last close.
    drop(held);
    child::release_volume(files)?;
    files.forget();
    Ok(())
}

/// Opens the device exclusively and flushes it.
fn flushed(files: &MappingFiles, record: &MappingRecord) -> Result<File> {
    let mut polls = 0;
    while let Some(user) = System::default().user(record.index)? {
        polls += 1;
        if polls >= POLLS_MAX || !user.starts_with("opened") {
            return Err(HostError::DeviceInUse { user: Some(user) });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    if child::find_server(files).is_none() {
        return Err(HostError::NoServer { volume: record.volume.clone() });
    }
    let path = device_path(record.index);
    let flags = i32::try_from(OFlags::EXCL.bits()).unwrap_or_default();
    let opened = File::options().read(true).custom_flags(flags).open(&path);
    let device = opened.map_err(|e| match e.kind() {
        std::io::ErrorKind::ResourceBusy => HostError::DeviceInUse { user: None },
        _ => HostError::file("open", &path, e),
    })?;
    device.sync_all().map_err(|source| HostError::Flush { device: path, source })?;
    Ok(device)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_record_does_not_hide_the_mapping_of_a_device() {
        let record = |volume: &str, index| MappingRecord {
            volume: volume.to_owned(),
            disk: None,
            index,
            size_bytes: 1 << 20,
            read_only: false,
            connections: 1,
            live: 1,
            supervisor_pid: std::process::id(),
            server_pid: None,
        };
        let mapped = [record("a", 0), record("live", 0), record("b", 0), record("c", 1)];
        let find = |index| record_of_device(&mapped, index, |r| r.volume == "live");
        assert_eq!([0, 1, 2].map(find), [Some(1), Some(3), None]);
    }
}
