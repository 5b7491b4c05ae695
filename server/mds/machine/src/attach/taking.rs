//! Takes a volume away from its client. The client may be cut off from the MDS and continue
//! writing, so a layer task raises the fence in every copyset that the client may know of.
//!
//! Invariant: **a refused command detaches no client.** The command that ends the attach also makes
//! every check. If a separate, later command failed, the guest would have lost its disk for
//! nothing. See also [`crate::snapshots::clones::rollback`].

use crate::layers::gc;
use crate::layers::rows::{LayerRow, TaskEffect, TaskKind};
use crate::outcome::CommandOutcome;
use crate::tx::Tx;
use crate::volumes::info;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use crate::{Step, layers};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};

/// Orders every copyset of the head to reject attach epochs below the volume's latest one.
pub(crate) fn fence_older(tx: &mut Tx<'_>, row: &VolumeRow) -> Step<()> {
    gc::order(tx, row.layer, TaskKind::Fence(row.epoch), TaskEffect::None)
}

/// Whether some copyset may still accept a client that the volume was taken from.
pub fn is_unfenced(tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
    layers::has_task(tx, volume, |task| matches!(task.kind, TaskKind::Fence(_)))
}

/// Ends the attach, if there is one, and fences its client by raising the epoch to a value that no
/// client is given. The caller must store `row`.
pub(crate) fn end_attach(tx: &mut Tx<'_>, row: &mut VolumeRow) -> Step<()> {
    if row.attached.take().is_none() {
        return Ok(());
    }
    row.epoch = AttachEpoch(row.epoch.0 + 1);
    // Raising the boot epoch keeps the guest from attaching again. Skip that during a live
    // migration, because the guest may already be running at the destination and must be able to
    // attach there.
    if row.migration.is_none() {
        row.boot = row.epoch;
    }
    mark_unclean(tx, row.layer)?;
    fence_older(tx, row)
}

/// Ends the attach `ends` and the migration to the holder `cancels`. Returns the volume's previous
/// state. Fails with `NotFound`, or with `Attached` if another attach holds the volume. Without
/// `ends`, the source of the cancelled migration keeps it.
pub fn take(
    tx: &mut Tx<'_>,
    id: VolumeId,
    ends: Option<AttachEpoch>,
    cancels: Option<u64>,
) -> Step {
    let (id, mut row) = VolumeSelector::Number(id).find(tx)?;
    let before = info::volume(tx, id, &row)?;
    let cancelled = row.migration.take_if(|record| Some(record.holder) == cancels);
    if ends.is_some() || cancelled.is_none() {
        if let Some(other) = row.attached.clone().filter(|a| Some(a.epoch) != ends) {
            return Err(other.refusal().into());
        }
        end_attach(tx, &mut row)?;
    }
    tx.put(&id, &row);
    Ok(CommandOutcome::Volume(Box::new(before)))
}

/// Records that an earlier client's writes to the layer may still arrive, so that the next snapshot
/// seals the layer before it becomes ready.
pub fn mark_unclean(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    let mut layer: LayerRow = tx.expect(&id)?;
    layer.unclean = true;
    tx.put(&id, &layer);
    Ok(())
}
