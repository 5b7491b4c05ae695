//! Remembers which layers a restore or an import has filled, so that a salvage never shows their
//! lost pages as zeros (`docs/internals/salvage.md`).
//!
//! Invariants: a copyset gets its mark only after it has all pages. A layer is marked after its
//! ancestors are complete, so the nearest row speaks for a whole chain. A flatten copies that one.

use super::row::{FilledRow, LayerRow, TaskEffect, TaskKind};
use super::{Step, Tx, attach, backups, layers, tasks};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};

/// Records that the copysets of a layer have all data in its first `size_bytes`.
pub(crate) fn mark(tx: &mut Tx<'_>, layer: LayerId, size_bytes: u64) -> Step<()> {
    let copysets = layers::copysets(tx, layer, &tx.expect(&layer)?)?;
    tasks::create(tx, layer, TaskKind::MarkFilled, TaskEffect::None, &copysets)?;
    tx.put(&layer, &FilledRow { origin: layer, size_bytes, copysets, went_back: false });
    Ok(())
}

/// Like [`mark`], for a writer. Fails with `Fenced` if a salvage has ended its attach meanwhile.
pub(crate) fn mark_head(tx: &mut Tx<'_>, volume: VolumeId, epoch: AttachEpoch) -> Step<()> {
    let row = attach::current(tx, volume, epoch)?;
    if backups::below(tx, row.layer)?.is_some() || tx.has::<FilledRow>(&row.layer)? {
        return Ok(());
    }
    mark(tx, row.layer, row.size_bytes)
}

/// The row of a layer, or else of its nearest ancestor that has one.
pub fn nearest(tx: &Tx<'_>, layer: LayerId) -> Step<Option<FilledRow>> {
    match (tx.get(&layer)?, tx.expect::<LayerRow>(&layer)?.parent) {
        (None, Some(parent)) => nearest(tx, parent.layer),
        (row, _) => Ok(row),
    }
}

/// Whether no copyset has yet to record a mark of this volume.
pub fn is_recorded(tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
    Ok(!layers::has_task(tx, volume, |task| task.kind == TaskKind::MarkFilled)?)
}
