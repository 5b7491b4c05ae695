//! Moves a volume to another pool. The argument is in `docs/internals/pool-moves.md`.
//!
//! A worker copies the volume into a hidden volume of the other pool, the *target* ([`steps`]). One
//! command then exchanges the layers of the two volumes ([`switch`]). Invariants:
//! - Until the switch, a move changes nothing that the volume's users see.
//! - A move lasts exactly as long as its service task is open. Any command that ends the task also
//!   deletes the target, so a cancellation needs no worker.
//! - Other commands neither wait for a move nor check for one. Instead,
//!   [`crate::pool_moves::hooks::follow`] inspects each command's changes and adapts the move.

pub mod cleanup;
pub mod commands;
pub mod failure;
pub mod hooks;
mod hydration;
pub mod progress;
pub mod refusal;
pub mod rows;
pub mod steps;
pub mod switch;
pub mod templates;

use crate::placement::rows::PoolRow;
use crate::pool_moves::rows::{MoveTargetRow, PoolMoveRow};
use crate::refusal::CommandRefusal;
use crate::service_tasks::ServiceTaskHolder;
use crate::service_tasks::rows::ServiceTaskRow;
use crate::snapshots::rows::{SnapshotNameRow, SnapshotRow};
use crate::tx::Tx;
use crate::volumes::options;
use crate::volumes::rows::{VolumeOptionsRow, VolumeRow};
use crate::{Step, service_tasks};
use ogee_common::id::{LayerId, ServiceTaskId, VolumeId, VolumeSnapshotId};
use ogee_common::qos::VolumeLimits;
use ogee_proto::Work;
use std::collections::{BTreeMap, BTreeSet};

fn copy_options(tx: &mut Tx<'_>, volume: VolumeId, target: VolumeId) -> Step<()> {
    tx.put(&target, &VolumeOptionsRow { limits: VolumeLimits::NONE, ..options::of(tx, volume)? });
    Ok(())
}

/// The task that moves a volume, and the name of its new pool.
pub fn of(tx: &Tx<'_>, volume: VolumeId) -> Step<Option<(ServiceTaskId, String)>> {
    let Some(row) = tx.get::<PoolMoveRow>(&volume)? else { return Ok(None) };
    let target: VolumeRow = tx.expect(&row.target)?;
    Ok(Some((row.task, tx.expect::<PoolRow>(&target.pool)?.name)))
}

pub fn is_target(tx: &Tx<'_>, volume: VolumeId) -> Step<bool> {
    Ok(tx.has::<MoveTargetRow>(&volume)?)
}

/// Returns the volume and the move of `holder`'s task. Fails with `NotFound`, or with `Fenced` if
/// `holder` no longer owns the task.
pub fn held(tx: &Tx<'_>, holder: ServiceTaskHolder) -> Step<(VolumeId, PoolMoveRow)> {
    let found = of_task(tx, holder.task, &service_tasks::held(tx, holder)?)?;
    Ok(found.ok_or(CommandRefusal::NoSuchServiceTask(holder.task))?)
}

fn of_task(
    tx: &Tx<'_>,
    id: ServiceTaskId,
    task: &ServiceTaskRow,
) -> Step<Option<(VolumeId, PoolMoveRow)>> {
    let (Work::Move(_), &[volume]) = (&task.work, &task.sources[..]) else { return Ok(None) };
    Ok(tx.get::<PoolMoveRow>(&volume)?.filter(|row| row.task == id).map(|row| (volume, row)))
}

/// All snapshots of a volume, including hidden ones. Ids increase with the time of creation.
fn snapshots_of(tx: &Tx<'_>, volume: VolumeId) -> Step<BTreeMap<VolumeSnapshotId, SnapshotRow>> {
    let names = tx.under::<SnapshotNameRow>(&volume)?;
    names.into_iter().map(|(_, SnapshotNameRow(id))| Ok((id, tx.expect(&id)?))).collect()
}

/// A volume's own layers, except those that are being deleted.
pub fn layers_of(tx: &Tx<'_>, volume: VolumeId) -> Step<BTreeSet<LayerId>> {
    let head = tx.expect::<VolumeRow>(&volume)?.layer;
    Ok(snapshots_of(tx, volume)?.into_values().map(|row| row.layer).chain([head]).collect())
}
