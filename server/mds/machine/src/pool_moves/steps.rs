//! What a move's worker copies next: each snapshot in the order of time, and at last the head.
//!
//! The target gets a layer for each layer of the volume, so the tree of rollbacks stays the same.
//! Invariants:
//! - The target's head differs from the base only in pages that the next step will write.
//! - A worker writes only after it has shown the task's fence together with its attach, and every
//!   copyset refuses earlier attaches. So a worker that was replaced never writes a later step.

use super::{
    PoolMoveRow, SnapshotCopyRow, empty_head, fail, held, pin, snapshots_of, switch, unpin,
};
use crate::row::{
    Consistency, FilledRow, LayerRow, LayerSnapshotRow, ServiceTaskKeyRow, SnapshotNameRow,
    SnapshotRow, SnapshotState, VolumeRow,
};
use crate::service_tasks::{self, Requester, ServiceTaskHolder};
use crate::snapshots::{self, NewSnapshot};
use crate::{
    CommandOutcome, Step, Tx, attach, backups, clones, encryption, filled, namespace, taking,
};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSnapshotId};
use ogee_common::sim::{self, InjectedBug};
use ogee_proto::Work;
use ogee_proto::key::data_key_of;
use ogee_proto::mds::{HydrateTask, MoveTask, PoolMoveStep};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A worker's report. It has no write in flight. Idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    pub holder: ServiceTaskHolder,
    /// Of its attach of the target. With any other, the command does nothing.
    pub epoch: AttachEpoch,
    /// The snapshot that it has finished.
    pub copied: Option<VolumeSnapshotId>,
    /// A new hidden snapshot, to copy if only the head is left.
    pub catch_up: Option<VolumeSnapshotId>,
    /// Whether to mark the target's layers as filled, if only the head is left to copy.
    pub mark_filled: bool,
}

fn is_attached(tx: &Tx<'_>, row: &PoolMoveRow, epoch: AttachEpoch) -> Step<bool> {
    Ok(tx.expect::<VolumeRow>(&row.target)?.attached.is_some_and(|it| it.epoch == epoch))
}

/// Whether a snapshot moves with its volume. One that only clones read stays with them.
fn moves_along(tx: &Tx<'_>, id: VolumeSnapshotId) -> Step<bool> {
    snapshots::is_needed_by_volume(tx, id, &tx.expect(&id)?)
}

/// The snapshots that have yet to get a copy.
fn pending(tx: &Tx<'_>, volume: VolumeId, row: &PoolMoveRow) -> Step<BTreeSet<VolumeSnapshotId>> {
    let mut found = BTreeSet::new();
    for (_, SnapshotNameRow(id)) in tx.under::<SnapshotNameRow>(&volume)? {
        if id > row.last && moves_along(tx, id)? {
            found.insert(id);
        }
    }
    Ok(found)
}

pub fn is_only_head_left(tx: &Tx<'_>, volume: VolumeId, row: &PoolMoveRow) -> Step<bool> {
    Ok(row.copying.is_none() && pending(tx, volume, row)?.is_empty())
}

/// Whether the base is the newest snapshot of the head, and has its present size.
///
/// Only then may the head be copied, because a failed switch leaves the head's pages in the target,
/// and only the copy of a snapshot that is newer than those pages overwrites them all. Hidden
/// snapshots count even if nothing needs them yet, since a mirror may pin one at any time.
pub fn is_based_on_head(tx: &Tx<'_>, volume: VolumeId, row: &PoolMoveRow) -> Step<bool> {
    let Some(base) = row.base else { return Ok(false) };
    let base: SnapshotRow = tx.expect(&base)?;
    let volume: VolumeRow = tx.expect(&volume)?;
    let newest = tx.under::<LayerSnapshotRow>(&volume.layer)?.pop().map(|(position, _)| position);
    let is_newest = newest == Some((base.layer, base.seq))
        || base.layer == volume.layer && sim::injected(InjectedBug::MoveIgnoresHiddenSnapshot);
    Ok(is_newest && base.size_bytes == volume.size_bytes)
}

/// Whether the move has already passed a snapshot without keeping a copy of it.
pub(super) fn has_skipped(tx: &Tx<'_>, row: &PoolMoveRow, id: VolumeSnapshotId) -> Step<bool> {
    Ok(id <= row.last && !tx.has::<SnapshotCopyRow>(&id)?)
}

pub(super) fn advance(tx: &mut Tx<'_>, report: &Advance, now_unix_ms: u64) -> Step {
    let (volume, mut row) = held(tx, report.holder)?;
    if report.epoch.0 > switch::WORKER_EPOCH_MAX.0 / 2 {
        fail(tx, &row, "it was interrupted too often; start the move again", now_unix_ms)?;
    } else if is_attached(tx, &row, report.epoch)? {
        fence_earlier_workers(tx, row.target)?;
        if let Some(copied) = row.copying.take_if(|id| Some(*id) == report.copied) {
            keep_copy(tx, row.target, copied, now_unix_ms)?;
            unpin(tx, row.base.replace(copied))?;
            row.last = copied;
            tx.put(&volume, &row);
        }
        let catch_up = report.catch_up.filter(|id| *id > row.last);
        if row.copying.is_none()
            && let Some(next) = pending(tx, volume, &row)?.pop_first().or(catch_up)
            && let Some(snapshot) = tx.get::<SnapshotRow>(&next)?
            // Its group may yet be dropped, whatever pins it.
            && snapshot.state != SnapshotState::Confirming
        {
            pin(tx, next)?;
            row.copying = Some(next);
            prepare_target(tx, &mut row, &snapshot)?;
            tx.put(&volume, &row);
        }
        if report.mark_filled && is_only_head_left(tx, volume, &row)? {
            for (layer, size_bytes) in unmarked_layers(tx, row.target)? {
                filled::mark(tx, layer, size_bytes)?;
            }
        }
        hydrate_source(tx, &row, now_unix_ms)?;
    }
    Ok(CommandOutcome::Done)
}

/// The target's layers that are not marked as [`filled`] yet, with their sizes in bytes.
///
/// If a salvage takes a copyset back to the middle of the copy, its missing pages must not read as
/// zeros, so a copyset without the mark treats every page that it lacks as damaged. The switch
/// releases the source, and therefore waits until the copysets have recorded the marks. Otherwise a
/// survivor that has the whole copy would turn the volume's holes into IO errors.
fn unmarked_layers(tx: &Tx<'_>, target: VolumeId) -> Step<BTreeMap<LayerId, u64>> {
    let head: VolumeRow = tx.expect(&target)?;
    // A layer of the target only grows, so its last size is its largest.
    let sizes = snapshots_of(tx, target)?.into_values().map(|row| (row.layer, row.size_bytes));
    let mut unmarked = BTreeMap::new();
    for (layer, size_bytes) in sizes.chain([(head.layer, head.size_bytes)]) {
        if !tx.has::<FilledRow>(&layer)? {
            unmarked.insert(layer, size_bytes);
        }
    }
    Ok(unmarked)
}

/// A worker reads no backups, and the restore's own hydrate task may have ended or never existed. So
/// a move orders one task for each lazy layer that it meets, and fails if that task does.
fn hydrate_source(tx: &mut Tx<'_>, row: &PoolMoveRow, now_unix_ms: u64) -> Step<()> {
    // A new head gets a snapshot before it is copied.
    let Some(copying) = row.copying else { return Ok(()) };
    let snapshot: SnapshotRow = tx.expect(&copying)?;
    let Some((layer, backup)) = backups::below(tx, snapshot.layer)? else { return Ok(()) };
    let ids = ((u128::from(row.task.0) << 64) | u128::from(layer.0)).to_le_bytes();
    // Callers choose keys too. With the backup's root, a stranger cannot guess this one.
    let key: [u8; 16] = std::array::from_fn(|at| ids[at] ^ backup.root[at]);
    if let Some(ServiceTaskKeyRow(task)) = tx.get(&key)? {
        if !service_tasks::find(tx, task)?.state.is_open() {
            let why = format!(
                "the volume or a snapshot of it still depends on a backup, and task {} has not \
                 hydrated it; start the move again",
                task.0
            );
            fail(tx, row, &why, now_unix_ms)?;
        }
    } else if let Work::Move(MoveTask { volume, throttle, .. }) =
        service_tasks::find(tx, row.task)?.work
    {
        let work = Work::Hydrate(HydrateTask { volume, layer: layer.0, throttle });
        let requester = Requester { key: Some(key), tenant: None };
        service_tasks::create(tx, &work, vec![], &backup.repository, requester, now_unix_ms)?;
    }
    Ok(())
}

/// The worker waits for this fence. So no snapshot of the layer needs a seal, now or after the move.
fn fence_earlier_workers(tx: &mut Tx<'_>, target: VolumeId) -> Step<()> {
    let row: VolumeRow = tx.expect(&target)?;
    let head: LayerRow = tx.expect(&row.layer)?;
    if head.unclean {
        tx.put(&row.layer, &LayerRow { unclean: false, ..head });
        taking::fence_older(tx, &row)?;
    }
    Ok(())
}

/// Takes the target's snapshot for `original`, if that needs one. This ends the worker's attach.
fn keep_copy(
    tx: &mut Tx<'_>,
    target: VolumeId,
    original: VolumeSnapshotId,
    now_unix_ms: u64,
) -> Step<()> {
    if !moves_along(tx, original)? {
        return Ok(());
    }
    let row = VolumeRow { attached: None, ..tx.expect(&target)? };
    tx.put(&target, &row);
    let expected = attach::expected(tx, &row)?;
    let consistency = Consistency::Detached;
    let new = NewSnapshot { volume: target, name: None, expected, consistency, now_unix_ms };
    let copy = snapshots::begin(tx, &new)?;
    tx.put(&row.layer, &copy.layer);
    tx.put(&copy.id, &copy.row);
    tx.put(&original, &SnapshotCopyRow(copy.id));
    pin(tx, copy.id)
}

/// Gives the target the layer and the size for a copy of `snapshot`.
///
/// A layer of the target must never shrink. No copy reaches beyond the end of its snapshot, so the
/// old data there would remain, and would reappear when the volume grows. The volume's own layers can
/// shrink, because a mirror zeroes the end of a secondary after a rollback at the primary.
fn prepare_target(tx: &mut Tx<'_>, row: &mut PoolMoveRow, snapshot: &SnapshotRow) -> Step<()> {
    let shrinks = snapshot.size_bytes < tx.expect::<VolumeRow>(&row.target)?.size_bytes
        && !sim::injected(InjectedBug::MoveShrinksLayer);
    if row.layer.replace(snapshot.layer).is_some_and(|layer| layer != snapshot.layer || shrinks) {
        let parent = copied_before(tx, snapshot, row.target)?;
        let old = match &parent {
            Some((original, copy)) => {
                pin(tx, *original)?;
                let target = VolumeRow { attached: None, ..tx.expect(&row.target)? };
                clones::rebase_head(tx, (row.target, target), copy)?
            }
            None => empty_head(tx, row.target)?,
        };
        clones::leave_head(tx, old, false)?;
        let former = std::mem::replace(&mut row.base, parent.map(|(original, _)| original));
        unpin(tx, former.filter(|_| former != row.base))?;
    }
    let mut target: VolumeRow = tx.expect(&row.target)?;
    if target.size_bytes != snapshot.size_bytes {
        target.size_bytes = snapshot.size_bytes;
        // A late repetition of a report may come while the worker writes.
        taking::end_attach(tx, &mut target)?;
        tx.put(&row.target, &target);
    }
    Ok(())
}

/// The nearest ancestor of `snapshot` that is no larger and that `target` has, and its copy. This is
/// usually the parent of its layer, but the snapshots of a former secondary alternate between layers.
fn copied_before(
    tx: &Tx<'_>,
    snapshot: &SnapshotRow,
    target: VolumeId,
) -> Step<Option<(VolumeSnapshotId, SnapshotRow)>> {
    let earlier = tx.under::<LayerSnapshotRow>(&snapshot.layer)?.into_iter().rev();
    let earlier = earlier.filter(|((_, seq), _)| *seq < snapshot.seq).map(|(_, row)| row);
    let parent = tx.expect::<LayerRow>(&snapshot.layer)?.parent;
    let parent = parent.map(|at| tx.expect::<LayerSnapshotRow>(&(at.layer, at.seq))).transpose()?;
    for LayerSnapshotRow(original) in earlier.chain(parent) {
        if let Some(SnapshotCopyRow(copy)) = tx.get(&original)?
            && let copy = tx.expect::<SnapshotRow>(&copy)?
            && copy.size_bytes <= snapshot.size_bytes
        {
            // A template may be moving too.
            return Ok((copy.volume == target).then_some((original, copy)));
        }
    }
    Ok(None)
}

/// What the worker with this attach of the target may do now. Fails like [`held`].
pub fn next(tx: &Tx<'_>, holder: ServiceTaskHolder, epoch: AttachEpoch) -> Step<PoolMoveStep> {
    let (id, row) = held(tx, holder)?;
    let volume: VolumeRow = tx.expect(&id)?;
    let newest = pending(tx, id, &row)?.pop_last().or(row.copying);
    let (layer, is_ready) = match row.copying {
        Some(copying) => {
            let snapshot: SnapshotRow = tx.expect(&copying)?;
            (snapshot.layer, snapshot.state == SnapshotState::Ready)
        }
        None => (volume.layer, newest.is_none() && is_based_on_head(tx, id, &row)?),
    };
    let waits_for = match () {
        () if backups::below(tx, layer)?.is_some() => "the volume's hydrate task",
        () if !is_ready => "a snapshot of the volume to become ready",
        () if taking::is_unfenced(tx, row.target)? || !filled::is_recorded(tx, row.target)? => {
            "all copysets of the new pool to answer"
        }
        () => "",
    };
    let base_copy = row.base.map(|base| tx.get::<SnapshotCopyRow>(&base)).transpose()?.flatten();
    let copying = row.copying.map(|id| tx.expect::<SnapshotRow>(&id)).transpose()?;
    Ok(PoolMoveStep {
        base_copy: base_copy.map_or(0, |SnapshotCopyRow(copy)| copy.0),
        snapshot_name: copying.filter(|it| !it.hidden).map(|it| it.name).unwrap_or_default(),
        target: row.target.0,
        data_key: data_key_of(encryption::key_of(tx, id)?.as_ref()),
        is_attached: is_attached(tx, &row, epoch)?,
        is_marked: row.copying.is_none() && unmarked_layers(tx, row.target)?.is_empty(),
        waits_for: waits_for.to_owned(),
        snapshot: row.copying.map_or(0, |id| id.0),
        base: row.base.map_or(0, |id| id.0),
        newest: newest.map_or(0, |id| id.0),
        head_layer: volume.layer.0,
        head_seq: namespace::head_seq(tx, &volume)?.0,
    })
}
