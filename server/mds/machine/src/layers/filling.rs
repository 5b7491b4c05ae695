//! Marks a layer as filled. [`super::filled`] says why, and states the invariants.

use crate::layers::gc;
use crate::layers::rows::{FilledRow, TaskEffect, TaskKind};
use crate::tx::Tx;
use crate::{Step, attach, layers, volumes};
use ogee_common::id::{AttachEpoch, LayerId, VolumeId};

/// Records that the copysets of a layer have all data in its first `size_bytes`.
pub(crate) fn mark(tx: &mut Tx<'_>, layer: LayerId, size_bytes: u64) -> Step<()> {
    let copysets = layers::copysets(tx, layer, &tx.expect(&layer)?)?;
    gc::create_task(tx, layer, TaskKind::MarkFilled, TaskEffect::None, &copysets)?;
    tx.put(&layer, &FilledRow { origin: layer, size_bytes, copysets, went_back: false });
    Ok(())
}

/// Like [`mark`], for the head of a volume that is attached with `epoch`. Fails with `Fenced` if a
/// salvage has ended that attach meanwhile.
pub(crate) fn mark_head(tx: &mut Tx<'_>, volume: VolumeId, epoch: AttachEpoch) -> Step<()> {
    let row = attach::current(tx, volume, epoch)?;
    if volumes::backup_below(tx, row.layer)?.is_some() || tx.has::<FilledRow>(&row.layer)? {
        return Ok(());
    }
    mark(tx, row.layer, row.size_bytes)
}
