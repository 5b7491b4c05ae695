//! Remembers what a socket served last, even after the attachment and the daemon have ended.
//!
//! A saved or suspended guest has cached data of its volume, but cannot tell us from which state of
//! the volume. We therefore assume that the guest is the socket's last user. The same applies to a
//! mapped NBD device.
//!
//! ```text
//! PATH.served    the lineage, our last attach epoch and its stamp; 16 hexadecimal digits each
//! PATH.changed   the change marker: the volume has changed, and no guest has booted since
//! ```
//!
//! Invariant: an outdated record is renamed to the marker before a new record is written and before
//! anything is served. Nothing is synced, because a record that reverts to an older state can only
//! cause more refusals.

use crate::error::{HostError, OnFile, Result};
use ogee_client::AttachInfo;
use ogee_common::id::AttachEpoch;
use ogee_os::files::{beside, folder_of};
use ogee_proto::mds;
use rustix::fs::OFlags;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Whether no client has attached a volume between its epochs `last` and `now`. The boot epoch
/// cannot show this, because a migration does not change it.
pub(crate) fn is_same_epoch(last: AttachEpoch, now: AttachEpoch) -> bool {
    now < last || now.continues(last)
}

/// Identifies a state of a volume. A rollback or a replacement changes the lineage, and a new
/// writer changes the epoch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VolumeVersion {
    /// [`AttachInfo::lineage`], mixed with the cluster's id.
    pub(crate) lineage: u64,
    pub(crate) epoch: AttachEpoch,
    /// The stamp of the holder that served this version, or 0.
    pub(crate) stamp: u64,
}

impl VolumeVersion {
    pub(crate) fn found(volume: &mds::Volume) -> Self {
        let epoch = AttachEpoch(volume.attach_epoch);
        Self { lineage: volume.lineage ^ volume.cluster, epoch, stamp: 0 }
    }

    pub(crate) fn attached(info: &AttachInfo) -> Self {
        Self { lineage: info.lineage ^ info.native.cluster, epoch: info.epoch, stamp: 0 }
    }

    /// The volume's version just before the open that began its current boot epoch.
    pub(crate) fn before_open(info: &AttachInfo) -> Self {
        Self { epoch: AttachEpoch(info.boot.0.saturating_sub(1)), ..Self::attached(info) }
    }

    /// Whether `other` has another lineage or a later writer.
    pub(crate) fn is_outdated_by(self, other: Self) -> bool {
        self.lineage != other.lineage || !is_same_epoch(self.epoch, other.epoch)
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

    /// What was served last. A damaged record reads as lineage 0, which no volume has.
    pub(crate) fn read(&self) -> Result<Option<VolumeVersion>> {
        let bytes = or_missing(fs::read(&self.path)).on_file("read", &self.path)?;
        let text = String::from_utf8_lossy(&bytes);
        let mut words = text.split_whitespace();
        let mut next = || words.next().and_then(|it| u64::from_str_radix(it, 16).ok()).unwrap_or(0);
        let version = VolumeVersion { lineage: next(), epoch: AttachEpoch(next()), stamp: next() };
        Ok((!bytes.is_empty()).then_some(version))
    }

    /// Overwrites the record in place, which needs no free space.
    pub(crate) fn write(&self, version: VolumeVersion) -> Result<()> {
        let failed = |e| HostError::file("write", &self.path, e);
        fs::create_dir_all(folder_of(&self.path)).map_err(failed)?;
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o644);
        options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        let text =
            format!("{:016x} {:016x} {:016x}\n", version.lineage, version.epoch.0, version.stamp);
        options.open(&self.path).map_err(failed)?.write_all(text.as_bytes()).map_err(failed)
    }

    /// Sets the change marker if the volume has changed between the record and `now`. Otherwise
    /// returns the record's stamp, if any.
    pub(crate) fn mark_if_outdated(&self, now: VolumeVersion) -> Result<Option<u64>> {
        let last = self.read()?;
        if last.is_some_and(|last| last.is_outdated_by(now)) {
            fs::rename(&self.path, &self.marker).on_file("create", &self.marker)?;
            return Ok(None);
        }
        Ok(last.map(|last| last.stamp).filter(|stamp| *stamp != 0))
    }

    /// Removes both files.
    pub(crate) fn forget(&self) -> Result<()> {
        or_missing(fs::remove_file(&self.path)).on_file("remove", &self.path)?;
        self.remove_marker()
    }

    /// Removes the change marker, if there is one.
    pub(crate) fn remove_marker(&self) -> Result<()> {
        or_missing(fs::remove_file(&self.marker)).on_file("remove", &self.marker)
    }
}

/// Treats a missing file as an empty one.
pub(crate) fn or_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        other => other,
    }
}
