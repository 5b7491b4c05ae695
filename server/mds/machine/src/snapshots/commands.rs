//! Creates, confirms and deletes snapshots. [`super`] states the invariants.

use crate::access::rows::SharedRow;
use crate::attach::ExpectedHead;
use crate::layers::gc;
use crate::layers::rows::{LayerRow, TaskEffect, TaskKind};
use crate::mirrors::rows::SyncAliasRow;
use crate::outcome::{CommandOutcome, SnapshotInfo};
use crate::refusal::{CommandRefusal, SNAPSHOTS_PER_VOLUME_MAX};
use crate::row::Counter;
use crate::snapshots::FOR_CLONE;
use crate::snapshots::rows::{
    Consistency, LayerSnapshotRow, SnapshotNameRow, SnapshotRow, SnapshotState, TemporaryRow,
};
use crate::tx::Tx;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{info, namespace};
use crate::{Step, access, attach, layers, mirrors, snapshots};
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId, VolumeSeq, VolumeSnapshotId};
use ogee_common::name::{Labels, TASK_SNAPSHOT, is_temporary_snapshot};

pub struct NewSnapshot<'a> {
    pub volume: VolumeId,
    /// The snapshot's name, or `None` for a hidden snapshot with a generated name.
    pub name: Option<&'a str>,
    pub expected: ExpectedHead,
    pub consistency: Consistency,
    pub now_unix_ms: u64,
}

/// A snapshot whose row is not written yet.
pub struct PendingSnapshot {
    pub id: VolumeSnapshotId,
    pub row: SnapshotRow,
    /// The snapshot's layer. The caller writes it.
    pub layer: LayerRow,
}

/// Commits a snapshot of a volume's head. Fails with `NotFound`, `AlreadyExists` or `Limit`, or
/// with `Unavailable` when the volume is not as the leader expected.
pub fn create(tx: &mut Tx<'_>, new: &NewSnapshot<'_>) -> Step {
    let PendingSnapshot { id, mut row, mut layer } = begin(tx, new)?;
    let is_sealed = layer.min_seq > row.seq;
    if row.consistency == Consistency::Quiesced && !is_sealed {
        row.state = SnapshotState::Confirming;
        layer.confirming += 1;
    }
    tx.put(&row.layer, &layer);
    finish(tx, id, &row)
}

/// Checks that the snapshot can be created, records its name and raises the layer's seq. Seals the
/// layer if a client may still send writes with the snapshot's seq. The caller must store the
/// returned snapshot row and layer row.
///
/// # Errors
/// As [`create`].
pub fn begin(tx: &mut Tx<'_>, new: &NewSnapshot<'_>) -> Step<PendingSnapshot> {
    let sync = mirrors::last_sync(tx, new.volume)?;
    // A snapshot of a secondary, and so its backup, has the date of its data. With today's date,
    // the backups of a stalled mirror would look current, and would make the older backups expire.
    let as_of_unix_ms = mirrors::secondary_as_of_unix_ms(tx, new.volume)?;
    let now_unix_ms = as_of_unix_ms.map_or(new.now_unix_ms, |then| then.min(new.now_unix_ms));
    begin_on(tx, &NewSnapshot { now_unix_ms, ..*new }, sync.as_ref().map(|(_, row)| row))
}

/// Like [`begin`], but if `content` is given, the new snapshot has the data of that snapshot
/// instead of the head's. It is then taken of a new, empty layer whose parent is `content`.
pub(crate) fn begin_on(
    tx: &mut Tx<'_>,
    new: &NewSnapshot<'_>,
    content: Option<&SnapshotRow>,
) -> Step<PendingSnapshot> {
    let (_, mut volume) = attach::find(tx, &VolumeSelector::Number(new.volume))?;
    let mut layer: LayerRow = tx.expect(&volume.layer)?;
    let attached = volume.attached.as_ref().map(|a| a.epoch);
    let consistency_fits = (new.consistency == Consistency::Detached) == attached.is_none();
    let head = ExpectedHead { layer: volume.layer, seq: layer.seq, attached };
    if content.is_none() && (new.expected != head || !consistency_fits) {
        return Err(CommandRefusal::Moved { layer: volume.layer, seq: layer.seq }.into());
    }
    if layer.snapshots >= SNAPSHOTS_PER_VOLUME_MAX || volume.snapshots >= SNAPSHOTS_PER_VOLUME_MAX {
        return Err(CommandRefusal::TooManySnapshots.into());
    }
    let id = VolumeSnapshotId(tx.next_id(Counter::Snapshot)?);
    let name = new.name.map_or_else(|| format!("{FOR_CLONE}{}", id.0), str::to_owned);
    if tx.has::<SnapshotNameRow>(&(new.volume, name.clone()))? {
        let path = namespace::path_of(tx, &volume)?;
        return Err(CommandRefusal::SnapshotTaken { path, name }.into());
    }
    if new.name.is_some() {
        volume.snapshots += 1;
        tx.put(&new.volume, &volume);
    }
    if let Some(content) = content {
        layer = LayerRow { head: false, ..snapshots::layer_on(tx, new.volume, content)? };
        tx.put(&id, &SyncAliasRow(content.as_parent()));
        // This changes only our copy of the volume's row, so the volume keeps its real head.
        volume.layer = LayerId(tx.next_id(Counter::Layer)?);
        volume.size_bytes = content.size_bytes;
        tx.put(&volume.layer, &layer);
        gc::join_parent(tx, volume.layer, new.volume, content.as_parent())?;
    }
    gc::skip_lost_seqs(tx, volume.layer, &mut layer)?;
    let seq = layer.seq;
    layer.seq = VolumeSeq(seq.0 + 1);
    layer.snapshots += 1;
    let mut row = SnapshotRow {
        volume: new.volume,
        name: name.clone(),
        layer: volume.layer,
        seq,
        size_bytes: volume.size_bytes,
        segments: layer.segments + layer.inherited,
        created_unix_ms: new.now_unix_ms,
        state: SnapshotState::Ready,
        consistency: new.consistency,
        hidden: new.name.is_none(),
        clones: 0,
        rollbacks: 0,
        labels: Labels::new(),
    };
    if is_temporary_snapshot(&name) {
        let task = name.strip_prefix(TASK_SNAPSHOT).and_then(|task| task.parse().ok());
        tx.put(&id, &TemporaryRow { task: task.map(ServiceTaskId) });
    }
    tx.put(&(new.volume, name), &SnapshotNameRow(id));
    tx.put(&(volume.layer, seq), &LayerSnapshotRow(id));
    if new.consistency == Consistency::Bypassed || layer.unclean || layer.seals > 0 {
        gc::seal_layer(tx, &mut layer, id, &mut row)?;
    } else if layer.head && access::of(tx, new.volume)?.writer.is_some() {
        // A write ticket for the snapshot's seq has been issued, so seal the layer to prevent its
        // misuse. A well-behaved client never writes with that seq again, so the snapshot does not
        // wait for the seal.
        gc::order(tx, volume.layer, TaskKind::Seal(layer.seq), TaskEffect::None)?;
    }
    Ok(PendingSnapshot { id, row, layer })
}

/// Like [`crate::layers::gc::put_snapshot`], and returns the snapshot as the command's outcome.
pub fn finish(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step {
    gc::put_snapshot(tx, id, row)?;
    Ok(CommandOutcome::Snapshot(Box::new(info::snapshot(tx, id, row)?)))
}

/// Decrements the layer's count of snapshots that await confirmation.
pub(crate) fn end_confirming(tx: &mut Tx<'_>, layer: LayerId) -> Step<LayerRow> {
    let mut row: LayerRow = tx.expect(&layer)?;
    row.confirming -= 1;
    tx.put(&layer, &row);
    Ok(row)
}

/// Marks a snapshot as ready, after the leader has verified that the client stayed quiesced until
/// the commit. Idempotent. Does nothing to a member of an unconfirmed group. Fails with `NotFound`.
pub fn confirm(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step {
    let mut row: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
    if row.state == SnapshotState::Confirming && snapshots::group_in_progress(tx, id)?.is_none() {
        end_confirming(tx, row.layer)?;
        row.state = SnapshotState::Ready;
    }
    finish(tx, id, &row)
}

/// Seals the layer of an unconfirmed snapshot, because the client may have resumed writing before
/// the commit. Idempotent. Does nothing to a member of an unconfirmed group. Fails with `NotFound`.
pub fn seal(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step {
    let mut row: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
    if row.state == SnapshotState::Confirming && snapshots::group_in_progress(tx, id)?.is_none() {
        let mut layer = end_confirming(tx, row.layer)?;
        row.consistency = Consistency::Bypassed;
        gc::seal_layer(tx, &mut layer, id, &mut row)?;
        tx.put(&row.layer, &layer);
    }
    finish(tx, id, &row)
}

/// The snapshots of other volumes that a snapshot reads through, nearest first: one for each
/// cloning. Fails with `NotFound`.
pub fn clone_parents(tx: &Tx<'_>, id: VolumeSnapshotId) -> Step<Vec<SnapshotInfo>> {
    let mut layer = tx.get::<SnapshotRow>(&id)?.ok_or(CommandRefusal::SnapshotGone)?.layer;
    let mut parents = vec![];
    while let Some(parent) = layers::cloned_from(tx, layer)? {
        let LayerSnapshotRow(id) = tx.expect(&(parent.layer, parent.seq))?;
        parents.push(info::snapshot(tx, id, &tx.expect(&id)?)?);
        layer = parent.layer;
    }
    Ok(parents)
}

/// Deletes a snapshot. If a clone, a rollback, a mirror or a pool move still needs its data, the
/// snapshot is only hidden. Fails with `NotFound`.
pub fn delete(tx: &mut Tx<'_>, path: &str, name: &str) -> Step {
    let (id, row) = snapshots::find(tx, path, name)?;
    if snapshots::is_unused(tx, id, &SnapshotRow { hidden: true, ..row.clone() })? {
        gc::remove_snapshot(tx, id, &row)?;
    } else {
        hide(tx, id, row)?;
    }
    Ok(CommandOutcome::Done)
}

/// Hides a visible snapshot without freeing its data. The snapshot is renamed, so that its name can
/// be reused, and is no longer shared.
pub fn hide(tx: &mut Tx<'_>, id: VolumeSnapshotId, mut row: SnapshotRow) -> Step<()> {
    let mut volume: VolumeRow = tx.expect(&row.volume)?;
    volume.snapshots -= 1;
    tx.put(&row.volume, &volume);
    tx.delete::<SnapshotNameRow>(&(row.volume, row.name));
    row.name = format!(".deleted-{}", id.0);
    row.hidden = true;
    tx.clear::<TemporaryRow>(&id)?;
    tx.clear::<SharedRow>(&id)?;
    tx.put(&(row.volume, row.name.clone()), &SnapshotNameRow(id));
    gc::put_snapshot(tx, id, &row)
}

/// Removes a snapshot if it [`crate::snapshots::is_unused`].
pub(crate) fn reap(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step {
    if let Some(row) = tx.get::<SnapshotRow>(&id)?
        && snapshots::is_unused(tx, id, &row)?
    {
        gc::remove_snapshot(tx, id, &row)?;
    }
    Ok(CommandOutcome::Done)
}

/// Deletes the snapshots of a former head layer, and with them the layer, if all of them are
/// unused. Otherwise changes nothing.
pub(crate) fn remove_all_if_unused(tx: &mut Tx<'_>, layer: LayerId) -> Step<()> {
    let mut all = vec![];
    for (_, LayerSnapshotRow(id)) in tx.under::<LayerSnapshotRow>(&layer)? {
        let row: SnapshotRow = tx.expect(&id)?;
        if !snapshots::is_unused(tx, id, &row)? {
            return Ok(());
        }
        all.push((id, row));
    }
    for (id, row) in all {
        let left = gc::forget_snapshot(tx, id, &row)?;
        tx.put(&layer, &left);
        gc::drop_unused(tx, layer, left)?;
    }
    Ok(())
}
