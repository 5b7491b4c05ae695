//! The end of a move: the volume and its target exchange their layers, and the target is purged.
//!
//! Invariants: the volume and its snapshots keep their ids and all that hangs on those. No layer
//! changes its pool or its parent. So clones of the volume read on, from a purged volume.

use crate::attach::holds;
use crate::layers::flatten;
use crate::layers::rows::LayerRow;
use crate::outcome::CommandOutcome;
use crate::placement::rows::PoolRow;
use crate::pool_moves::cleanup::{forget, purge_target};
use crate::pool_moves::failure::fail;
use crate::pool_moves::refusal::PoolMoveRefusal;
use crate::pool_moves::rows::{PoolMoveRow, SnapshotCopyRow};
use crate::pool_moves::{held, layers_of, progress, snapshots_of, templates};
use crate::service_tasks::ServiceTaskHolder;
use crate::service_tasks::rows::{ServiceTaskRow, ServiceTaskState};
use crate::snapshots::rows::{LayerSnapshotRow, SnapshotNameRow, SnapshotRow, SnapshotState};
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::{DeletedSnapshotRow, OriginRow, VolumeRow};
use crate::{Halt, Step, layers, service_tasks, snapshots};
use ogee_common::id::{AttachEpoch, VolumeId, VolumeSeq, VolumeSnapshotId};
use ogee_common::name::id_text;
use serde::{Deserialize, Serialize};

/// Workers stay below this epoch, and the switch fences all up to it. So the fence of a target's
/// head tells a recovery of the metadata whether the switch has happened.
pub const WORKER_EPOCH_MAX: AttachEpoch = AttachEpoch(1_000_000);

/// A worker has copied the head's changes since `base`, under the hold with this `token`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finish {
    pub holder: ServiceTaskHolder,
    pub token: u64,
    /// Of its attach of the target.
    pub epoch: AttachEpoch,
    pub base: VolumeSnapshotId,
    /// For the task's result.
    pub copied_bytes: u64,
}

/// Fails with `InUse` if the target may differ from the volume, or like [`held`].
pub(super) fn finish(tx: &mut Tx<'_>, report: &Finish, now_unix_ms: u64) -> Step {
    let (id, row) = held(tx, report.holder)?;
    let step = progress::next(tx, report.holder, report.epoch)?;
    let is_last = step.is_attached && step.waits_for.is_empty() && step.snapshot == 0;
    if !is_last || !step.is_marked || row.base != Some(report.base) {
        return Err(PoolMoveRefusal::Changed.into());
    }
    let mut volume: VolumeRow = tx.expect(&id)?;
    let is_meant_to_be_flat =
        layers::cloned_from(tx, volume.layer)?.is_none() || flatten::progress(tx, id)?.total > 0;
    let new_head = tx.expect::<VolumeRow>(&row.target)?.layer;
    // The volume keeps its old head until the exchange.
    volume.layer = holds::switch(tx, &mut volume, report.token, new_head, WORKER_EPOCH_MAX)?;
    tx.put(&id, &volume);
    exchange(tx, id, &row)?;
    // The user may have flattened the volume after its target had become a clone.
    if is_meant_to_be_flat && layers::cloned_from(tx, new_head)?.is_some() {
        match flatten::volume(tx, &id_text(id.0), false, now_unix_ms) {
            // With too many flattens running, it stays a clone, as `ogee volume show` says.
            Ok(_) | Err(Halt::Refused(_)) => {}
            Err(fatal) => return Err(fatal),
        }
    }
    end_task(tx, id, &row, report.copied_bytes, now_unix_ms)?;
    Ok(CommandOutcome::Done)
}

/// For a recovery that has found the switch on the chunkservers. Snapshots whose copies these rows
/// do not know are deleted. The recovery finds the copies as lost snapshots.
pub fn repeat(tx: &mut Tx<'_>, id: VolumeId, row: &PoolMoveRow, now_unix_ms: u64) -> Step<()> {
    for (snapshot, original) in snapshots_of(tx, id)? {
        if !tx.has::<SnapshotCopyRow>(&snapshot)? {
            tx.clear::<DeletedSnapshotRow>(&snapshot)?;
            if !original.hidden {
                snapshots::commands::hide(tx, snapshot, original)?;
            }
        }
    }
    let old = tx.expect::<VolumeRow>(&id)?.layer;
    let new = tx.expect::<VolumeRow>(&row.target)?.layer;
    let lineage = tx.expect::<LayerRow>(&old)?.lineage.or(Some(old));
    tx.put(&new, &LayerRow { lineage, ..tx.expect(&new)? });
    exchange(tx, id, row)?;
    end_task(tx, id, row, 0, now_unix_ms)
}

/// For a recovery that is in doubt: ends a move, but keeps its target. The caller names that.
pub fn keep_both(tx: &mut Tx<'_>, id: VolumeId, row: &PoolMoveRow, now_unix_ms: u64) -> Step<()> {
    // Hidden copies would be deleted, and they may be the only ones.
    let mut target: VolumeRow = tx.expect(&row.target)?;
    for (snapshot, original) in snapshots_of(tx, id)? {
        let Some(SnapshotCopyRow(copy_id)) = tx.get(&snapshot)? else { continue };
        let copy: SnapshotRow = tx.expect(&copy_id)?;
        let name = match original.hidden {
            true => format!("recovered-{}-{}", copy.layer.0, copy.seq.0),
            false => original.name,
        };
        tx.delete::<SnapshotNameRow>(&(row.target, copy.name.clone()));
        tx.put(&(row.target, name.clone()), &SnapshotNameRow(copy_id));
        tx.put(&copy_id, &SnapshotRow { name, hidden: false, ..copy });
        target.snapshots += 1;
    }
    tx.put(&row.target, &target);
    forget(tx, id, row)?;
    fail(tx, row, "the metadata was recovered; start the move again", now_unix_ms)
}

fn end_task(
    tx: &mut Tx<'_>,
    id: VolumeId,
    row: &PoolMoveRow,
    copied_bytes: u64,
    now_unix_ms: u64,
) -> Step<()> {
    let pool = tx.expect::<PoolRow>(&tx.expect::<VolumeRow>(&id)?.pool)?.name;
    let task = ServiceTaskRow {
        state: ServiceTaskState::Done,
        // No character of a pool's name needs an escape.
        result: format!(r#"{{"pool":"{pool}","copied_bytes":{copied_bytes}}}"#),
        done: copied_bytes,
        total: copied_bytes,
        ..tx.expect(&row.task)?
    };
    service_tasks::commands::ended(tx, row.task, task, now_unix_ms)
}

fn exchange(tx: &mut Tx<'_>, id: VolumeId, row: &PoolMoveRow) -> Step<()> {
    for (from, volume) in [(id, row.target), (row.target, id)] {
        for layer in layers_of(tx, from)? {
            tx.put(&layer, &LayerRow { volume, ..tx.expect(&layer)? });
        }
    }
    let mut copies = snapshots_of(tx, row.target)?;
    for (snapshot, original) in snapshots_of(tx, id)? {
        let copy = tx.get::<SnapshotCopyRow>(&snapshot)?;
        let Some((copy_id, copy)) = copy.and_then(|copy| copies.remove_entry(&copy.0)) else {
            give_snapshot(tx, snapshot, original, row.target)?;
            continue;
        };
        inherit_salvage(tx, &original, &copy)?;
        templates::record(tx, original.as_parent(), copy.as_parent())?;
        take_place(tx, snapshot, &original, &copy);
        let created_unix_ms = original.created_unix_ms;
        take_place(tx, copy_id, &SnapshotRow { created_unix_ms, ..copy }, &original);
    }
    // Their originals are gone, but layers of the target still lie on them.
    for (snapshot, copy) in copies {
        give_snapshot(tx, snapshot, copy, id)?;
    }
    let mut volume: VolumeRow = tx.expect(&id)?;
    let mut target: VolumeRow = tx.expect(&row.target)?;
    std::mem::swap(&mut volume.pool, &mut target.pool);
    std::mem::swap(&mut volume.layer, &mut target.layer);
    std::mem::swap(&mut volume.first_layer, &mut target.first_layer);
    // What stays for clones belongs to the volume's tenant, and mirror policies judge its labels.
    target.labels.clone_from(&volume.labels);
    target.name = namespace::path_of(tx, &volume)?;
    tx.put(&id, &volume);
    tx.put(&row.target, &target);
    forget(tx, id, row)?;
    purge_target(tx, row.target)
}

/// Gives a snapshot the data and the children of `other`. Both are ready.
fn take_place(tx: &mut Tx<'_>, id: VolumeSnapshotId, own: &SnapshotRow, other: &SnapshotRow) {
    assert_eq!(other.state, SnapshotState::Ready, "a seal's task knows its snapshot by id");
    let &SnapshotRow { layer, seq, segments, clones, rollbacks, .. } = other;
    tx.put(&id, &SnapshotRow { layer, seq, segments, clones, rollbacks, ..own.clone() });
    tx.put(&(layer, seq), &LayerSnapshotRow(id));
}

/// Lets a hidden snapshot follow its layer. Its name has its id, so that name is free.
fn give_snapshot(
    tx: &mut Tx<'_>,
    id: VolumeSnapshotId,
    row: SnapshotRow,
    volume: VolumeId,
) -> Step<()> {
    tx.delete::<SnapshotNameRow>(&(row.volume, row.name.clone()));
    tx.put(&(volume, row.name.clone()), &SnapshotNameRow(id));
    if let Some(origin) = tx.get::<OriginRow>(&(row.volume, id))? {
        tx.delete::<OriginRow>(&(row.volume, id));
        tx.put(&(volume, id), &origin);
    }
    tx.put(&id, &SnapshotRow { volume, ..row });
    Ok(())
}

/// A snapshot that a salvage may have changed still differs from its backups and mirrors.
fn inherit_salvage(tx: &mut Tx<'_>, original: &SnapshotRow, copy: &SnapshotRow) -> Step<()> {
    if original.seq < tx.expect::<LayerRow>(&original.layer)?.salvaged_at {
        let layer: LayerRow = tx.expect(&copy.layer)?;
        let salvaged_at = layer.salvaged_at.max(VolumeSeq(copy.seq.0 + 1));
        tx.put(&copy.layer, &LayerRow { salvaged_at, ..layer });
    }
    Ok(())
}
