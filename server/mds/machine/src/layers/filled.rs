//! Remembers which layers a restore or an import has filled, so that a salvage never shows their
//! lost pages as zeros (`docs/internals/salvage.md`).
//!
//! Invariants: a copyset is marked only after it has all pages. A layer is marked only after its
//! ancestors are complete, so the nearest `FilledRow` applies to the whole chain. A flatten copies
//! that row to the flattened layer.

use crate::layers::rows::{FilledRow, LayerRow, TaskKind};
use crate::tx::Tx;
use crate::{Step, layers};
use ogee_common::id::{LayerId, VolumeId};

/// The `FilledRow` of a layer, or else of its nearest ancestor that has one.
pub fn nearest(tx: &Tx<'_>, layer: LayerId) -> Step<Option<FilledRow>> {
    match (tx.get(&layer)?, tx.expect::<LayerRow>(&layer)?.parent) {
        (None, Some(parent)) => nearest(tx, parent.layer),
        (row, _) => Ok(row),
    }
}

/// Whether all copysets have recorded this volume's marks, so that no `MarkFilled` task is pending.
pub fn is_recorded(tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
    Ok(!layers::has_task(tx, volume, |task| task.kind == TaskKind::MarkFilled)?)
}
