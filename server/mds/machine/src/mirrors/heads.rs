//! Prepares the head layer of a secondary for a sync or for a promotion.

use crate::attach::taking;
use crate::row::Counter;
use crate::snapshots::clones;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, layers};
use ogee_common::id::{LayerId, VolumeId, VolumeSnapshotId};

/// Fences a worker that has the volume, and sets the volume's size.
pub(crate) fn take_head(tx: &mut Tx<'_>, id: VolumeId, size_bytes: u64) -> Step<()> {
    let mut volume = VolumeRow { size_bytes, ..tx.expect(&id)? };
    taking::end_attach(tx, &mut volume)?;
    tx.put(&id, &volume);
    Ok(())
}

/// Gives a secondary a new head that holds `base`, or else zeros. Nothing waits for a former worker
/// to be fenced, because nobody will read what it writes.
pub(super) fn reset_head(
    tx: &mut Tx<'_>,
    id: VolumeId,
    base: Option<VolumeSnapshotId>,
) -> Step<()> {
    let mut volume = VolumeRow { attached: None, ..tx.expect(&id)? };
    volume.outdate_guests();
    let old = volume.layer;
    if let Some(base) = base {
        clones::rebase_head(tx, (id, volume), &tx.expect(&base)?)?;
    } else {
        volume.layer = LayerId(tx.next_id(Counter::Layer)?);
        tx.put(&volume.layer, &layers::first(id, volume.pool));
        tx.put(&id, &volume);
    }
    clones::leave_head(tx, old, false)
}
