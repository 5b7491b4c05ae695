//! The trash.

use crate::border::{given, guarded, invalid, optional_text};
use crate::client::ogee_client;
use crate::results::visit;
use ogee_sdk::{Result, TrashKind};
use std::ffi::{c_char, c_int, c_void};

/// A deleted volume.
pub const OGEE_TRASH_VOLUME: u32 = 1;
/// A deleted snapshot.
pub const OGEE_TRASH_SNAPSHOT: u32 = 2;
/// What a volume held before a rollback. It comes back as a snapshot.
pub const OGEE_TRASH_BEFORE_ROLLBACK: u32 = 3;

/// A volume or snapshot that can be restored.
#[repr(C)]
pub struct ogee_trash_item {
    /// One of OGEE_TRASH_.
    pub kind: u32,
    /// The id of the volume or snapshot.
    pub id: u64,
    /// The volume's path, or "VOLUME@name".
    pub name: *const c_char,
    /// Its size.
    pub size_bytes: u64,
    /// When it goes for good, unless a disk fills up before.
    pub until_unix_ms: u64,
    /// All that is known about it.
    pub json: *const c_char,
}

/// Gets one item.
pub type ogee_trash_item_callback =
    Option<unsafe extern "C" fn(info: *const ogee_trash_item, context: *mut c_void) -> c_int>;

fn kind_of(kind: u32) -> Result<TrashKind> {
    match kind {
        OGEE_TRASH_VOLUME => Ok(TrashKind::Volume),
        OGEE_TRASH_SNAPSHOT => Ok(TrashKind::Snapshot),
        OGEE_TRASH_BEFORE_ROLLBACK => Ok(TrashKind::BeforeRollback),
        _ => Err(invalid(format!("{kind} is no OGEE_TRASH_ kind"))),
    }
}

/// Lists the trash, oldest first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_list_trash(
    client: Option<&ogee_client>,
    callback: ogee_trash_item_callback,
    context: *mut c_void,
) -> c_int {
    guarded(|| {
        visit(&given(client)?.0.trash()?, callback, context, |item, arena| ogee_trash_item {
            kind: match item.kind {
                TrashKind::Volume => OGEE_TRASH_VOLUME,
                TrashKind::Snapshot => OGEE_TRASH_SNAPSHOT,
                TrashKind::BeforeRollback => OGEE_TRASH_BEFORE_ROLLBACK,
            },
            id: item.id,
            name: arena.text(&item.name()),
            size_bytes: item.size_bytes,
            until_unix_ms: item.until_unix_ms,
            json: arena.json(item),
        })
    })
}

/// Brings an item back. `new_name` is a path for a volume, the part after the @ for a snapshot, or
/// NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_restore_from_trash(
    client: Option<&ogee_client>,
    kind: u32,
    id: u64,
    new_name: *const c_char,
) -> c_int {
    guarded(|| {
        given(client)?.0.restore_from_trash(kind_of(kind)?, id, optional_text(new_name)?).map(|_| 0)
    })
}

/// Deletes an item for good. Does nothing if it is not in the trash.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ogee_purge_from_trash(
    client: Option<&ogee_client>,
    kind: u32,
    id: u64,
) -> c_int {
    guarded(|| given(client)?.0.purge_from_trash(kind_of(kind)?, id).map(|()| 0))
}
