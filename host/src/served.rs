//! Remembers what a socket served last, beyond the end of the attachment and of the daemon.
//!
//! A saved or suspended guest has caches of its volume, but cannot tell us of which state. So we
//! assume that it is the socket's last user. The same holds for a mapped NBD device.
//!
//! ```text
//! PATH.served    the layer and our last attach epoch, 16 hexadecimal digits each
//! PATH.changed   the change marker: the volume has changed, and no guest has booted since
//! ```
//!
//! Invariant: an outdated record becomes the marker by a rename, before a new record is written and
//! before anything is served. Nothing is synced, because an older record only refuses more.

use crate::error::{HostError, OnFile, Result};
use ogee_client::Volume;
use ogee_common::id::{AttachEpoch, LayerId};
use ogee_common::limits::RECOVERY_IDS_SKIPPED;
use ogee_os::files::{beside, folder_of};
use ogee_proto::mds;
use rustix::fs::OFlags;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A state of a volume. A rollback or a replacement changes the layer, and a writer the epoch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VolumeVersion {
    pub(crate) layer: LayerId,
    pub(crate) epoch: AttachEpoch,
}

impl VolumeVersion {
    pub(crate) fn found(volume: &mds::Volume) -> Self {
        Self { layer: LayerId(volume.layer), epoch: AttachEpoch(volume.attach_epoch) }
    }

    pub(crate) fn attached(volume: &Volume) -> Self {
        let info = volume.attach_info();
        Self { layer: info.layer, epoch: info.epoch }
    }

    /// Whether `other` has another layer or a later writer. A recovery of the metadata raises the
    /// epoch without a writer.
    pub(crate) fn is_outdated_by(self, other: Self) -> bool {
        let attaches = other.epoch.0.saturating_sub(self.epoch.0);
        self.layer != other.layer || !attaches.is_multiple_of(RECOVERY_IDS_SKIPPED)
    }
}

/// The two files of one socket.
#[derive(Debug)]
pub(crate) struct ServedRecord {
    path: PathBuf,
    pub(crate) marker: PathBuf,
}

impl ServedRecord {
    /// The files whose names begin with `path`.
    pub(crate) fn beside(path: &Path) -> Self {
        Self { path: beside(path, ".served"), marker: beside(path, ".changed") }
    }

    /// What was served last. A damaged record reads as layer 0, which no volume has.
    pub(crate) fn read(&self) -> Result<Option<VolumeVersion>> {
        let bytes = or_missing(fs::read(&self.path)).on_file("read", &self.path)?;
        let text = String::from_utf8_lossy(&bytes);
        let (layer, epoch) = text.trim_end().split_once(' ').unwrap_or_default();
        let hex = |text| u64::from_str_radix(text, 16).unwrap_or(0);
        let version = VolumeVersion { layer: LayerId(hex(layer)), epoch: AttachEpoch(hex(epoch)) };
        Ok((!bytes.is_empty()).then_some(version))
    }

    /// Overwrites the record in place, which needs no free space.
    pub(crate) fn write(&self, version: VolumeVersion) -> Result<()> {
        let failed = |e| HostError::file("write", &self.path, e);
        fs::create_dir_all(folder_of(&self.path)).map_err(failed)?;
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o644);
        options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        let text = format!("{:016x} {:016x}\n", version.layer.0, version.epoch.0);
        options.open(&self.path).map_err(failed)?.write_all(text.as_bytes()).map_err(failed)
    }

    /// Sets the change marker if `now` outdates the record.
    pub(crate) fn mark_if_outdated(&self, now: VolumeVersion) -> Result<()> {
        if self.read()?.is_some_and(|last| last.is_outdated_by(now)) {
            fs::rename(&self.path, &self.marker).on_file("create", &self.marker)?;
        }
        Ok(())
    }

    /// Removes both files.
    pub(crate) fn forget(&self) -> Result<()> {
        let remove = |path: &Path| or_missing(fs::remove_file(path)).on_file("remove", path);
        remove(&self.path)?;
        remove(&self.marker)
    }
}

/// Treats a missing file as an empty one.
fn or_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}
