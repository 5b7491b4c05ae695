//! Deleting volumes. This is the only place that decides when one may be deleted.
//!
//! ```text
//!   named ──> in the trash ──> purged, while snapshots remain ──> no row
//!     └───────────────────────────^
//! ```
//!
//! Neither snapshots nor clones prevent a deletion. A deleted volume loses its name at once, and
//! its own data when it is purged. Its snapshots remain reachable through its id.
//!
//! Invariants: every snapshot has a volume row, and every volume row has a head layer, which is
//! empty for a purged volume. A purged volume keeps its row only while it has at least one
//! snapshot, which may be hidden.

use crate::access::rows::SharedRow;
use crate::attach::taking;
use crate::layers::gc;
use crate::outcome::CommandOutcome;
use crate::row::Counter;
use crate::snapshots::rows::SnapshotNameRow;
use crate::tx::Tx;
use crate::volumes::namespace::ROOT;
use crate::volumes::rows::{
    DeletedSnapshotRow, DeletedVolumeRow, DirectoryRow, PurgedVolumeRow, Retention, VolumeRow,
};
use crate::volumes::{info, lifecycle, namespace};
use crate::{Step, attach, layers, mirrors, snapshots};
use ogee_common::id::{DirectoryId, LayerId, VolumeId};
use ogee_common::name::{id_text, policy_of_snapshot};

/// The folder of deleted volumes. No path resolves to it.
pub(crate) const DELETED: DirectoryId = DirectoryId(0);
/// That folder's name in messages.
const DELETED_NAME: &str = "(deleted)";

impl VolumeRow {
    /// Whether the volume is in the trash or purged. Its `name` is then its last path.
    /// The target of a pool move counts as deleted too.
    pub fn is_deleted(&self) -> bool {
        self.directory == DELETED
    }
}

/// Deletes an empty folder or a volume. The volume goes to the trash if `retention` is given, and
/// is purged at once otherwise. With `takes`, it is deleted even if it is attached. Returns the
/// volume's previous state. Fails with `NotFound`, `Attached` or `InUse`.
pub fn delete(tx: &mut Tx<'_>, path: &str, takes: bool, retention: Option<Retention>) -> Step {
    if lifecycle::delete_folder(tx, path)? {
        return Ok(CommandOutcome::Done);
    }
    let (id, mut row) = namespace::volume(tx, path)?;
    attach::refuse_during_migration(&row)?;
    if let Some(attached) = row.attached.clone().filter(|_| !takes) {
        return Err(attached.refusal().into());
    }
    let before = info::volume(tx, id, &row)?;
    taking::end_attach(tx, &mut row)?;
    lifecycle::forget_name(tx, &row);
    put_deleted(tx, id, row, before.path.clone());
    match retention {
        Some(retention) => tx.put(&id, &DeletedVolumeRow { path: before.path.clone(), retention }),
        None => purge(tx, id, u64::MAX)?,
    }
    Ok(CommandOutcome::Volume(Box::new(before)))
}

/// Stores a volume's row in the folder of deleted volumes, where no path leads to it.
pub(crate) fn put_deleted(tx: &mut Tx<'_>, id: VolumeId, row: VolumeRow, name: String) {
    tx.put(&DELETED, &DirectoryRow { parent: ROOT, name: DELETED_NAME.to_owned() });
    tx.put(&id, &VolumeRow { directory: DELETED, name, ..row });
}

/// Frees all data of a deleted volume that no snapshot or clone needs. The volume's snapshots in
/// the trash are purged with it if their `Retention::order` is below `order`.
pub fn purge(tx: &mut Tx<'_>, id: VolumeId, order: u64) -> Step<()> {
    mirrors::ending::before_purge(tx, id)?;
    delete_policy_snapshots(tx, id)?;
    for (_, SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
        if tx.get::<DeletedSnapshotRow>(&snapshot)?.is_some_and(|row| row.retention.order < order) {
            tx.delete::<DeletedSnapshotRow>(&snapshot);
        }
        snapshots::commands::reap(tx, snapshot)?;
    }
    let head = tx.expect::<VolumeRow>(&id)?.layer;
    gc::retire_head(tx, head)?;
    // If snapshots keep the old head layer alive, reject its live readers and free the data that
    // was written after its last snapshot. Otherwise the whole layer is already being deleted, and
    // these calls do nothing.
    gc::refuse_readers(tx, head)?;
    gc::free_unread(tx, head)?;
    if !tx.has_under::<SnapshotNameRow>(&id)? {
        return gc::forget_volume(tx, id);
    }
    let row: VolumeRow = tx.expect(&id)?;
    let layer = LayerId(tx.next_id(Counter::Layer)?);
    tx.put(&layer, &layers::first(id, row.pool));
    tx.put(&id, &VolumeRow { layer, ..row });
    tx.put(&id, &PurgedVolumeRow);
    Ok(())
}

/// Deletes the snapshots that policies took of this volume, except shared ones. Policies do not
/// cover deleted volumes, so nothing else would ever delete them.
fn delete_policy_snapshots(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    for ((_, name), SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
        if policy_of_snapshot(&name).is_some() && !tx.has::<SharedRow>(&snapshot)? {
            snapshots::commands::delete(tx, &id_text(id.0), &name)?;
        }
    }
    Ok(())
}
