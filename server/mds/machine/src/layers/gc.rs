//! Garbage collection of layers and snapshots, and the layer tasks that carry it out.
//!
//! These functions are in one file because they call each other: removing a snapshot may leave its
//! layer unused, dropping that layer releases its parent snapshot, and a task without copysets
//! finishes at once. [`super`], [`super::tasks`] and [`crate::snapshots`] state the invariants.

use crate::access::rows::{SharedRow, VolumeAccessRow};
use crate::layers::filled;
use crate::layers::rows::{
    ChildRow, CounterpartRow, DeletedLayersRow, FilledRow, FlattenRow, FormerAncestryRow, LayerRow,
    ParentRef, SegmentRow, TaskEffect, TaskKind, TaskRow, TaskTodoRow,
};
use crate::mirrors::rows::{KeptSyncRow, SyncAliasRow};
use crate::policies::rows::ProtectionRow;
use crate::row::Counter;
use crate::snapshots::rows::{
    Consistency, GroupedRow, LayerSnapshotRow, SnapshotNameRow, SnapshotRow, SnapshotState,
    TemporaryRow, UnsettledRow,
};
use crate::tx::Tx;
use crate::vms::rows::VmRestartRow;
use crate::volumes::origins::LIVE;
use crate::volumes::rows::{
    BackupRow, DeletedSnapshotRow, FormerKeysRow, OriginRow, PurgedVolumeRow, TrashTimeRow,
    VolumeOptionsRow, VolumeRow,
};
use crate::{Step, layers, snapshots};
use ogee_common::id::{CopysetId, LayerId, SegmentIndex, VolumeId, VolumeSeq, VolumeSnapshotId};
use ogee_common::limits::ANCESTRY_DEPTH_MAX;
use ogee_proto::data::{NOBODY_READS, SEALED_PERMANENTLY};
use std::collections::BTreeSet;

/// Removes the rows of a purged volume if its last snapshot is gone.
pub(crate) fn forget_volume_if_unused(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    if !tx.has::<PurgedVolumeRow>(&id)? || tx.has_under::<SnapshotNameRow>(&id)? {
        return Ok(());
    }
    let head = tx.expect::<VolumeRow>(&id)?.layer;
    retire_head(tx, head)?;
    tx.delete::<PurgedVolumeRow>(&id);
    forget_volume(tx, id)
}

/// Removes a volume's own rows, but neither its name nor its layers.
pub(crate) fn forget_volume(tx: &mut Tx<'_>, id: VolumeId) -> Step<()> {
    tx.delete::<VolumeRow>(&id);
    tx.delete::<VolumeOptionsRow>(&id);
    tx.clear::<FormerKeysRow>(&id)?;
    tx.clear::<OriginRow>(&(id, LIVE))?;
    tx.clear::<ProtectionRow>(&id)?;
    tx.clear::<VmRestartRow>(&id)?;
    tx.clear::<VolumeAccessRow>(&id)?;
    Ok(tx.clear::<TrashTimeRow>(&id)?)
}

pub fn cancel_flatten(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    let Some(row) = tx.get::<FlattenRow>(&id)? else { return Ok(()) };
    // Placements only grow, so this includes every copyset that the task started with.
    for copyset in layers::copysets(tx, id, &tx.expect(&id)?)? {
        tx.delete::<TaskTodoRow>(&(copyset, row.task));
    }
    tx.delete::<TaskRow>(&row.task);
    tx.delete::<FlattenRow>(&id);
    Ok(())
}

/// Drops the layer's parent, after every copyset has finished copying.
pub fn finish_flatten(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    tx.delete::<FlattenRow>(&id);
    let mut layer: LayerRow = tx.expect(&id)?;
    let Some(parent) = layer.parent else { return Ok(()) };
    for (index, row) in layers::placement(tx, id, &layer, SegmentIndex(0), u32::MAX)? {
        if !tx.has::<SegmentRow>(&(id, index))? {
            tx.put(&(id, index), &SegmentRow::for_all_children(row.copysets));
            layer.segments += 1;
        }
    }
    // Remember the former ancestry, so that a salvage can repeat the flatten. Include that of the
    // oldest ancestor, because the copyset may also have lost the flatten of that layer, which may
    // be deleted by then.
    let mut chain = layers::ancestry(tx, &layer)?;
    let bottom = chain.last().unwrap_or(&parent).layer;
    if let Some(filled) = filled::nearest(tx, id)? {
        tx.put(&id, &filled);
    }
    if let Some(FormerAncestryRow(below)) = tx.get(&bottom)? {
        chain.extend(below);
    }
    chain.truncate(ANCESTRY_DEPTH_MAX);
    tx.put(&id, &FormerAncestryRow(chain));
    layer.parent = None;
    layer.depth = 0;
    layer.inherited = 0;
    tx.put(&id, &layer);
    leave_parent(tx, id, layer.volume, parent)
}

/// Creates a task for every copyset of a layer.
pub fn order(tx: &mut Tx<'_>, id: LayerId, kind: TaskKind, effect: TaskEffect) -> Step<()> {
    let copysets = layers::copysets(tx, id, &tx.expect(&id)?)?;
    create_task(tx, id, kind, effect, &copysets).map(drop)
}

/// Advances a head layer's seq past the seqs that the MDS may have issued and then forgotten in a
/// metadata recovery, because a client, a reader or a backup may still use one of them. Call this
/// before giving out the layer's seq. The caller must store `layer`.
pub fn skip_lost_seqs(tx: &mut Tx<'_>, id: LayerId, layer: &mut LayerRow) -> Step<()> {
    let next = layer.salvaged_at;
    if next <= layer.seq {
        return Ok(());
    }
    // Merge the skipped seqs, because copysets keep overwritten data for every seq that is not
    // merged. A client that still writes with a skipped seq does no harm, because a copyset refuses
    // it once a newer version exists.
    let [after, seq] = [layer.seq.0 - 1, next.0 - 1].map(VolumeSeq);
    layer.seq = next;
    order(tx, id, TaskKind::DropVersion { after, seq, next }, TaskEffect::None)
}

/// Orders every copyset to reject all further writes to a head layer that is being replaced. Its
/// client may be cut off from the MDS and keep writing, and would otherwise get acknowledgements
/// for writes that are discarded with the layer. The caller waits for [`crate::layers::is_fenced`].
pub(crate) fn fence_head(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    order(tx, id, TaskKind::Seal(SEALED_PERMANENTLY), TaskEffect::None)
}

/// Makes every copyset refuse live reads of a former head. The layer can never be attached again,
/// so the permanent seal that fences writers works for this too.
pub(crate) fn refuse_readers(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    if layers::former_head(tx, id)?.is_none() {
        return Ok(());
    }
    order(tx, id, TaskKind::Seal(SEALED_PERMANENTLY), TaskEffect::ReadersRefused)
}

/// Frees the data that a former head received after its newest snapshot, which nothing can read any
/// more. Call this after creating the seal that refuses its last writer and readers.
pub(crate) fn free_unread(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    let Some(layer) = layers::former_head(tx, id)?.filter(|l| l.snapshots > 0) else {
        return Ok(());
    };
    let snapshots = tx.under::<LayerSnapshotRow>(&id)?;
    let after = snapshots.last().map_or(VolumeSeq(0), |((_, seq), _)| *seq);
    let seq = layer.seq.max(layer.salvaged_at);
    let kind = TaskKind::DropVersion { after, seq, next: NOBODY_READS };
    order(tx, id, kind, TaskEffect::None)
}

/// Marks a layer as no longer its volume's head, and deletes it if it is unused.
pub(crate) fn retire_head(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    cancel_flatten(tx, id)?;
    let mut layer: LayerRow = tx.expect(&id)?;
    layer.head = false;
    tx.put(&id, &layer);
    drop_unused(tx, id, layer)
}

/// Starts to delete a layer and releases its parent, unless the layer is a volume's head, has a
/// snapshot, or is already being deleted.
pub(crate) fn drop_unused(tx: &mut Tx<'_>, id: LayerId, mut layer: LayerRow) -> Step<()> {
    if layer.head || layer.snapshots > 0 || layer.dropping {
        return Ok(());
    }
    cancel_flatten(tx, id)?;
    let copysets = layers::copysets(tx, id, &layer)?;
    layer.dropping = true;
    let parent = layer.parent.take();
    tx.put(&id, &layer);
    tx.delete::<BackupRow>(&id);
    create_task(tx, id, TaskKind::DropLayer, TaskEffect::LayerGone, &copysets)?;
    parent.map_or(Ok(()), |parent| leave_parent(tx, id, layer.volume, parent))
}

/// Registers `child` with its parent snapshot.
pub(crate) fn join_parent(
    tx: &mut Tx<'_>,
    child: LayerId,
    volume: VolumeId,
    parent: ParentRef,
) -> Step<()> {
    let LayerSnapshotRow(id) = tx.expect(&(parent.layer, parent.seq))?;
    let mut snapshot: SnapshotRow = tx.expect(&id)?;
    *layers::children_count(&mut snapshot, volume) += 1;
    tx.put(&(parent.layer, parent.seq, child), &ChildRow);
    put_snapshot(tx, id, &snapshot)
}

/// Transfers a layer to another volume. The caller must transfer its snapshots too.
pub(crate) fn change_volume(tx: &mut Tx<'_>, id: LayerId, volume: VolumeId) -> Step<()> {
    let layer: LayerRow = tx.expect(&id)?;
    if let Some(parent) = layer.parent {
        let LayerSnapshotRow(below) = tx.expect(&(parent.layer, parent.seq))?;
        let mut snapshot: SnapshotRow = tx.expect(&below)?;
        *layers::children_count(&mut snapshot, layer.volume) -= 1;
        *layers::children_count(&mut snapshot, volume) += 1;
        tx.put(&below, &snapshot);
    }
    tx.put(&id, &LayerRow { volume, ..layer });
    Ok(())
}

/// Releases a child's reference to its parent snapshot. The last reference deletes a hidden
/// snapshot. The maximum ancestry depth bounds the recursion.
pub(crate) fn leave_parent(
    tx: &mut Tx<'_>,
    child: LayerId,
    volume: VolumeId,
    parent: ParentRef,
) -> Step<()> {
    let LayerSnapshotRow(id) = tx.expect(&(parent.layer, parent.seq))?;
    let mut snapshot: SnapshotRow = tx.expect(&id)?;
    *layers::children_count(&mut snapshot, volume) -= 1;
    tx.delete::<ChildRow>(&(parent.layer, parent.seq, child));
    tx.put(&id, &snapshot);
    if snapshots::is_unused(tx, id, &snapshot)? {
        remove_snapshot(tx, id, &snapshot)?;
    }
    Ok(())
}

/// Removes every row of a layer whose chunks are gone.
pub fn forget_layer(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    for (key, _) in tx.under::<SegmentRow>(&id)? {
        tx.delete::<SegmentRow>(&key);
    }
    for (key, _) in tx.under::<CounterpartRow>(&id)? {
        tx.delete::<CounterpartRow>(&key);
    }
    tx.clear::<FilledRow>(&id)?;
    tx.clear::<FormerAncestryRow>(&id)?;
    tx.delete::<LayerRow>(&id);
    note_deleted(tx, id)
}

/// Adds an id to the spans of deleted layers, and joins the spans on both sides of it.
fn note_deleted(tx: &mut Tx<'_>, id: LayerId) -> Step<()> {
    let mut first = id;
    let mut last = id;
    for span in layers::deleted(tx, LayerId(id.0 - 1), 2)? {
        if span.start().0 <= id.0 + 1 {
            tx.delete::<DeletedLayersRow>(span.end());
            first = first.min(*span.start());
            last = last.max(*span.end());
        }
    }
    tx.put(&last, &DeletedLayersRow { first });
    Ok(())
}

/// Starts to seal every copyset of the layer at the seq after the snapshot.
pub(crate) fn seal_layer(
    tx: &mut Tx<'_>,
    layer: &mut LayerRow,
    id: VolumeSnapshotId,
    row: &mut SnapshotRow,
) -> Step<()> {
    let bound = VolumeSeq(row.seq.0 + 1);
    layer.min_seq = layer.min_seq.max(bound);
    let copysets = layers::copysets(tx, row.layer, layer)?;
    let effect = TaskEffect::SnapshotReady(id);
    row.state = match create_task(tx, row.layer, TaskKind::Seal(bound), effect, &copysets)? {
        Some(task) => {
            layer.seals += 1;
            SnapshotState::Sealing(task)
        }
        None => SnapshotState::Ready,
    };
    Ok(())
}

/// Writes a snapshot's row. If the snapshot is unused or awaits confirmation, also marks it as
/// unsettled, so that the leader deletes or finishes it later. Otherwise clears that mark.
pub fn put_snapshot(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<()> {
    if snapshots::is_unused(tx, id, row)? || row.state == SnapshotState::Confirming {
        tx.put(&id, &UnsettledRow);
    } else {
        tx.clear::<UnsettledRow>(&id)?;
    }
    tx.put(&id, row);
    Ok(())
}

/// Deletes a snapshot's rows but not its data. Returns the updated layer for the caller to write.
pub fn forget_snapshot(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<LayerRow> {
    tx.delete::<SnapshotRow>(&id);
    tx.delete::<SnapshotNameRow>(&(row.volume, row.name.clone()));
    tx.delete::<LayerSnapshotRow>(&(row.layer, row.seq));
    tx.clear::<UnsettledRow>(&id)?;
    tx.delete::<GroupedRow>(&id);
    tx.clear::<TemporaryRow>(&id)?;
    tx.clear::<KeptSyncRow>(&(row.volume, id))?;
    tx.clear::<SyncAliasRow>(&id)?;
    tx.clear::<OriginRow>(&(row.volume, id))?;
    tx.clear::<SharedRow>(&id)?;
    tx.clear::<DeletedSnapshotRow>(&id)?;
    if !row.hidden
        && let Some(mut volume) = tx.get::<VolumeRow>(&row.volume)?
    {
        volume.snapshots -= 1;
        tx.put(&row.volume, &volume);
    }
    forget_volume_if_unused(tx, row.volume)?;
    let mut layer: LayerRow = tx.expect(&row.layer)?;
    layer.snapshots -= 1;
    if row.state == SnapshotState::Confirming {
        layer.confirming -= 1;
    }
    Ok(layer)
}

/// Removes a childless snapshot and everything that only it kept alive.
pub fn remove_snapshot(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<()> {
    let mut layer = forget_snapshot(tx, id, row)?;
    if row.state == SnapshotState::Confirming && row.consistency == Consistency::Quiesced {
        // Seal the layer, because the client may not know the new seq. After the merge, newer
        // versions would hide anything that it writes with the old one.
        seal_layer(tx, &mut layer, id, &mut row.clone())?;
    }
    tx.put(&row.layer, &layer);
    if !layer.head && layer.snapshots == 0 {
        return drop_unused(tx, row.layer, layer);
    }
    let (after, next) = snapshots::neighbours(tx, row.layer, row.seq)?;
    let next = next.unwrap_or(layer.seq);
    if !layer.head && next == layer.seq {
        refuse_readers(tx, row.layer)?;
        return free_unread(tx, row.layer);
    }
    let kind = TaskKind::DropVersion { after, seq: row.seq, next };
    order(tx, row.layer, kind, TaskEffect::None)
}

/// Creates a layer task for `copysets` and returns its id. If there are no copysets, applies
/// `effect` immediately and returns `None`.
pub fn create_task(
    tx: &mut Tx<'_>,
    layer: LayerId,
    kind: TaskKind,
    effect: TaskEffect,
    copysets: &BTreeSet<CopysetId>,
) -> Step<Option<u64>> {
    let remaining = u32::try_from(copysets.len()).expect("copyset ids have 32 bits");
    let row = TaskRow { layer, kind, effect, remaining };
    if copysets.is_empty() {
        finish_task(tx, None, &row)?;
        return Ok(None);
    }
    let id = tx.next_id(Counter::Task)?;
    for copyset in copysets {
        tx.put(&(*copyset, id), &TaskTodoRow);
    }
    tx.put(&id, &row);
    Ok(Some(id))
}

pub(crate) fn finish_task(tx: &mut Tx<'_>, id: Option<u64>, task: &TaskRow) -> Step<()> {
    match task.effect {
        TaskEffect::None | TaskEffect::ReadersRefused => Ok(()),
        TaskEffect::LayerGone => forget_layer(tx, task.layer),
        TaskEffect::Flattened => finish_flatten(tx, task.layer),
        TaskEffect::SegmentOpen(index) => {
            if let Some(mut row) = tx.get::<SegmentRow>(&(task.layer, index))? {
                row.sealing = None;
                tx.put(&(task.layer, index), &row);
            }
            Ok(())
        }
        TaskEffect::SnapshotReady(snapshot) => {
            if let (Some(_), Some(mut layer)) = (id, tx.get::<LayerRow>(&task.layer)?) {
                layer.seals -= 1;
                tx.put(&task.layer, &layer);
            }
            if let Some(mut row) = tx.get::<SnapshotRow>(&snapshot)?
                && id.is_none_or(|id| row.state == SnapshotState::Sealing(id))
            {
                row.state = SnapshotState::Ready;
                put_snapshot(tx, snapshot, &row)?;
            }
            Ok(())
        }
    }
}
