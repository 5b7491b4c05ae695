//! Keeps a family of clones shared when its members move to another pool.
//!
//! A clone's *template* is the snapshot of another volume that it reads through. A *counterpart* is
//! a snapshot with the same content in another pool. A move starts its target as a clone of the
//! template's counterpart, and creates that counterpart first if further clones can use it.
//!
//! Invariant: a counterpart only saves space. The worker compares every page of the first snapshot
//! with the target, so the result is right whatever the counterpart contains.

use crate::layers::rows::{ChildRow, CounterpartRow, LayerRow, ParentRef};
use crate::layers::{filled, filling, gc};
use crate::limits::FLATTEN_DEPTH;
use crate::pool_moves::layers_of;
use crate::row::Counter;
use crate::snapshots::FOR_CLONE;
use crate::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::rows::{DeletedSnapshotRow, PurgedVolumeRow, VolumeRow};
use crate::volumes::{deletion, namespace};
use crate::{Step, layers, pool_moves};
use ogee_common::id::{LayerId, PoolId, VolumeId, VolumeSnapshotId};
use std::collections::BTreeSet;

/// A counterpart with more ancestors is not used, so that the clone's own layers still fit on top.
const DEPTH_MAX: u32 = FLATTEN_DEPTH / 2;

/// What the target starts from when a move begins to copy the layer of a clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Foundation {
    /// The snapshot in the new pool that the target starts as a clone of.
    pub parent: Option<SnapshotRow>,
    /// The template that must be copied first, because it has no counterpart yet.
    pub template: Option<ParentRef>,
}

/// The snapshot at a position, unless it has been deleted.
pub(crate) fn snapshot_at(
    tx: &Tx<'_>,
    at: ParentRef,
) -> Step<Option<(VolumeSnapshotId, SnapshotRow)>> {
    let Some(LayerSnapshotRow(id)) = tx.get(&(at.layer, at.seq))? else { return Ok(None) };
    Ok(Some((id, tx.expect(&id)?)))
}

/// Like [`snapshot_at`], but returns `None` if the snapshot may have unreadable ranges. Copying
/// such a template would fail the move, even for a clone that has overwritten those ranges.
fn intact_snapshot_at(tx: &Tx<'_>, at: ParentRef) -> Step<Option<SnapshotRow>> {
    let Some((_, snapshot)) = snapshot_at(tx, at)? else { return Ok(None) };
    let layer: LayerRow = tx.expect(&at.layer)?;
    let may_lack_pages = filled::nearest(tx, at.layer)?.is_some_and(|row| row.went_back);
    let is_intact = !may_lack_pages && layers::lost_copysets(tx, at.layer, &layer)?.is_empty();
    Ok(is_intact.then_some(snapshot))
}

/// Decides how a clone of `template` with `size_bytes` begins in `pool`.
pub fn foundation(
    tx: &Tx<'_>,
    template: ParentRef,
    size_bytes: u64,
    pool: PoolId,
) -> Step<Foundation> {
    // A layer must not be smaller than its parent. Otherwise the parent's data beyond the layer's
    // end would reappear when the volume grows.
    let fits = |snapshot: &SnapshotRow| snapshot.size_bytes <= size_bytes;
    let Some(original) = intact_snapshot_at(tx, template)?.filter(fits) else {
        return Ok(Foundation::default());
    };
    let nearest = nearest_counterpart(tx, &original, pool)?;
    Ok(match nearest {
        Some((of, parent)) if of == template => Foundation { parent: Some(parent), template: None },
        None if !has_several_clones(tx, template.layer)? => Foundation::default(),
        _ => Foundation { parent: nearest.map(|(_, parent)| parent), template: Some(template) },
    })
}

/// Finds the counterpart of `snapshot` in `pool`, or else that of its nearest ancestor that has
/// one. Returns the position of the original, and the counterpart.
fn nearest_counterpart(
    tx: &Tx<'_>,
    snapshot: &SnapshotRow,
    pool: PoolId,
) -> Step<Option<(ParentRef, SnapshotRow)>> {
    let own = snapshot.as_parent();
    let ancestry = layers::ancestry(tx, &tx.expect(&own.layer)?)?;
    for ancestor in std::iter::once(own).chain(ancestry) {
        let known = tx.under::<CounterpartRow>(&(ancestor.layer, pool))?;
        for ((layer, _, seq), CounterpartRow(at)) in known.into_iter().rev() {
            let of = ParentRef { layer, seq };
            if seq <= ancestor.seq
                && let Some(found) = intact_snapshot_at(tx, at)?
                && found.size_bytes <= snapshot.size_bytes
                // If this is the counterpart of an ancestor, the template's own counterpart will be
                // created on top of it, so allow for one more layer.
                && layers::depth(tx, &tx.expect(&at.layer)?)? + u32::from(of != own) <= DEPTH_MAX
            {
                return Ok(Some((of, found)));
            }
        }
    }
    Ok(None)
}

/// The volumes with a layer on a snapshot of `layer`, other than the layer's own volume.
pub fn clones_of(tx: &Tx<'_>, layer: LayerId) -> Step<BTreeSet<VolumeId>> {
    let mut clones = BTreeSet::new();
    for ((.., child), ChildRow) in tx.under::<ChildRow>(&layer)? {
        clones.insert(tx.expect::<LayerRow>(&child)?.volume);
    }
    clones.remove(&tx.expect::<LayerRow>(&layer)?.volume);
    Ok(clones)
}

/// Whether more than one volume was cloned from `layer`. This covers all snapshots of the layer,
/// because each clone of a live volume has a hidden snapshot of its own.
fn has_several_clones(tx: &Tx<'_>, layer: LayerId) -> Step<bool> {
    Ok(clones_of(tx, layer)?.len() > 1)
}

/// Records that `copy` has the content of `original`.
pub(super) fn record(tx: &mut Tx<'_>, original: ParentRef, copy: ParentRef) -> Step<()> {
    let pool = tx.expect::<LayerRow>(&copy.layer)?.pool;
    tx.put(&(original.layer, pool, original.seq), &CounterpartRow(copy));
    Ok(())
}

/// Removes the records of a layer whose counterparts have been deleted since.
fn prune(tx: &mut Tx<'_>, layer: LayerId) -> Step<()> {
    for (key, CounterpartRow(at)) in tx.under::<CounterpartRow>(&layer)? {
        if snapshot_at(tx, at)?.is_none() {
            tx.delete::<CounterpartRow>(&key);
        }
    }
    Ok(())
}

/// Makes the target's snapshot `copy`, which is alone on its layer, the counterpart of `original`.
///
/// The copy is transferred to a new purged volume with the template's name and key, so that it does
/// not belong to whichever clone moved first. It is deleted together with its last clone.
pub(super) fn publish(
    tx: &mut Tx<'_>,
    original: &SnapshotRow,
    copy: VolumeSnapshotId,
) -> Step<SnapshotRow> {
    let template: VolumeRow = tx.expect(&original.volume)?;
    let snapshot: SnapshotRow = tx.expect(&copy)?;
    let target: VolumeRow = tx.expect(&snapshot.volume)?;
    let keeper = VolumeId(tx.next_id(Counter::Volume)?);
    let head = LayerId(tx.next_id(Counter::Layer)?);
    tx.put(&head, &layers::first(keeper, target.pool));
    let row = VolumeRow {
        layer: head,
        first_layer: snapshot.layer,
        created_unix_ms: template.created_unix_ms,
        // Keep the template's labels, so that mirror policies which exclude it by a label exclude
        // its counterpart too.
        labels: template.labels.clone(),
        attached: None,
        ..target
    };
    deletion::put_deleted(tx, keeper, row, last_path(tx, &template)?);
    tx.put(&keeper, &PurgedVolumeRow);
    pool_moves::copy_options(tx, original.volume, keeper)?;

    gc::change_volume(tx, snapshot.layer, keeper)?;
    tx.delete::<SnapshotNameRow>(&(snapshot.volume, snapshot.name.clone()));
    tx.put(&(keeper, snapshot.name.clone()), &SnapshotNameRow(copy));
    let created_unix_ms = original.created_unix_ms;
    let snapshot = SnapshotRow { volume: keeper, created_unix_ms, ..snapshot };
    tx.put(&copy, &snapshot);
    filling::mark(tx, snapshot.layer, snapshot.size_bytes)?;
    prune(tx, original.layer)?;
    record(tx, original.as_parent(), snapshot.as_parent())?;
    Ok(snapshot)
}

fn last_path(tx: &Tx<'_>, volume: &VolumeRow) -> Step<String> {
    if volume.is_deleted() { Ok(volume.name.clone()) } else { namespace::path_of(tx, volume) }
}

/// The name of a template for messages, even if it is deleted or is a counterpart. Do not look a
/// volume up by this name, because another volume may have taken it.
pub fn last_name(tx: &Tx<'_>, template: VolumeSnapshotId) -> Step<String> {
    let SnapshotRow { volume, name, hidden, .. } = tx.expect(&template)?;
    let path = last_path(tx, &tx.expect(&volume)?)?;
    Ok(match tx.get::<DeletedSnapshotRow>(&template)? {
        Some(in_trash) => format!("{path}@{}", in_trash.name),
        None if !hidden => format!("{path}@{name}"),
        None if name.starts_with(FOR_CLONE) => path,
        None => format!("a snapshot of {path}"),
    })
}

/// The volumes that descend from `volume` through any number of clonings, oldest first.
///
/// This includes the clones that an earlier move has separated from the volume, so that an
/// interrupted move of a family can be repeated. Their parent is a purged volume with the same path
/// and time of creation.
pub fn descendants(tx: &Tx<'_>, volume: VolumeId) -> Step<Vec<VolumeId>> {
    let identity = |row: &VolumeRow| last_path(tx, row).map(|path| (path, row.created_unix_ms));
    let mut purged = vec![];
    for (id, PurgedVolumeRow) in tx.all::<PurgedVolumeRow>()? {
        purged.push((id, identity(&tx.expect(&id)?)?));
    }
    let mut seen = BTreeSet::from([volume]);
    let mut unvisited = vec![volume];
    let mut found = vec![];
    while let Some(id) = unvisited.pop() {
        let row: VolumeRow = tx.expect(&id)?;
        found.extend((id != volume && !row.is_deleted()).then_some(id));
        let own = identity(&row)?;
        let mut next = BTreeSet::from_iter(purged.iter().filter(|it| it.1 == own).map(|it| it.0));
        for layer in layers_of(tx, id)? {
            next.append(&mut clones_of(tx, layer)?);
        }
        unvisited.extend(next.into_iter().filter(|id| seen.insert(*id)));
    }
    found.sort();
    Ok(found)
}
