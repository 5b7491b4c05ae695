//! Computes from the metadata what a pool move still has to copy.

use crate::attach::taking;
use crate::layers::filled;
use crate::layers::rows::{FilledRow, LayerRow};
use crate::pool_moves::rows::{PoolMoveRow, SnapshotCopyRow};
use crate::pool_moves::{held, snapshots_of, templates};
use crate::service_tasks::ServiceTaskHolder;
use crate::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow, SnapshotState};
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{encryption, namespace};
use crate::{Step, snapshots, volumes};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId, VolumeSnapshotId};
use ogee_common::sim;
use ogee_common::sim::InjectedBug;
use ogee_proto::key::data_key_of;
use ogee_proto::mds::PoolMoveStep;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn is_attached(tx: &Tx<'_>, row: &PoolMoveRow, epoch: AttachEpoch) -> Step<bool> {
    Ok(tx.expect::<VolumeRow>(&row.target)?.attached.is_some_and(|it| it.epoch == epoch))
}

/// Whether a snapshot must be copied to the new pool. A snapshot that only clones need stays in the
/// old pool with them.
pub(crate) fn moves_along(tx: &Tx<'_>, id: VolumeSnapshotId) -> Step<bool> {
    snapshots::is_needed_by_volume(tx, id, &tx.expect(&id)?)
}

/// The snapshots that have yet to get a copy.
pub(crate) fn pending(
    tx: &Tx<'_>,
    volume: VolumeId,
    row: &PoolMoveRow,
) -> Step<BTreeSet<VolumeSnapshotId>> {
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

/// Whether the base is the newest snapshot of the head layer, and has the volume's current size.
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

/// The target's layers that are not marked as [`filled`] yet, with their sizes in bytes.
///
/// If a salvage takes a copyset back to the middle of the copy, its missing pages must not read as
/// zeros, so a copyset without the mark treats every page that it lacks as damaged. The switch
/// releases the source, and therefore waits until the copysets have recorded the marks. Otherwise a
/// survivor that has the whole copy would turn the volume's holes into IO errors.
pub(crate) fn unmarked_layers(tx: &Tx<'_>, target: VolumeId) -> Step<BTreeMap<LayerId, u64>> {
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

/// Returns the id of the nearest ancestor of `snapshot` that is no larger and has a copy in
/// `target`, together with that copy. This is usually the parent of the snapshot's layer, but the
/// snapshots of a former secondary alternate between layers.
pub(crate) fn copied_before(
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
            // The parent may be another volume's snapshot, whose copy belongs to that volume's own
            // move.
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
    let copying = match (row.template, row.copying) {
        (Some(template), _) => templates::snapshot_at(tx, template)?,
        (None, Some(id)) => Some((id, tx.expect::<SnapshotRow>(&id)?)),
        (None, None) => None,
    };
    let (layer, is_ready) = match &copying {
        Some((_, snapshot)) => (snapshot.layer, snapshot.state == SnapshotState::Ready),
        None => (volume.layer, newest.is_none() && is_based_on_head(tx, id, &row)?),
    };
    let waits_for = match () {
        () if volumes::backup_below(tx, layer)?.is_some() => "the volume's hydrate task",
        () if !is_ready => "a snapshot of the volume to become ready",
        () if taking::is_unfenced(tx, row.target)? || !filled::is_recorded(tx, row.target)? => {
            "all copysets of the new pool to answer"
        }
        () => "",
    };
    let base_copy = row.base.map(|base| tx.get::<SnapshotCopyRow>(&base)).transpose()?.flatten();
    let target_head: LayerRow = tx.expect(&tx.expect::<VolumeRow>(&row.target)?.layer)?;
    Ok(PoolMoveStep {
        base_copy: base_copy.map_or(0, |SnapshotCopyRow(copy)| copy.0),
        template_volume: row.template.and(copying.as_ref()).map_or(0, |(_, it)| it.volume.0),
        is_prefilled: row.base.is_none() && target_head.parent.is_some(),
        snapshot: copying.as_ref().map_or(0, |(id, _)| id.0),
        snapshot_name: copying.filter(|it| !it.1.hidden).map(|it| it.1.name).unwrap_or_default(),
        target: row.target.0,
        data_key: data_key_of(encryption::key_of(tx, id)?.as_ref()),
        is_attached: is_attached(tx, &row, epoch)?,
        is_marked: row.copying.is_none() && unmarked_layers(tx, row.target)?.is_empty(),
        waits_for: waits_for.to_owned(),
        base: row.base.map_or(0, |id| id.0),
        newest: newest.map_or(0, |id| id.0),
        head_layer: volume.layer.0,
        head_seq: namespace::head_seq(tx, &volume)?.0,
    })
}
