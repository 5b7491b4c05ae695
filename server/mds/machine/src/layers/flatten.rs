//! Flattening copies everything that a layer reads from its ancestors into the layer, and then
//! drops its parent. Users request it for a volume: see [`layers_of`]. The MDS also flattens long
//! chains ([`is_due`]), including layers that only snapshots keep alive.
//!
//! ```text
//!              FlattenVolume                      last copyset is done
//!   (parent) ──────────────────> flattening ─────────────────────────────> no parent
//!      ^                             │
//!      └──── CancelFlatten, or the layer is head no more, or goes (what was copied stays, and is used by the next one)
//! ```
//!
//! A Flatten layer task runs in every copyset that may hold chunks of the layer or its ancestors.
//! `ogee_chunkserver::store::compaction` explains why reads at every seq stay the same. Invariants:
//! - The task may take hours, so it neither blocks nor waits for the layer's other tasks.
//! - The layer keeps its parent until the last copyset reports. One transaction then drops the
//!   parent and copies the inherited placements. No segment changes copysets.
//! - A layer has at most one flatten, and the cluster at most [`FLATTENS_MAX`].
//! - Requesting a flatten that is running or done succeeds.

use crate::layers::gc;
use crate::layers::rows::{FlattenRow, LayerRow, TaskEffect, TaskKind, TaskRow};
use crate::limits::{FLATTEN_DEPTH, FLATTENS_MAX};
use crate::outcome::CommandOutcome;
use crate::refusal::CommandRefusal;
use crate::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::volumes::{backups, info, namespace};
use crate::{Step, layers, volumes};
use ogee_common::id::{LayerId, VolumeId};
use std::collections::BTreeSet;

/// The layers that a volume's flatten covers: its head, and its layers whose parent belongs to
/// another volume. After a rollback these differ, and flattening only the head would leave older
/// snapshots dependent on the source volume.
fn layers_of(tx: &Tx<'_>, id: VolumeId, volume: &VolumeRow) -> Step<BTreeSet<LayerId>> {
    let mut covered = BTreeSet::from([volume.layer]);
    if volume.layer == volume.first_layer {
        return Ok(covered);
    }
    let mut older = BTreeSet::new();
    for (_, SnapshotNameRow(snapshot)) in tx.under::<SnapshotNameRow>(&id)? {
        older.insert(tx.expect::<SnapshotRow>(&snapshot)?.layer);
    }
    for layer in older {
        if let Some(parent) = tx.expect::<LayerRow>(&layer)?.parent
            && tx.expect::<LayerRow>(&parent.layer)?.volume != id
        {
            covered.insert(layer);
        }
    }
    Ok(covered)
}

/// Starts or cancels flattening a volume. Fails with `NotFound`, with `Limit` if too many
/// are running, or with `InUse` while the volume depends on a backup.
pub fn volume(tx: &mut Tx<'_>, path: &str, cancels: bool, now_unix_ms: u64) -> Step {
    let (id, row) = namespace::volume(tx, path)?;
    for layer in layers_of(tx, id, &row)? {
        if cancels {
            gc::cancel_flatten(tx, layer)?;
        } else {
            start(tx, layer, now_unix_ms)?;
        }
    }
    info::volume_now(tx, id)
}

/// Whether to flatten this layer because its chain is too long. True for one layer per chain at a
/// time: flattening it also reduces the depth of its descendants.
pub fn is_due(tx: &Tx<'_>, id: LayerId) -> Step<bool> {
    // `layer.depth` is the depth at creation, so it is only an upper bound.
    let may_be_deep = |layer: &LayerRow| layer.depth >= FLATTEN_DEPTH && !layer.dropping;
    let Some(layer) = tx.get(&id)?.filter(may_be_deep) else { return Ok(false) };
    Ok(layers::depth(tx, &layer)? == FLATTEN_DEPTH
        && !tx.has::<FlattenRow>(&id)?
        && volumes::backup_below(tx, id)?.is_none()
        // Leave room for flattens that users request.
        && tx.scan::<FlattenRow>(&(), None, FLATTENS_MAX)?.len() < FLATTENS_MAX / 2)
}

/// Starts to flatten a layer if [`is_due`].
pub fn layer(tx: &mut Tx<'_>, id: LayerId, now_unix_ms: u64) -> Step {
    if is_due(tx, id)? {
        start(tx, id, now_unix_ms)?;
    }
    Ok(CommandOutcome::Done)
}

fn start(tx: &mut Tx<'_>, id: LayerId, now_unix_ms: u64) -> Step<()> {
    let Some(layer) = tx.get::<LayerRow>(&id)? else { return Ok(()) };
    if layer.parent.is_none() || tx.has::<FlattenRow>(&id)? {
        return Ok(());
    }
    backups::refuse_hydrating(tx, id)?;
    if tx.scan::<FlattenRow>(&(), None, FLATTENS_MAX)?.len() >= FLATTENS_MAX {
        return Err(CommandRefusal::TooManyFlattens.into());
    }
    let copysets = layers::copysets(tx, id, &layer)?;
    let total = u32::try_from(copysets.len()).expect("copyset ids have 32 bits");
    let oldest = tx.scan::<LayerSnapshotRow>(&id, None, 1)?;
    let needed = oldest.first().map_or(layer.seq, |((_, seq), _)| *seq);
    let kind = TaskKind::Flatten { needed };
    if let Some(task) = gc::create_task(tx, id, kind, TaskEffect::Flattened, &copysets)? {
        tx.put(&id, &FlattenRow { task, total, started_unix_ms: now_unix_ms });
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FlattenProgress {
    /// Copysets that have finished.
    pub done: u32,
    /// Total copysets; 0 if no flatten is running.
    pub total: u32,
}

/// The progress of flattening a volume. Fails with `NotFound`.
pub fn progress(tx: &Tx<'_>, id: VolumeId) -> Step<FlattenProgress> {
    let volume: VolumeRow = tx.get(&id)?.ok_or(CommandRefusal::VolumeGone)?;
    let mut progress = FlattenProgress::default();
    if tx.scan::<FlattenRow>(&(), None, 1)?.is_empty() {
        return Ok(progress);
    }
    for layer in layers_of(tx, id, &volume)? {
        let Some(row) = tx.get::<FlattenRow>(&layer)? else { continue };
        let remaining = tx.get::<TaskRow>(&row.task)?.map_or(0, |t| t.remaining);
        progress.done += row.total.saturating_sub(remaining);
        progress.total += row.total;
    }
    Ok(progress)
}
