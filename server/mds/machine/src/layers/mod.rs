//! Layers: ancestry, chunk placement and deletion.
//!
//! **Placement by reference.** A segment row records the seq at which its layer placed it. To find
//! segment `i`, a layer uses its own row, else its parent's row if that was placed at or before the
//! parent seq, else its grandparent's, and so on. So a clone copies no rows, and its chunks share
//! copysets with any ancestor data that it can read. An ancestor that places the segment *later*
//! holds only newer seqs there, which the layer never reads, so the layer places that segment
//! itself. Placements never change. A layer has its own row only where it inherits none. A flatten
//! ([`flatten`]) turns inherited placements into own rows with seq 0.
//!
//! **Lifetime.** A layer lives while it is a head or has a snapshot row. Every child refers to a
//! snapshot row, which may be hidden. An unused layer releases its parent at once. A task deletes
//! its chunks in every copyset that may hold some, and then its rows. **INV:** no rows of a layer
//! remain after that task. Its id joins a span of deleted ids, by which copysets merge their
//! tombstones (`docs/internals/tombstones.md`).

pub mod filled;
pub mod filling;
pub mod flatten;
pub mod gc;
pub mod rows;
pub mod tasks;

use crate::Step;
use crate::layers::rows::{
    DeletedLayersRow, LayerRow, ParentRef, SegmentRow, TaskEffect, TaskKind, TaskRow,
};
use crate::placement::rows::{LostCopysetRow, PoolRow};
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use ogee_common::id::{CopysetId, LayerId, PoolId, SegmentIndex, VolumeId, VolumeSeq};
use ogee_proto::data::SEALED_PERMANENTLY;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Rows read at once.
const PAGE_ROWS: usize = 512;

/// The first layer of an empty volume.
pub fn first(volume: VolumeId, pool: PoolId) -> LayerRow {
    LayerRow { volume, pool, seq: VolumeSeq(1), head: true, ..LayerRow::default() }
}

/// The parents of a layer with the seqs to read them at, nearest first.
pub fn ancestry(tx: &Tx<'_>, layer: &LayerRow) -> Step<Vec<ParentRef>> {
    let mut chain = vec![];
    let mut next = layer.parent;
    while let Some(parent) = next {
        chain.push(parent);
        next = tx.expect::<LayerRow>(&parent.layer)?.parent;
    }
    Ok(chain)
}

/// The nearest ancestor that belongs to another volume.
pub fn cloned_from(tx: &Tx<'_>, id: LayerId) -> Step<Option<ParentRef>> {
    let Some(mut layer) = tx.get::<LayerRow>(&id)? else { return Ok(None) };
    while let Some(parent) = layer.parent {
        let below: LayerRow = tx.expect(&parent.layer)?;
        if below.volume != layer.volume {
            return Ok(Some(parent));
        }
        layer = below;
    }
    Ok(None)
}

/// The layer's current number of ancestors.
pub fn depth(tx: &Tx<'_>, layer: &LayerRow) -> Step<u32> {
    Ok(u32::try_from(ancestry(tx, layer)?.len()).expect("a depth is bounded"))
}

/// Where to look up placements: the layer itself at any seq, then its ancestors.
fn sources(tx: &Tx<'_>, id: LayerId, layer: &LayerRow) -> Step<Vec<ParentRef>> {
    let mut sources = vec![ParentRef { layer: id, seq: VolumeSeq(u64::MAX) }];
    sources.extend(ancestry(tx, layer)?);
    Ok(sources)
}

/// The placements of `count` segments from `first`, by index.
pub fn placement(
    tx: &Tx<'_>,
    id: LayerId,
    layer: &LayerRow,
    first: SegmentIndex,
    count: u32,
) -> Step<BTreeMap<SegmentIndex, SegmentRow>> {
    placement_at(tx, ParentRef { layer: id, seq: VolumeSeq(u64::MAX) }, layer, first, count)
}

/// Like [`placement`], without the segments that were placed after the seq of `at`.
pub fn placement_at(
    tx: &Tx<'_>,
    at: ParentRef,
    layer: &LayerRow,
    first: SegmentIndex,
    count: u32,
) -> Step<BTreeMap<SegmentIndex, SegmentRow>> {
    let end = SegmentIndex(first.0.saturating_add(count));
    let mut found = BTreeMap::new();
    for source in std::iter::once(at).chain(ancestry(tx, layer)?) {
        let from = (source.layer, first);
        let to = (source.layer, end);
        for ((_, index), row) in tx.scan_range::<SegmentRow>(&from, &to, count as usize)? {
            if row.seq <= source.seq {
                // Seals are per layer, so an ancestor's pending seal does not block the child.
                let sealing = row.sealing.filter(|_| source.layer == at.layer);
                found.entry(index).or_insert(SegmentRow { sealing, ..row });
            }
        }
        if found.len() == count as usize {
            break;
        }
    }
    Ok(found)
}

/// Every copyset in which a layer may have chunks or a fence, except lost ones.
pub fn copysets(tx: &Tx<'_>, id: LayerId, layer: &LayerRow) -> Step<BTreeSet<CopysetId>> {
    let all = tx.expect::<PoolRow>(&layer.pool)?.copysets as usize;
    let lost: BTreeSet<_> = tx.all::<LostCopysetRow>()?.into_iter().map(|(id, _)| id).collect();
    let mut found = BTreeSet::new();
    for source in sources(tx, id, layer)? {
        let mut after = None;
        // Start with a small page of rows, because a few segments usually use all copysets of the
        // pool, however large the volume is.
        let mut rows = 2;
        loop {
            rows = PAGE_ROWS.min(2 * rows);
            let page = tx.scan::<SegmentRow>(&source.layer, after.as_ref(), rows)?;
            let visible = page.iter().filter(|(_, row)| row.seq <= source.seq);
            found.extend(
                visible.flat_map(|(_, row)| &row.copysets).filter(|id| !lost.contains(*id)),
            );
            match page.last() {
                // Stop once all copysets of the pool are found, because no further row can add one.
                Some((key, _)) if found.len() < all => after = Some(*key),
                _ => break,
            }
        }
        if found.len() >= all {
            break;
        }
    }
    Ok(found)
}

/// The lost copysets in which a layer has chunks.
pub fn lost_copysets(tx: &Tx<'_>, id: LayerId, layer: &LayerRow) -> Step<BTreeSet<CopysetId>> {
    let lost: BTreeSet<_> = tx.all::<LostCopysetRow>()?.into_iter().map(|(id, _)| id).collect();
    if lost.is_empty() {
        return Ok(lost);
    }
    let segments = placement(tx, id, layer, SegmentIndex(0), u32::MAX)?;
    Ok(segments.into_values().flat_map(|row| row.copysets).filter(|id| lost.contains(id)).collect())
}

/// The layer, if it is no longer a head and is not being deleted.
fn former_head(tx: &Tx<'_>, id: LayerId) -> Step<Option<LayerRow>> {
    Ok(tx.get::<LayerRow>(&id)?.filter(|layer| !layer.head && !layer.dropping))
}

/// Whether every [`crate::layers::gc::fence_head`] task of the volume is done. Until then the
/// previous client may still write, so the volume cannot be attached.
pub fn is_fenced(tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
    let fences = |task: &TaskRow| {
        task.kind == TaskKind::Seal(SEALED_PERMANENTLY) && task.effect == TaskEffect::None
    };
    Ok(!has_task(tx, volume, fences)?)
}

/// Whether a layer of the volume has a pending task that passes `test`.
pub(crate) fn has_task(tx: &Tx<'_>, volume: VolumeId, test: fn(&TaskRow) -> bool) -> Step<bool> {
    has_task_in(tx, |_, layer| layer.volume == volume, test)
}

/// Whether some copyset may still serve live reads of a head that a pool move replaced by `head`.
pub fn is_read_in_former_pool(tx: &Tx<'_>, head: LayerId) -> Step<bool> {
    let Some(lineage) = tx.get::<LayerRow>(&head)?.and_then(|row| row.lineage) else {
        return Ok(false);
    };
    has_task_in(
        tx,
        |id, layer| layer.lineage.unwrap_or(id) == lineage,
        |task| task.effect == TaskEffect::ReadersRefused,
    )
}

fn has_task_in(
    tx: &Tx<'_>,
    is_meant: impl Fn(LayerId, &LayerRow) -> bool,
    test: fn(&TaskRow) -> bool,
) -> Step<bool> {
    let mut after = None;
    loop {
        let page = tx.scan::<TaskRow>(&(), after.as_ref(), PAGE_ROWS)?;
        for (_, task) in page.iter().filter(|(_, task)| test(task)) {
            if tx.get::<LayerRow>(&task.layer)?.is_some_and(|layer| is_meant(task.layer, &layer)) {
                return Ok(true);
            }
        }
        match page.last() {
            Some((key, _)) if page.len() == PAGE_ROWS => after = Some(*key),
            _ => return Ok(false),
        }
    }
}

/// The counter in `snapshot` for a child layer that belongs to `volume`: `rollbacks` if that is the
/// snapshot's own volume, and `clones` otherwise.
fn children_count(snapshot: &mut SnapshotRow, volume: VolumeId) -> &mut u32 {
    if snapshot.volume == volume { &mut snapshot.rollbacks } else { &mut snapshot.clones }
}

/// The first `limit` spans of deleted layers that end at or after `from`. A layer id does not count
/// as deleted merely because it has no row: after a metadata recovery, it may belong to a layer
/// that the metadata does not know.
pub fn deleted(tx: &Tx<'_>, from: LayerId, limit: usize) -> Step<Vec<RangeInclusive<LayerId>>> {
    let after = from.0.checked_sub(1).map(LayerId);
    let rows = tx.scan::<DeletedLayersRow>(&(), after.as_ref(), limit)?;
    Ok(rows.into_iter().map(|(last, row)| row.first..=last).collect())
}
