//! Detects that a volume has had a writer since a read-only device was mapped.
//!
//! The MDS does not track read-only clients, and fencing does not stop them. A node may be cut off
//! while a writer attaches and detaches, and would then mix new data with its stale caches. So the
//! node records the volume's attach epoch before it maps. Invariant: a read-only device is valid
//! only while the volume is still in that epoch.

use crate::call::{OrInternal, Result};
use crate::keys::folder_for;
use ogee_common::id::AttachEpoch;
use ogee_sdk::VolumeInfo;
use std::io;
use std::path::PathBuf;

/// The file with the recorded epoch. It is next to the volume's staged keys, so that it outlives
/// the plugin as the mapping does.
fn record(handle: &str) -> Option<PathBuf> {
    folder_for(handle).map(|folder| folder.with_extension("epoch"))
}

/// Records the volume's attach epoch. The volume must have no writer, and no device on this node.
pub(crate) fn note(handle: &str, volume: &VolumeInfo) -> Result<()> {
    let write = |path: PathBuf| {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(path, volume.attach_epoch.to_string())
    };
    record(handle).map_or(Ok(()), write).or_internal("note the attach epoch")
}

/// Whether nobody has attached or rolled back the volume since its epoch was recorded. False if
/// there is no record.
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
