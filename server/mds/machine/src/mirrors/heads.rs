//! Prepares the head layer of a secondary for a sync or for a promotion.

use crate::attach::taking;
use crate::row::Counter;
use crate::snapshots::clones;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, layers};
use ogee_common::id::{LayerId, VolumeId, VolumeSnapshotId};

/// Ends and fences the attach of any sync worker that still has the secondary, and sets the
/// volume's size.
pub(crate) fn take_head(tx: &mut Tx<'_>, id: VolumeId, size_bytes: u64) -> Step<()> {
    let mut volume = VolumeRow { size_bytes, ..tx.expect(&id)? };
    taking::end_attach(tx, &mut volume)?;
    tx.put(&id, &volume);
    Ok(())
}

/// Discards a secondary's head, and replaces it with one that has the content of `base`, or zeros.
/// There is no need to wait until a former worker is fenced, because nobody will read the old head.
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
