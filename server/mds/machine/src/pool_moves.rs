//! Moves a volume to another pool. The argument is in `docs/internals/pool-moves.md`.
//!
//! A worker copies the volume into a hidden volume of the other pool, the *target* ([`steps`]).
//! One command then exchanges the layers of the two ([`switch`]). Invariants:
//! - Until that command, a move changes nothing that the volume's users see.
//! - A move lasts exactly as long as its service task is open. Whatever ends the task deletes the
//!   target, so a cancellation needs no worker.
//! - No other command waits for a move or knows of it: [`follow`] looks at what each has changed.

pub mod steps;
pub mod switch;

use super::command::Command;
use super::row::{
    Counter, LayerRow, PoolRow, ServiceTaskRow, ServiceTaskState, SnapshotNameRow, SnapshotRow,
    VolumeOptionsRow, VolumeRow,
};
use super::salvage::SalvageCommand;
use super::service_tasks::{self, Requester, ServiceTaskHolder};
use super::{
    CommandOutcome, CommandRefusal, Step, Tx, backups, clones, deletion, info, layers, mirrors,
    namespace, options, snapshots,
};
use ogee_common::id::{AttachEpoch, LayerId, PoolId, ServiceTaskId, VolumeId, VolumeSnapshotId};
use ogee_common::name::Labels;
use ogee_common::qos::VolumeLimits;
use ogee_common::size::ByteLen;
use ogee_proto::mds::MoveTask;
use ogee_proto::{MdsErrorKind, Work};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The move of the volume in the key. All snapshots here are that volume's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolMoveRow {
    pub task: ServiceTaskId,
    pub target: VolumeId,
    /// The layer that the target's head stands for.
    pub layer: Option<LayerId>,
    /// What the target's head holds; `None` for nothing. Pinned.
    pub base: Option<VolumeSnapshotId>,
    /// What the worker is writing over it. Pinned.
    pub copying: Option<VolumeSnapshotId>,
    /// Snapshots up to this one are copied, or need no copy.
    pub last: VolumeSnapshotId,
}

/// The volume that moves into the one in the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTargetRow(pub VolumeId);

/// The target's snapshot that equals the one in the key. It is pinned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCopyRow(pub VolumeSnapshotId);

/// A snapshot that a move needs. Deleting it only hides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePinRow;

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolMoveCommand {
    /// Returns the task. `throttle` is bytes per second, or 0.
    Start { volume: VolumeId, pool: String, throttle: u64 },
    /// Like [`Command::CloneVolume`], and starts to move the clone unless it is in `pool`.
    Clone {
        snapshot: VolumeSnapshotId,
        new_path: String,
        create_parents: bool,
        size_bytes: Option<u64>,
        labels: Labels,
        pool: String,
    },
    /// See [`steps`].
    Advance(steps::Advance),
    /// See [`switch`].
    Finish(switch::Finish),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PoolMoveRefusal {
    #[error("the volume is in pool {pool} already")]
    AlreadyThere { pool: String },
    #[error("the volume is moving to pool {pool}; wait, or stop that: ogee task cancel {}", task.0)]
    Moving { pool: String, task: ServiceTaskId },
    #[error("a mirror's secondary cannot move; move it after its promotion")]
    Secondary,
    #[error(
        "pool {pool} has room for {}, and the move needs {}; free some space or add disks, and \
         try again",
        ByteLen(*room_bytes),
        ByteLen(*needed_bytes)
    )]
    NoRoom { pool: String, room_bytes: u64, needed_bytes: u64 },
    #[error("a part of pool {pool} is down or full; see: ogee status")]
    PoolUnfit { pool: String },
    #[error("the volume has a new snapshot, size or head")]
    Changed,
}

impl PoolMoveRefusal {
    pub const fn kind(&self) -> MdsErrorKind {
        match self {
            Self::AlreadyThere { .. } => MdsErrorKind::AlreadyExists,
            Self::NoRoom { .. } => MdsErrorKind::NoSpace,
            Self::Moving { .. } | Self::Secondary | Self::PoolUnfit { .. } | Self::Changed => {
                MdsErrorKind::InUse
            }
        }
    }

    pub fn refuse<T>(self) -> Step<T> {
        Err(CommandRefusal::PoolMove(self).into())
    }
}

/// Carries out a command, which a member of `tenant` may have asked for.
pub(crate) fn run(
    tx: &mut Tx<'_>,
    command: &PoolMoveCommand,
    tenant: Option<&str>,
    now_unix_ms: u64,
) -> Step {
    match command {
        PoolMoveCommand::Start { volume, pool, throttle } => {
            let task = start(tx, *volume, pool, *throttle, tenant, now_unix_ms)?;
            Ok(CommandOutcome::ServiceTask(Box::new((task, tx.expect(&task)?))))
        }
        PoolMoveCommand::Clone { snapshot, new_path, create_parents, size_bytes, labels, pool } => {
            let new = namespace::NewVolume {
                path: new_path,
                create_parents: *create_parents,
                size_bytes: 0,
                pool: PoolId(0),
                labels: labels.clone(),
                now_unix_ms,
                options: VolumeOptionsRow::default(),
            };
            clones::clone_volume(tx, *snapshot, new, *size_bytes)?;
            let (id, row) = namespace::volume(tx, new_path)?;
            if row.pool != namespace::pool(tx, pool)? {
                start(tx, id, pool, 0, tenant, now_unix_ms)?;
            }
            info::volume_now(tx, id)
        }
        PoolMoveCommand::Advance(advance) => steps::advance(tx, advance, now_unix_ms),
        PoolMoveCommand::Finish(finish) => switch::finish(tx, finish, now_unix_ms),
    }
}

fn start(
    tx: &mut Tx<'_>,
    id: VolumeId,
    pool_name: &str,
    throttle: u64,
    tenant: Option<&str>,
    now_unix_ms: u64,
) -> Step<ServiceTaskId> {
    let (_, volume) = namespace::VolumeSelector::Number(id).find(tx)?;
    let pool = namespace::pool(tx, pool_name)?;
    match of(tx, id)? {
        Some((task, to)) if to == pool_name => return Ok(task),
        Some((task, pool)) => return PoolMoveRefusal::Moving { pool, task }.refuse(),
        None if pool == volume.pool => {
            return PoolMoveRefusal::AlreadyThere { pool: pool_name.to_owned() }.refuse();
        }
        None if mirrors::is_secondary(tx, id)? => return PoolMoveRefusal::Secondary.refuse(),
        None => backups::refuse_hydrating(tx, volume.layer)?,
    }
    let path = namespace::path_of(tx, &volume)?;
    let work = Work::Move(MoveTask { volume: path, pool: pool_name.to_owned(), throttle });
    let requester = Requester { key: None, tenant };
    let task = service_tasks::create(tx, &work, vec![id], "", requester, now_unix_ms)?;

    let target = VolumeId(tx.next_id(Counter::Volume)?);
    let layer = LayerId(tx.next_id(Counter::Layer)?);
    tx.put(&layer, &layers::first(target, pool));
    let row = VolumeRow {
        pool,
        layer,
        first_layer: layer,
        labels: Labels::new(),
        snapshots: 0,
        epoch: AttachEpoch(0),
        boot: AttachEpoch(0),
        migrations: 0,
        attached: None,
        owner: None,
        migration: None,
        ..volume
    };
    // This name is in no tenant's folder.
    deletion::put_deleted(tx, target, row, format!("target-of-task-{}", task.0));
    tx.put(&target, &MoveTargetRow(id));
    copy_options(tx, id, target)?;
    let last = VolumeSnapshotId(0);
    tx.put(&id, &PoolMoveRow { task, target, layer: None, base: None, copying: None, last });
    Ok(task)
}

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

/// The move of a task, if `holder` owns that. Fails with `NotFound` or `Fenced`.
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

/// A volume's snapshots, also hidden ones. The order of their ids is the order in time.
fn snapshots_of(tx: &Tx<'_>, volume: VolumeId) -> Step<BTreeMap<VolumeSnapshotId, SnapshotRow>> {
    let names = tx.under::<SnapshotNameRow>(&volume)?;
    names.into_iter().map(|(_, SnapshotNameRow(id))| Ok((id, tx.expect(&id)?))).collect()
}

/// A volume's own layers, except those that are being deleted.
pub fn layers_of(tx: &Tx<'_>, volume: VolumeId) -> Step<BTreeSet<LayerId>> {
    let head = tx.expect::<VolumeRow>(&volume)?.layer;
    Ok(snapshots_of(tx, volume)?.into_values().map(|row| row.layer).chain([head]).collect())
}

fn pin(tx: &mut Tx<'_>, id: VolumeSnapshotId) -> Step<()> {
    tx.put(&id, &MovePinRow);
    snapshots::put(tx, id, &tx.expect(&id)?)
}

/// Deletes the snapshot if only its pin has kept it.
fn unpin(tx: &mut Tx<'_>, id: Option<VolumeSnapshotId>) -> Step<()> {
    let Some(id) = id else { return Ok(()) };
    tx.delete::<MovePinRow>(&id);
    snapshots::reap(tx, id).map(drop)
}

/// Gives a target a new, empty head. Returns the old one, which the caller must leave.
fn empty_head(tx: &mut Tx<'_>, target: VolumeId) -> Step<LayerId> {
    let row: VolumeRow = tx.expect(&target)?;
    let layer = LayerId(tx.next_id(Counter::Layer)?);
    let old = row.layer;
    tx.put(&layer, &layers::first(target, row.pool));
    tx.put(&target, &VolumeRow { layer, attached: None, ..row });
    Ok(old)
}

/// Removes a move's own rows, but no snapshot.
fn forget(tx: &mut Tx<'_>, volume: VolumeId, row: &PoolMoveRow) -> Step<()> {
    tx.delete::<PoolMoveRow>(&volume);
    tx.delete::<MoveTargetRow>(&row.target);
    for (id, snapshot) in snapshots_of(tx, volume)?.into_iter().chain(snapshots_of(tx, row.target)?)
    {
        tx.clear::<SnapshotCopyRow>(&id)?;
        tx.clear::<MovePinRow>(&id)?;
        snapshots::put(tx, id, &snapshot)?;
    }
    Ok(())
}

/// Deletes a target, except what clones read of it.
fn purge_target(tx: &mut Tx<'_>, target: VolumeId) -> Step<()> {
    let own = layers_of(tx, target)?;
    let head = empty_head(tx, target)?;
    clones::leave_head(tx, head, false)?;
    // Children first. A layer that goes as a whole needs no merge for each of its snapshots.
    for layer in own.into_iter().rev() {
        snapshots::remove_all_if_unused(tx, layer)?;
    }
    tx.clear::<super::access::VolumeAccessRow>(&target)?;
    deletion::purge(tx, target, u64::MAX)
}

/// Undoes the move of a task that ends, if it has one.
pub(crate) fn task_ends(tx: &mut Tx<'_>, id: ServiceTaskId, task: &ServiceTaskRow) -> Step<()> {
    let Some((volume, row)) = of_task(tx, id, task)? else { return Ok(()) };
    forget(tx, volume, &row)?;
    unpin(tx, row.copying)?;
    unpin(tx, row.base)?;
    purge_target(tx, row.target)
}

/// Ends a move as failed.
pub fn fail(tx: &mut Tx<'_>, row: &PoolMoveRow, why: &str, now_unix_ms: u64) -> Step<()> {
    let state = ServiceTaskState::Failed;
    let task = ServiceTaskRow { state, result: why.to_owned(), ..tx.expect(&row.task)? };
    service_tasks::ended(tx, row.task, task, now_unix_ms)
}

/// Adapts moves to what a command has changed.
pub(crate) fn follow(tx: &mut Tx<'_>, command: &Command, now_unix_ms: u64) -> Step<()> {
    for id in Vec::from_iter(tx.changed_keys::<VolumeRow>()) {
        if let Some(row) = tx.get::<PoolMoveRow>(&id)?
            && tx.get::<VolumeRow>(&id)?.is_none_or(|volume| volume.is_deleted())
        {
            fail(tx, &row, "the volume was deleted", now_unix_ms)?;
        }
    }
    for id in Vec::from_iter(tx.changed_keys::<mirrors::MirrorRow>()) {
        if let Some(row) = tx.get::<PoolMoveRow>(&id)?
            && let Some(why) = conflict_with_mirror(tx, id, &row)?
        {
            fail(tx, &row, &why, now_unix_ms)?;
        }
    }
    // An old wrapping of the key must not live on in the target.
    for id in Vec::from_iter(tx.changed_keys::<VolumeOptionsRow>()) {
        if let Some(row) = tx.get::<PoolMoveRow>(&id)? {
            copy_options(tx, id, row.target)?;
        }
    }
    if let Command::Salvage(
        SalvageCommand::DeclareLost { .. } | SalvageCommand::AcceptOlder { .. },
    ) = command
    {
        fail_salvaged(tx, now_unix_ms)?;
    }
    for id in Vec::from_iter(tx.changed_keys::<SnapshotRow>()) {
        if let Some(SnapshotCopyRow(copy)) = tx.get(&id)?
            && !tx.has::<SnapshotRow>(&id)?
        {
            tx.delete::<SnapshotCopyRow>(&id);
            unpin(tx, Some(copy))?;
        }
    }
    Ok(())
}

/// Why a move cannot continue after the volume's mirror has changed, if there is a reason.
fn conflict_with_mirror(tx: &Tx<'_>, id: VolumeId, row: &PoolMoveRow) -> Step<Option<String>> {
    let Some(mirror) = tx.get::<mirrors::MirrorRow>(&id)? else { return Ok(None) };
    if mirror.is_secondary() {
        return Ok(Some(PoolMoveRefusal::Secondary.to_string()));
    }
    // The leader's lock on the volume normally prevents this, but not across a change of leaders.
    for point in &mirror.points {
        if steps::has_skipped(tx, row, point.snapshot)? {
            let why = "its mirror needs a snapshot that was not copied; start the move again";
            return Ok(Some(why.to_owned()));
        }
    }
    Ok(None)
}

/// Fails the moves of which either side may have lost writes. A salvage marks all such layers.
fn fail_salvaged(tx: &mut Tx<'_>, now_unix_ms: u64) -> Step<()> {
    let marked: BTreeSet<LayerId> = tx.changed_keys::<LayerRow>().collect();
    for (volume, row) in tx.all::<PoolMoveRow>()? {
        let mut is_hit = !layers_of(tx, volume)?.is_disjoint(&marked);
        for id in layers_of(tx, row.target)? {
            is_hit |= marked.contains(&id);
            is_hit |= !layers::lost_copysets(tx, id, &tx.expect(&id)?)?.is_empty();
        }
        if is_hit {
            let why = "a copyset has lost data, so the copy may be wrong; start the move again";
            fail(tx, &row, why, now_unix_ms)?;
        }
    }
    Ok(())
}
