//! The switch, which completes a pool move: the volume and its target exchange their layers, and
//! the target, which now has the old layers, is purged.
//!
//! Invariants: the volume and its snapshots keep their ids, and therefore everything that refers to
//! those ids. No layer changes its pool or its parent, so existing clones of the volume continue to
//! read from the old layers, which now belong to the purged target.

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

/// The upper bound for the attach epochs of a move's workers. The switch fences every epoch up to
/// this one, so a metadata recovery can tell from the fence of the target's head whether the switch
/// has happened.
pub const WORKER_EPOCH_MAX: AttachEpoch = AttachEpoch(1_000_000);

/// A worker's request for the switch. The worker has copied all changes of the head since `base`,
/// during the write hold that `token` identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finish {
    pub holder: ServiceTaskHolder,
    pub token: u64,
    /// The epoch of the worker's attach of the target.
    pub epoch: AttachEpoch,
    pub base: VolumeSnapshotId,
    /// The number of bytes copied, which is reported in the task's result.
    pub copied_bytes: u64,
}

/// Performs the switch and completes the task. Fails with `InUse` if the target may differ from the
/// volume, or like [`held`].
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
    // `holds::switch` installs the new head and returns the old one. Put the old head back, because
    // `exchange` swaps the heads of the volume and the target itself.
    volume.layer = holds::switch(tx, &mut volume, report.token, new_head, WORKER_EPOCH_MAX)?;
    tx.put(&id, &volume);
    exchange(tx, id, &row)?;
    // The user may have flattened the volume during the move, after the target was created as a
    // clone. Flatten the new layers too, or the move would undo that.
    if is_meant_to_be_flat && layers::cloned_from(tx, new_head)?.is_some() {
        match flatten::volume(tx, &id_text(id.0), false, now_unix_ms) {
            // If too many flattens are running, the volume stays a clone. `ogee volume show`
            // reports that.
            Ok(_) | Err(Halt::Refused(_)) => {}
            Err(fatal) => return Err(fatal),
        }
    }
    end_task(tx, id, &row, report.copied_bytes, now_unix_ms)?;
    Ok(CommandOutcome::Done)
}

/// Repeats the switch during a metadata recovery, when the chunkservers show that it has already
/// happened. Snapshots whose copies are not recorded in the recovered metadata are deleted. The
/// recovery then finds those copies as lost snapshots.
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

/// Fails a move but keeps its target, for a metadata recovery that cannot tell whether the switch
/// has happened. The caller must give the target a name.
pub fn keep_both(tx: &mut Tx<'_>, id: VolumeId, row: &PoolMoveRow, now_unix_ms: u64) -> Step<()> {
    // Make the target's snapshots visible. Hidden ones would be deleted, although they may be the
    // only remaining copies of the data.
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
        // Pool names contain no characters that JSON would have to escape.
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
    // The remaining copies have no original any more, but are still parents of the new layers.
    for (snapshot, copy) in copies {
        give_snapshot(tx, snapshot, copy, id)?;
    }
    let mut volume: VolumeRow = tx.expect(&id)?;
    let mut target: VolumeRow = tx.expect(&row.target)?;
    std::mem::swap(&mut volume.pool, &mut target.pool);
    std::mem::swap(&mut volume.layer, &mut target.layer);
    std::mem::swap(&mut volume.first_layer, &mut target.first_layer);
    // The old layers may remain for clones. They must still belong to the volume's tenant and match
    // the same mirror policies, so the target takes the volume's path and labels.
    target.labels.clone_from(&volume.labels);
    target.name = namespace::path_of(tx, &volume)?;
    tx.put(&id, &volume);
    tx.put(&row.target, &target);
    forget(tx, id, row)?;
    purge_target(tx, row.target)
}

/// Points snapshot `id` at the data and the children of `other`, and keeps the rest of its row
/// `own`. Both snapshots must be ready.
fn take_place(tx: &mut Tx<'_>, id: VolumeSnapshotId, own: &SnapshotRow, other: &SnapshotRow) {
    assert_eq!(other.state, SnapshotState::Ready, "a seal's task knows its snapshot by id");
    let &SnapshotRow { layer, seq, segments, clones, rollbacks, .. } = other;
    tx.put(&id, &SnapshotRow { layer, seq, segments, clones, rollbacks, ..own.clone() });
    tx.put(&(layer, seq), &LayerSnapshotRow(id));
}

/// Transfers a hidden snapshot to `volume`, which now owns its layer. The name cannot collide
/// there, because it contains the snapshot's id.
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

/// Carries the salvage mark over to a snapshot's copy. If a salvage may have changed the original,
/// the copy may differ from the original's backups and mirrors too.
fn inherit_salvage(tx: &mut Tx<'_>, original: &SnapshotRow, copy: &SnapshotRow) -> Step<()> {
    if original.seq < tx.expect::<LayerRow>(&original.layer)?.salvaged_at {
        let layer: LayerRow = tx.expect(&copy.layer)?;
        let salvaged_at = layer.salvaged_at.max(VolumeSeq(copy.seq.0 + 1));
        tx.put(&copy.layer, &LayerRow { salvaged_at, ..layer });
    }
    Ok(())
}
