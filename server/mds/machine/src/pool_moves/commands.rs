//! The commands of pool moves. [`super`] states their invariants.

use crate::outcome::CommandOutcome;
use crate::pool_moves::refusal::PoolMoveRefusal;
use crate::pool_moves::rows::{MoveTargetRow, PoolMoveRow};
use crate::pool_moves::steps::Advance;
use crate::pool_moves::switch::Finish;
use crate::pool_moves::{steps, switch};
use crate::row::Counter;
use crate::service_tasks::commands::Requester;
use crate::snapshots::clones;
use crate::tx::Tx;
use crate::volumes::lifecycle::NewVolume;
use crate::volumes::namespace::VolumeSelector;
use crate::volumes::rows::{VolumeOptionsRow, VolumeRow};
use crate::volumes::{backups, deletion, info, namespace};
use crate::{Step, layers, mirrors, pool_moves, service_tasks};
use ogee_common::id::{AttachEpoch, LayerId, PoolId, ServiceTaskId, VolumeId, VolumeSnapshotId};
use ogee_common::name::Labels;
use ogee_proto::Work;
use ogee_proto::mds::MoveTask;
use serde::{Deserialize, Serialize};

/// Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolMoveCommand {
    /// Starts to move a volume to `pool`, and returns the task. `throttle` is in bytes per second,
    /// or 0 for no limit.
    Start { volume: VolumeId, pool: String, throttle: u64 },
    /// Like [`crate::command::Command::CloneVolume`], and starts to move the clone unless it is in
    /// `pool`.
    Clone {
        snapshot: VolumeSnapshotId,
        new_path: String,
        create_parents: bool,
        size_bytes: Option<u64>,
        labels: Labels,
        pool: String,
    },
    /// See [`steps`].
    Advance(Advance),
    /// See [`switch`].
    Finish(Finish),
}

/// Applies a pool move command. `tenant` is the caller's tenant, if the caller belongs to one.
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
            let new = NewVolume {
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
    let (_, volume) = VolumeSelector::Number(id).find(tx)?;
    let pool = namespace::pool(tx, pool_name)?;
    match pool_moves::of(tx, id)? {
        Some((task, to)) if to == pool_name => return Ok(task),
        Some((task, pool)) => return Err(PoolMoveRefusal::Moving { pool, task }.into()),
        None if pool == volume.pool => {
            return Err(PoolMoveRefusal::AlreadyThere { pool: pool_name.to_owned() }.into());
        }
        None if mirrors::is_secondary(tx, id)? => return Err(PoolMoveRefusal::Secondary.into()),
        None => backups::refuse_hydrating(tx, volume.layer)?,
    }
    let path = namespace::path_of(tx, &volume)?;
    let work = Work::Move(MoveTask { volume: path, pool: pool_name.to_owned(), throttle });
    let requester = Requester { key: None, tenant };
    let task = service_tasks::commands::create(tx, &work, vec![id], "", requester, now_unix_ms)?;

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
    // The target is hidden by storing it as a deleted volume. Its name is outside every tenant's
    // folder.
    deletion::put_deleted(tx, target, row, format!("target-of-task-{}", task.0));
    tx.put(&target, &MoveTargetRow(id));
    pool_moves::copy_options(tx, id, target)?;
    let last = VolumeSnapshotId(0);
    let row =
        PoolMoveRow { task, target, layer: None, base: None, copying: None, last, template: None };
    tx.put(&id, &row);
    Ok(task)
}
