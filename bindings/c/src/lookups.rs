//! Looks up and lists volumes, snapshots and folders.

use crate::border::{
    c_string, flags_of, given, guarded, labels_of, limit_of, optional_text, struct_of, text,
};
use crate::client::{OGEE_SHALLOW, ogee_client, ogee_text_callback};
use crate::limits::{lend_limits, ogee_limits};
use crate::results::{Arena, visit};
use ogee_sdk::{ListOptions, SnapshotInfo, VolumeInfo};
use std::ffi::{c_char, c_int, c_void};
use std::ptr::null;

/// A volume or a snapshot, as it was at the time of the call.
#[repr(C)]
pub struct ogee_info {
    /// The volume's path, or "VOLUME@name" for a snapshot. VOLUME is "id:N" if the snapshot's
    /// volume is deleted.
    pub name: *const c_char,
    /// The id of the volume. It survives renames and rollbacks, and is never used again, so a call
    /// by id cannot affect another volume that has taken the name.
    pub volume_id: u64,
    /// The id of the snapshot; 0 for a volume. Later snapshots have higher ids, and an id is never
    /// used again.
    pub snapshot_id: u64,
    /// The volume's size; for a snapshot, the size that its volume had.
    pub size_bytes: u64,
    /// When the volume was created or the snapshot was taken, in milliseconds since 1970.
    pub created_unix_ms: u64,
    /// For a clone, the current name of the "VOLUME@name" that it shares data with, until it is
    /// flattened; otherwise empty. A clone of a live volume names only the volume. A deleted source
    /// appears as "id:N".
    pub parent: *const c_char,
    /// Its labels.
    pub labels: *const *const c_char,
    /// Whether a client has the volume open for writing; false for a snapshot.
    pub attached: bool,
    /// The volume's pool; empty for a snapshot.
    pub pool: *const c_char,
    /// The permanent id that identifies the volume or snapshot across clusters, such as
    /// "3f9a1c2e77b04d15-12" or "3f9a1c2e77b04d15-12@7". A restored or mirrored volume may have
    /// adopted the disk id of its origin. See ogee_resolve_disk.
    pub disk_id: *const c_char,
    /// The hosts to which the volume is assigned, which allows them to attach it. An entry
    /// "group:NAME" stands for a group of hosts. NULL for a snapshot.
    pub hosts: *const *const c_char,
    /// The volume's own rate limits; NULL for a snapshot. If its tenant has lower limits ("ceiling"
    /// in `json`), those apply instead.
    pub limits: *const ogee_limits,
    /// All details of the volume or snapshot, as JSON.
    pub json: *const c_char,
}

/// A callback that receives one volume or snapshot.
pub type ogee_info_callback =
    Option<unsafe extern "C" fn(info: *const ogee_info, context: *mut c_void) -> c_int>;

/// Which volumes to list.
#[repr(C)]
pub struct ogee_list_options {
    /// Set by OGEE_INIT.
    pub struct_size: usize,
    /// Lists only volumes below this folder. A missing folder counts as empty.
    pub folder: *const c_char,
    /// Lists only volumes that have all these labels.
    pub labels: *const *const c_char,
    /// Continues a listing after the volume of this name.
    pub after: *const c_char,
    /// The maximum number of volumes to list; 0 is no limit.
    pub limit: u32,
    /// OGEE_SHALLOW.
    pub flags: u32,
}

fn volume_info(v: &VolumeInfo, arena: &mut Arena) -> ogee_info {
    ogee_info {
        name: arena.text(&v.path),
        volume_id: v.id,
        snapshot_id: 0,
        size_bytes: v.size_bytes,
        created_unix_ms: v.created_unix_ms,
        parent: arena.text(&v.parent),
        labels: arena.labels(&v.labels),
        attached: v.attached,
        pool: arena.text(&v.pool),
        disk_id: arena.text(&v.disk_id),
        hosts: arena.texts(&v.hosts),
        limits: lend_limits(&v.limits, arena),
        json: arena.json(v),
    }
}

pub(crate) fn snapshot_info(s: &SnapshotInfo, arena: &mut Arena) -> ogee_info {
    ogee_info {
        name: arena.text(&format!("{}@{}", s.volume, s.name)),
        volume_id: s.volume_id,
        snapshot_id: s.id,
        size_bytes: s.size_bytes,
        created_unix_ms: s.created_unix_ms,
        parent: c"".as_ptr(),
        labels: arena.labels(&s.labels),
        attached: false,
        pool: c"".as_ptr(),
        disk_id: arena.text(&s.disk_id),
        hosts: null(),
        limits: null(),
        json: arena.json(s),
    }
}

/// Looks up one volume or snapshot.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_stat(
    client: Option<&ogee_client>,
    name: *const c_char,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let client = &given(client)?.0;
        let name = text(name)?;
        if name.contains('@') {
            visit(&[client.snapshot(name)?], callback, context, snapshot_info)
        } else {
            visit(&[client.volume(name)?], callback, context, volume_info)
        }
    })
}

/// Passes the cluster's identity to the callback: 32 hexadecimal digits. The cluster's disk ids
/// begin with the first 16.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_cluster_id(
    client: Option<&ogee_client>,
    callback: ogee_text_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| Ok(given(callback)?(c_string(&given(client)?.0.cluster_id()?).as_ptr(), context)))
}

/// Resolves a disk id to a volume or snapshot of this cluster, which may have been deleted, and
/// passes a selector such as "id:12" to the callback. If the id is from another cluster and no
/// volume here has adopted it, returns 0 without calling the callback.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_resolve_disk(
    client: Option<&ogee_client>,
    disk_id: *const c_char,
    callback: ogee_text_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let found = given(client)?.0.resolve_disk(text(disk_id)?)?;
        Ok(found.map_or(0, |found| callback(c_string(found.as_ref()).as_ptr(), context)))
    })
}

/// Lists volumes in the order of their paths. `options` may be NULL. A long listing is not atomic:
/// a volume that is renamed meanwhile may appear twice or not at all. Filtering by labels still
/// scans every volume in the folder.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_volumes(
    client: Option<&ogee_client>,
    options: *const ogee_list_options,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let o = struct_of(options)?;
        let [shallow] = flags_of(o.flags, [OGEE_SHALLOW])?;
        let options = ListOptions::new()
            .folder(optional_text(o.folder)?.unwrap_or_default())
            .shallow(shallow)
            .labels(labels_of(o.labels)?)
            .after(optional_text(o.after)?.unwrap_or_default())
            .limit(limit_of(o.limit as usize));
        visit(&given(client)?.0.list_volumes(&options)?.volumes, callback, context, volume_info)
    })
}

/// Lists the paths of the folders below `folder`, which may be NULL. Flags: OGEE_SHALLOW.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_folders(
    client: Option<&ogee_client>,
    folder: *const c_char,
    flags: u32,
    callback: ogee_text_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let callback = given(callback)?;
        let [shallow] = flags_of(flags, [OGEE_SHALLOW])?;
        let folder = optional_text(folder)?.unwrap_or_default();
        let options = ListOptions::new().folder(folder).shallow(shallow);
        let folders = given(client)?.0.list_volumes(&options)?.folders;
        let show = |path: &String| callback(c_string(path).as_ptr(), context);
        Ok(folders.iter().map(show).find(|stop| *stop != 0).unwrap_or(0))
    })
}

/// Lists the snapshots of a volume, oldest first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_snapshots(
    client: Option<&ogee_client>,
    volume: *const c_char,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| visit(&given(client)?.0.snapshots(text(volume)?)?, callback, context, snapshot_info))
}

/// Lists the first `limit` snapshots that have all these labels and an id above `after_id`. This
/// covers all volumes, including deleted ones. `labels` may be NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_find_snapshots(
    client: Option<&ogee_client>,
    labels: *const *const c_char,
    after_id: u64,
    limit: usize,
    callback: ogee_info_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        let all =
            given(client)?.0.list_snapshots(&labels_of(labels)?, after_id, limit_of(limit))?;
        visit(&all, callback, context, snapshot_info)
    })
}
