//! Pins the snapshots that a pool move needs, and releases them and the target volume when its
//! service task ends.

use crate::access::rows::VolumeAccessRow;
use crate::layers::gc;
use crate::pool_moves::hydration::cancel_hydration;
use crate::pool_moves::rows::{MovePinRow, MoveTargetRow, PoolMoveRow, SnapshotCopyRow};
use crate::row::Counter;
use crate::service_tasks::rows::ServiceTaskRow;
use crate::snapshots::clones;
use crate::tx::Tx;
use crate::volumes::deletion;
use crate::volumes::rows::VolumeRow;
use crate::{Step, layers, pool_moves, snapshots};
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId, VolumeSnapshotId};

pub(crate) fn pin(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step<()> {
    tx.put(&id, &MovePinRow);
    gc::put_snapshot(tx, id, &tx.expect(&id)?)
}

/// Unpins a snapshot, and deletes it if only the pin has kept it alive.
pub(crate) fn unpin(tx: &mut Tx<'_>, id: Option<VolumeSnapshotId>) -> Step<()> {
    let Some(id) = id else { return Ok(()) };
    tx.delete::<MovePinRow>(&id);
    snapshots::commands::reap(tx, id).map(drop)
}

/// Gives a target a new, empty head layer. Returns the old head, which the caller must retire.
pub(crate) fn empty_head(tx: &mut Tx<'_>, target: VolumeId) -> Step<LayerId> {
    let row: VolumeRow = tx.expect(&target)?;
    let layer = LayerId(tx.next_id(Counter::Layer)?);
    let old = row.layer;
    tx.put(&layer, &layers::first(target, row.pool));
    tx.put(&target, &VolumeRow { layer, attached: None, ..row });
    Ok(old)
}

/// Removes a move's own rows, but no snapshot.
pub(crate) fn forget(tx: &mut Tx<'_>, volume: VolumeId, row: &PoolMoveRow) -> Step<()> {
    tx.delete::<PoolMoveRow>(&volume);
    tx.delete::<MoveTargetRow>(&row.target);
    for (id, snapshot) in pool_moves::snapshots_of(tx, volume)?
        .into_iter()
        .chain(pool_moves::snapshots_of(tx, row.target)?)
    {
        tx.clear::<SnapshotCopyRow>(&id)?;
        tx.clear::<MovePinRow>(&id)?;
        gc::put_snapshot(tx, id, &snapshot)?;
    }
    Ok(())
}

/// Deletes a move's target volume, except for the data that clones read.
pub(crate) fn purge_target(tx: &mut Tx<'_>, target: VolumeId) -> Step<()> {
    let own = pool_moves::layers_of(tx, target)?;
    let head = empty_head(tx, target)?;
    clones::leave_head(tx, head, false)?;
    // Delete children first. A layer that is deleted as a whole needs no merge for each of its
    // snapshots.
    for layer in own.into_iter().rev() {
        snapshots::commands::remove_all_if_unused(tx, layer)?;
    }
    tx.clear::<VolumeAccessRow>(&target)?;
    deletion::purge(tx, target, u64::MAX)
}

/// Undoes the unfinished pool move of a service task that is ending, if it has one.
pub(crate) fn task_ends(
    tx: &mut Tx<'_>,
    id: ServiceTaskId,
    task: &ServiceTaskRow,
    now_unix_ms: u64,
) -> Step<()> {
    let Some((volume, row)) = pool_moves::of_task(tx, id, task)? else { return Ok(()) };
    cancel_hydration(tx, &row, now_unix_ms)?;
    forget(tx, volume, &row)?;
    unpin(tx, row.copying)?;
    unpin(tx, row.base)?;
    purge_target(tx, row.target)
}
