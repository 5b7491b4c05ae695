//! Writes the row of a mirror together with its indexes.

use crate::mirrors::rows::MirrorGroupRow;
use crate::mirrors::rows::MirrorRow;
use crate::mirrors::rows::MirroredDiskRow;
use crate::mirrors::rows::OpenSyncRow;
use crate::tx::Tx;
use crate::{Step, snapshots};
use ogee_common::id::VolumeId;

/// Writes a mirror's row and its indexes. Removes the snapshots of former points if nothing else
/// needs them, and the record of a sync that the row no longer refers to.
pub(crate) fn put(tx: &mut Tx<'_>, id: VolumeId, row: &MirrorRow) -> Step<()> {
    let old = tx.get::<MirrorRow>(&id)?;
    tx.put(&id, row);
    let Some(old) = old else {
        tx.put(&(row.peer, row.disk.to_string()), &MirroredDiskRow(id));
        tx.put(&(row.peer, row.group, id), &MirrorGroupRow);
        return Ok(());
    };
    if old.group != row.group {
        tx.delete::<MirrorGroupRow>(&(old.peer, old.group, id));
        tx.put(&(row.peer, row.group, id), &MirrorGroupRow);
    }
    if let Some(holder) = old.holder().filter(|holder| row.holder() != Some(*holder)) {
        tx.clear::<OpenSyncRow>(&holder)?;
    }
    old.points.iter().try_for_each(|point| snapshots::commands::reap(tx, point.snapshot).map(drop))
}
