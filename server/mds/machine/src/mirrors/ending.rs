//! Ends a mirror, for example when its volume is purged.

use crate::mirrors::points;
use crate::mirrors::rows::KeptSyncRow;
use crate::mirrors::rows::MirrorGroupRow;
use crate::mirrors::rows::MirrorRow;
use crate::mirrors::rows::MirroredDiskRow;
use crate::mirrors::rows::OpenSyncRow;
use crate::tx::Tx;
use crate::{Step, snapshots};
use ogee_common::id::VolumeId;

/// Forgets a volume's mirror, if it has one. Its visible snapshots stay.
pub(crate) fn end(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    let Some(row) = tx.get::<MirrorRow>(&id)? else { return Ok(()) };
    tx.delete::<MirrorRow>(&id);
    tx.delete::<MirroredDiskRow>(&(row.peer, row.disk.to_string()));
    tx.delete::<MirrorGroupRow>(&(row.peer, row.group, id));
    if let Some(holder) = row.holder() {
        tx.clear::<OpenSyncRow>(&holder)?;
    }
    for ((_, snapshot), _) in tx.under::<KeptSyncRow>(&id)? {
        snapshots::commands::reap(tx, snapshot)?;
    }
    row.points.iter().try_for_each(|point| snapshots::commands::reap(tx, point.snapshot).map(drop))
}

/// Ends the mirror of a volume that is being purged, and expires the snapshots of its syncs.
pub(crate) fn before_purge(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    end(tx, id)?;
    for ((_, snapshot), _) in tx.under::<KeptSyncRow>(&id)? {
        points::expire(tx, snapshot, false)?;
    }
    Ok(())
}
