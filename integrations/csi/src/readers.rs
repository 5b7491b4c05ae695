//! Notices that a read-only device has missed a writer.
//!
//! The MDS does not know its readers, and no fence stops one. A node may be cut off while a writer
//! comes and goes, and then reads new data under old caches. So it notes the volume's attach epoch
//! before it maps. Invariant: a device is current only while that epoch lasts.

use crate::call::{OrInternal, Result};
use crate::keys::folder_for;
use ogee_common::id::AttachEpoch;
use ogee_sdk::VolumeInfo;
use std::io;
use std::path::PathBuf;

/// Beside the volume's keys, which outlive the plugin just as the mapping does.
fn record(handle: &str) -> Option<PathBuf> {
    folder_for(handle).map(|folder| folder.with_extension("epoch"))
}

/// The volume must have no writer, and no device on this node.
pub(crate) fn note(handle: &str, volume: &VolumeInfo) -> Result<()> {
    let write = |path: PathBuf| {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(path, volume.attach_epoch.to_string())
    };
    record(handle).map_or(Ok(()), write).or_internal("note the attach epoch")
}

/// Whether nobody has attached or rolled back the volume since the note. False without a note.
pub(crate) fn is_current(handle: &str, volume: &VolumeInfo) -> Result<bool> {
    let text = on_record(handle, std::fs::read_to_string)?;
    let now = AttachEpoch(volume.attach_epoch);
    Ok(!volume.attached && text.parse().is_ok_and(|noted| now.continues(AttachEpoch(noted))))
}

pub(crate) fn forget(handle: &str) -> Result<()> {
    on_record(handle, std::fs::remove_file)
}

fn on_record<T: Default>(handle: &str, work: impl FnOnce(PathBuf) -> io::Result<T>) -> Result<T> {
    match record(handle).map_or(Ok(T::default()), work) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        done => done.or_internal(format!("the noted attach epoch of {handle}")),
    }
}
