//! Places a segment when an attached client first writes to it. [`super`] states the invariants.

use crate::layers::gc;
use crate::layers::rows::{LayerRow, SegmentRow, TaskEffect, TaskKind};
use crate::outcome::CommandOutcome;
use crate::placement::rows::{CopysetRow, LostCopysetRow};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::{Step, attach, layers};
use ogee_common::id::{AttachEpoch, CopysetId, LayerId, PoolId, SegmentIndex, VolumeId};
use ogee_common::limits::{CHUNKS_PER_SEGMENT, SEGMENT_BYTES};
use std::collections::BTreeSet;

/// Which segment a writer wants placed.
#[derive(Debug, Clone, Copy)]
pub struct WantedSegment {
    pub volume: VolumeId,
    pub epoch: AttachEpoch,
    pub layer: LayerId,
    pub index: SegmentIndex,
}

/// The existing placement of a segment, if any. The leader checks this before it proposes one.
/// Fails with `NotFound`, `Fenced` or `InvalidArgument`, or with `Unavailable` while a snapshot is
/// being made.
pub fn placed(tx: &Tx<'_>, wanted: WantedSegment) -> Step<Option<SegmentRow>> {
    let volume = attach::writes_to(tx, wanted.volume, wanted.epoch, wanted.layer)?;
    if u64::from(wanted.index.0) * SEGMENT_BYTES >= volume.size_bytes {
        return Err(CommandRefusal::BehindEnd(wanted.index).into());
    }
    let layer: LayerRow = tx.expect(&wanted.layer)?;
    let mut rows = layers::placement(tx, wanted.layer, &layer, wanted.index, 1)?;
    match rows.remove(&wanted.index) {
        Some(row) => Ok(Some(row)),
        None if layer.confirming > 0 => Err(CommandRefusal::SnapshotInProgress.into()),
        None => Ok(None),
    }
}

/// Places a segment in the copysets that the leader chose, unless it is already placed.
///
/// # Errors
/// As for [`placed`]; `InvalidArgument` for a copyset outside the volume's pool; `Unavailable`
/// unless there are 64 copysets.
pub fn allocate(tx: &mut Tx<'_>, wanted: WantedSegment, copysets: &[CopysetId]) -> Step {
    if let Some(row) = placed(tx, wanted)? {
        return Ok(CommandOutcome::Segment { copysets: row.copysets, sealing: row.sealing });
    }
    let mut layer: LayerRow = tx.expect(&wanted.layer)?;
    let distinct: BTreeSet<CopysetId> = copysets.iter().copied().collect();
    check_pool(tx, &distinct, layer.pool)?;
    if copysets.len() != CHUNKS_PER_SEGMENT as usize {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    layer.segments += 1;
    tx.put(&wanted.layer, &layer);
    let sealing = seal_segment(tx, wanted.layer, &layer, wanted.index, &distinct)?;
    let row = SegmentRow { copysets: copysets.to_vec(), seq: layer.seq, sealing };
    tx.put(&(wanted.layer, wanted.index), &row);
    Ok(CommandOutcome::Segment { copysets: row.copysets, sealing })
}

/// Refuses a copyset outside the pool.
pub(crate) fn check_pool(tx: &Tx<'_>, copysets: &BTreeSet<CopysetId>, pool: PoolId) -> Step<()> {
    for id in copysets {
        if tx.has::<LostCopysetRow>(id)? {
            return Err(CommandRefusal::PlanOutdated.into());
        }
        if tx.get::<CopysetRow>(id)?.is_none_or(|row| row.pool != pool) {
            return Err(CommandRefusal::ForeignCopyset(*id).into());
        }
    }
    Ok(())
}

/// If the layer has been sealed before, orders the same seal in the copysets of a new segment, so
/// that they too reject late writes with a snapshot's seq. Returns the id of that task.
pub fn seal_segment(
    tx: &mut Tx<'_>,
    id: LayerId,
    layer: &LayerRow,
    index: SegmentIndex,
    copysets: &BTreeSet<CopysetId>,
) -> Step<Option<u64>> {
    if layer.min_seq.0 == 0 {
        return Ok(None);
    }
    gc::create_task(tx, id, TaskKind::Seal(layer.min_seq), TaskEffect::SegmentOpen(index), copysets)
}
