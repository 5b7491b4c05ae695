//! Volume snapshots: each preserves one seq of a layer.
//!
//! **Exactness (INV).** Once the snapshot at seq `s` is ready, no copyset of the layer accepts a
//! write with a seq up to `s`. These clients could still send one:
//! - The attached client, unless it was quiesced until the commit.
//! - An earlier client of this head that never detached or that abandoned writes. It may use any
//!   seq, because it can learn newer ones from refusals.
//!
//! Without such a client, the snapshot is ready at once (volume detached) or when the leader
//! confirms that the quiesce lasted. Otherwise every copyset is first sealed at `s + 1`, which cuts
//! each client's writes consistently with their order. **A layer sealed at `m` stays sealed at
//! `m`**: new segments are sealed before a writer sees them (`attach::allocate`). No segment is
//! placed while a snapshot awaits confirmation, because its data could belong to either side.
//!
//! **Deletion.** A snapshot that has children, from clones or from
//! rollbacks, is hidden and deleted with the last of them. Otherwise its versions merge into the
//! next needed seq: the next snapshot's or the layer's own. In a former head, data after the last
//! snapshot is freed.

use super::access::{self, SharedRow};
use super::command::{CommandOutcome, ExpectedHead, SnapshotInfo};
use super::origins::OriginRow;
use super::pool_moves::MovePinRow;
use super::row::{
    Consistency, Counter, DeletedSnapshotRow, GroupedRow, LayerRow, LayerSnapshotRow,
    SnapshotNameRow, SnapshotRow, SnapshotState, TaskEffect, TaskKind, TemporaryRow, UnsettledRow,
    VolumeRow,
};
use super::{Step, Tx, clones, deletion, groups, info, layers, mirrors, namespace, tasks, trash};
use crate::refusal::{CommandRefusal, SNAPSHOTS_PER_VOLUME_MAX};
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId, VolumeSeq, VolumeSnapshotId};
use ogee_common::name::{Labels, TASK_SNAPSHOT, is_temporary_snapshot, parse_id};

/// Begins the name of a snapshot that was taken only to clone a live volume.
pub(crate) const FOR_CLONE: &str = ".clone-";

pub struct NewSnapshot<'a> {
    pub volume: VolumeId,
    /// `None`: hidden.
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

/// Checks that the snapshot can be made, gives it its name and raises the layer's seq. Seals the
/// layer if a client may still send writes with the snapshot's seq.
///
/// # Errors
/// As [`create`].
pub fn begin(tx: &mut Tx<'_>, new: &NewSnapshot<'_>) -> Step<PendingSnapshot> {
    let sync = mirrors::last_sync(tx, new.volume)?;
    // A snapshot of a secondary, and so its backup, has the date of its data. With today's date, the
    // backups of a stalled mirror would look current, and would make the older backups expire.
    let as_of_unix_ms = mirrors::secondary_as_of_unix_ms(tx, new.volume)?;
    let now_unix_ms = as_of_unix_ms.map_or(new.now_unix_ms, |then| then.min(new.now_unix_ms));
    begin_on(tx, &NewSnapshot { now_unix_ms, ..*new }, sync.as_ref().map(|(_, row)| row))
}

/// Like [`begin`]. With `content`, the snapshot is not of the head, but of a new, empty layer on
/// that snapshot.
pub(crate) fn begin_on(
    tx: &mut Tx<'_>,
    new: &NewSnapshot<'_>,
    content: Option<&SnapshotRow>,
) -> Step<PendingSnapshot> {
    let (_, mut volume) = namespace::VolumeSelector::Number(new.volume).find_to_attach(tx)?;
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
        layer = LayerRow { head: false, ..clones::layer_on(tx, new.volume, content)? };
        tx.put(&id, &mirrors::SyncAliasRow(content.as_parent()));
        // The volume's row is not written again.
        volume.layer = LayerId(tx.next_id(Counter::Layer)?);
        volume.size_bytes = content.size_bytes;
        tx.put(&volume.layer, &layer);
        layers::join_parent(tx, volume.layer, new.volume, content.as_parent())?;
    }
    layers::skip_lost_seqs(tx, volume.layer, &mut layer)?;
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
        seal_layer(tx, &mut layer, id, &mut row)?;
    } else if layer.head && access::of(tx, new.volume)?.writer.is_some() {
        // A ticket for this seq is about. No honest client uses it again, so nobody waits for this.
        layers::order(tx, volume.layer, TaskKind::Seal(layer.seq), TaskEffect::None)?;
    }
    Ok(PendingSnapshot { id, row, layer })
}

/// Starts to seal every copyset of the layer at the seq after the snapshot.
fn seal_layer(
    tx: &mut Tx<'_>,
    layer: &mut LayerRow,
    id: VolumeSnapshotId,
    row: &mut SnapshotRow,
) -> Step<()> {
    let bound = VolumeSeq(row.seq.0 + 1);
    layer.min_seq = layer.min_seq.max(bound);
    let copysets = layers::copysets(tx, row.layer, layer)?;
    let effect = TaskEffect::SnapshotReady(id);
    row.state = match tasks::create(tx, row.layer, TaskKind::Seal(bound), effect, &copysets)? {
        Some(task) => {
            layer.seals += 1;
            SnapshotState::Sealing(task)
        }
        None => SnapshotState::Ready,
    };
    Ok(())
}

/// Like [`put`], and returns the snapshot as the command's outcome.
pub fn finish(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step {
    put(tx, id, row)?;
    Ok(CommandOutcome::Snapshot(Box::new(info::snapshot(tx, id, row)?)))
}

/// Writes a snapshot's row. Adds it to the leader's list of unsettled snapshots, or removes it.
pub fn put(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<()> {
    if is_unused(tx, id, row)? || row.state == SnapshotState::Confirming {
        tx.put(&id, &UnsettledRow);
    } else {
        tx.clear::<UnsettledRow>(&id)?;
    }
    tx.put(&id, row);
    Ok(())
}

/// Whether nothing keeps a snapshot: neither its volume, nor a clone, nor a pool move.
pub(crate) fn is_unused(tx: &Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<bool> {
    Ok(row.clones == 0 && !is_needed_by_volume(tx, id, row)? && !tx.has::<MovePinRow>(&id)?)
}

/// Whether a snapshot would stay without its clones.
pub(crate) fn is_needed_by_volume(
    tx: &Tx<'_>,
    id: VolumeSnapshotId,
    row: &SnapshotRow,
) -> Step<bool> {
    Ok(!row.hidden
        || row.rollbacks > 0
        || trash::has_snapshot(tx, id)?
        || mirrors::is_pinned(tx, row.volume, id)?)
}

/// Decrements the layer's count of snapshots that await confirmation.
pub(crate) fn end_confirming(tx: &mut Tx<'_>, layer: LayerId) -> Step<LayerRow> {
    let mut row: LayerRow = tx.expect(&layer)?;
    row.confirming -= 1;
    tx.put(&layer, &row);
    Ok(row)
}

/// Marks a snapshot ready because the quiesce lasted. Idempotent; a no-op for group members. Fails
/// with `NotFound`.
pub fn confirm(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step {
    let mut row: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
    if row.state == SnapshotState::Confirming && groups::in_progress(tx, id)?.is_none() {
        end_confirming(tx, row.layer)?;
        row.state = SnapshotState::Ready;
    }
    finish(tx, id, &row)
}

/// Seals the layer because the quiesce may have broken. Idempotent; a no-op for group members.
/// Fails with `NotFound`.
pub fn seal(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step {
    let mut row: SnapshotRow = tx.get(&id)?.ok_or(CommandRefusal::SnapshotGone)?;
    if row.state == SnapshotState::Confirming && groups::in_progress(tx, id)?.is_none() {
        let mut layer = end_confirming(tx, row.layer)?;
        row.consistency = Consistency::Bypassed;
        seal_layer(tx, &mut layer, id, &mut row)?;
        tx.put(&row.layer, &layer);
    }
    finish(tx, id, &row)
}

/// The visible snapshot with a name or an `id:N`. Fails with `NotFound`.
pub fn named(
    tx: &Tx<'_>,
    volume: VolumeId,
    path: &str,
    name: &str,
) -> Step<(VolumeSnapshotId, SnapshotRow)> {
    let missing =
        || CommandRefusal::NoSuchSnapshot { path: path.to_owned(), name: name.to_owned() };
    let id = match parse_id(name) {
        Some(id) => VolumeSnapshotId(id),
        None => tx.get::<SnapshotNameRow>(&(volume, name.to_owned()))?.ok_or_else(missing)?.0,
    };
    let row = tx.get::<SnapshotRow>(&id)?.filter(|row| row.volume == volume && !row.hidden);
    Ok((id, row.ok_or_else(missing)?))
}

/// Like [`named`], and looks up the volume too, which may be deleted.
pub fn find(tx: &Tx<'_>, path: &str, name: &str) -> Step<(VolumeSnapshotId, SnapshotRow)> {
    named(tx, namespace::volume_even_if_deleted(tx, path)?.0, path, name)
}

/// Like [`named`], but also finds a hidden parent of clones, by its own name. Backups read those.
/// By its id it finds one that a pool move or a mirror has pinned.
pub fn readable(
    tx: &Tx<'_>,
    volume: VolumeId,
    path: &str,
    name: &str,
) -> Step<(VolumeSnapshotId, SnapshotRow)> {
    if let Some(id) = parse_id(name).map(VolumeSnapshotId)
        && (tx.has::<MovePinRow>(&id)? || mirrors::is_pinned(tx, volume, id)?)
        && let Some(row) = tx.get::<SnapshotRow>(&id)?.filter(|row| row.volume == volume)
    {
        return Ok((id, row));
    }
    if let Some(SnapshotNameRow(id)) = tx.get(&(volume, name.to_owned()))? {
        let row: SnapshotRow = tx.expect(&id)?;
        if row.clones > 0 {
            return Ok((id, row));
        }
    }
    named(tx, volume, path, name)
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

/// Deletes a snapshot. Fails with `NotFound`.
pub fn delete(tx: &mut Tx<'_>, path: &str, name: &str) -> Step {
    let (id, row) = find(tx, path, name)?;
    if is_unused(tx, id, &SnapshotRow { hidden: true, ..row.clone() })? {
        remove(tx, id, &row)?;
    } else {
        hide(tx, id, row)?;
    }
    Ok(CommandOutcome::Done)
}

/// Hides a snapshot that is still needed and frees its name.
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
    put(tx, id, &row)
}

/// Removes a snapshot if it [`is_unused`].
pub(crate) fn reap(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step {
    if let Some(row) = tx.get::<SnapshotRow>(&id)?
        && is_unused(tx, id, &row)?
    {
        remove(tx, id, &row)?;
    }
    Ok(CommandOutcome::Done)
}

/// Deletes a snapshot's rows but not its data. Returns the updated layer for the caller to write.
pub fn forget(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<LayerRow> {
    tx.delete::<SnapshotRow>(&id);
    tx.delete::<SnapshotNameRow>(&(row.volume, row.name.clone()));
    tx.delete::<LayerSnapshotRow>(&(row.layer, row.seq));
    tx.clear::<UnsettledRow>(&id)?;
    tx.delete::<GroupedRow>(&id);
    tx.clear::<TemporaryRow>(&id)?;
    tx.clear::<mirrors::KeptSyncRow>(&(row.volume, id))?;
    tx.clear::<mirrors::SyncAliasRow>(&id)?;
    tx.clear::<OriginRow>(&(row.volume, id))?;
    tx.clear::<SharedRow>(&id)?;
    tx.clear::<DeletedSnapshotRow>(&id)?;
    if !row.hidden
        && let Some(mut volume) = tx.get::<VolumeRow>(&row.volume)?
    {
        volume.snapshots -= 1;
        tx.put(&row.volume, &volume);
    }
    deletion::forget_if_unused(tx, row.volume)?;
    let mut layer: LayerRow = tx.expect(&row.layer)?;
    layer.snapshots -= 1;
    if row.state == SnapshotState::Confirming {
        layer.confirming -= 1;
    }
    Ok(layer)
}

/// Removes a childless snapshot and everything that only it kept alive.
pub fn remove(tx: &mut Tx<'_>, id: VolumeSnapshotId, row: &SnapshotRow) -> Step<()> {
    let mut layer = forget(tx, id, row)?;
    if row.state == SnapshotState::Confirming && row.consistency == Consistency::Quiesced {
        // The client may not know the new seq. After the merge, newer versions would shadow
        // anything that it writes with the old one.
        seal_layer(tx, &mut layer, id, &mut row.clone())?;
    }
    tx.put(&row.layer, &layer);
    if !layer.head && layer.snapshots == 0 {
        return layers::drop_unused(tx, row.layer, layer);
    }
    let (after, next) = neighbours(tx, row.layer, row.seq)?;
    let next = next.unwrap_or(layer.seq);
    if !layer.head && next == layer.seq {
        layers::refuse_readers(tx, row.layer)?;
        return layers::free_unread(tx, row.layer);
    }
    let kind = TaskKind::DropVersion { after, seq: row.seq, next };
    layers::order(tx, row.layer, kind, TaskEffect::None)
}

/// Deletes a former head if all its snapshots are unused.
pub(crate) fn remove_all_if_unused(tx: &mut Tx<'_>, layer: LayerId) -> Step<()> {
    let mut all = vec![];
    for (_, LayerSnapshotRow(id)) in tx.under::<LayerSnapshotRow>(&layer)? {
        let row: SnapshotRow = tx.expect(&id)?;
        if !is_unused(tx, id, &row)? {
            return Ok(());
        }
        all.push((id, row));
    }
    for (id, row) in all {
        let left = forget(tx, id, &row)?;
        tx.put(&layer, &left);
        layers::drop_unused(tx, layer, left)?;
    }
    Ok(())
}

/// The seqs of the snapshots before `seq` (0 if none) and after it.
fn neighbours(tx: &Tx<'_>, id: LayerId, seq: VolumeSeq) -> Step<(VolumeSeq, Option<VolumeSeq>)> {
    let behind = tx.scan::<LayerSnapshotRow>(&id, Some(&(id, seq)), 1)?;
    let next = behind.first().map(|((_, s), _)| *s);
    let before = tx.scan_range::<LayerSnapshotRow>(&(id, VolumeSeq(0)), &(id, seq), usize::MAX)?;
    let after = before.last().map_or(VolumeSeq(0), |((_, s), _)| *s);
    Ok((after, next))
}
