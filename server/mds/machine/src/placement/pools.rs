//! Creates, changes and removes pools. `docs/internals/pools.md` describes how the copysets adapt
//! to a change.
//!
//! Invariants:
//! - The replicas of a new copyset are in distinct zones, even if zones changed during planning.
//! - A pool's row has the number of its copysets.
//! - A copyset is removed only with its pool or when its last replica is lost, because the
//!   placements that refer to it never change.

use crate::chunkservers::rows::ChunkserverRow;
use crate::layers::rows::{LayerRow, TaskTodoRow};
use crate::layers::tasks;
use crate::outcome::CommandOutcome;
use crate::placement::fallbacks;
use crate::placement::rows::{
    AcceptedRiskRow, CompressionRow, CopysetRow, FailoverRow, HostedRow, MoveRow, PoolNameRow,
    PoolRow, ReplicaRow, SalvageRow,
};
use crate::pool_moves::rows::MoveTargetRow;
use crate::refusal::{CommandRefusal, USERS_SHOWN_MAX};
use crate::row::Counter;
use crate::tx::Tx;
use crate::volumes::namespace;
use crate::volumes::rows::{DeletedVolumeRow, VolumeRow};
use crate::{Step, placement};
use ogee_common::id::{ChunkserverId, CopysetId, PoolId, ReplicaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolCommand {
    /// Creates a pool with these copysets.
    Create { name: String, replicas: u32, copysets_wanted: u32, copysets: Vec<Vec<ChunkserverId>> },
    /// Sets a pool's desired numbers of replicas and copysets. `None` leaves a value as it is.
    Set { name: String, replicas: Option<u32>, copysets_wanted: Option<u32> },
    /// Adds copysets to a pool. Fails with `PlanOutdated` unless it has exactly `present` copysets.
    Grow { pool: PoolId, present: u32, copysets: Vec<Vec<ChunkserverId>> },
    /// Deletes a pool without volumes, and retires its replicas.
    Remove { name: String },
    /// Accepts the risk of a pool with one replica, or withdraws that. Other pools ignore it.
    AcceptRisk { name: String, is_accepted: bool },
    /// Changes the compression of a pool. `None` leaves a value as it is.
    Compress { name: String, is_on: Option<bool>, after_seconds: Option<u64>, pass: Option<u64> },
}

/// How long a page must stay unchanged before it is compressed. This should exclude a guest's
/// working set, because overwriting a compressed page needs new space.
const COMPRESS_AFTER_SECONDS_DEFAULT: u64 = 6 * 3600;

pub fn run(tx: &mut Tx<'_>, command: &PoolCommand) -> Step {
    match *command {
        PoolCommand::Create { ref name, replicas, copysets_wanted, ref copysets } => {
            if tx.has::<PoolNameRow>(name)? {
                return Err(CommandRefusal::PoolTaken { name: name.clone() }.into());
            }
            let pool = PoolId(tx.next_id32(Counter::Pool)?);
            tx.put(name, &PoolNameRow(pool));
            tx.put(&pool, &PoolRow { name: name.clone(), replicas, copysets: 0, copysets_wanted });
            grow(tx, pool, 0, copysets)
        }
        PoolCommand::Set { ref name, replicas, copysets_wanted } => {
            let pool = namespace::pool(tx, name)?;
            let mut row: PoolRow = tx.expect(&pool)?;
            if copysets_wanted.is_some_and(|n| n != 0 && n < row.copysets) {
                return Err(CommandRefusal::FewerCopysets { present: row.copysets }.into());
            }
            row.replicas = replicas.unwrap_or(row.replicas);
            row.copysets_wanted = copysets_wanted.unwrap_or(row.copysets_wanted);
            tx.put(&pool, &row);
            if row.replicas > 1 {
                tx.clear::<AcceptedRiskRow>(&pool)?;
            }
            Ok(CommandOutcome::Done)
        }
        PoolCommand::Grow { pool, present, ref copysets } => grow(tx, pool, present, copysets),
        PoolCommand::Remove { ref name } => remove(tx, name),
        PoolCommand::Compress { ref name, is_on, after_seconds, pass } => {
            let pool = namespace::pool(tx, name)?;
            let never = CompressionRow {
                is_on: false,
                after_seconds: COMPRESS_AFTER_SECONDS_DEFAULT,
                pass: 0,
            };
            let old = tx.get(&pool)?.unwrap_or(never);
            let new = CompressionRow {
                is_on: is_on.unwrap_or(old.is_on),
                after_seconds: after_seconds.unwrap_or(old.after_seconds),
                pass: pass.unwrap_or(old.pass),
            };
            tx.put(&pool, &new);
            Ok(CommandOutcome::Done)
        }
        PoolCommand::AcceptRisk { ref name, is_accepted } => {
            let pool = namespace::pool(tx, name)?;
            if is_accepted && tx.expect::<PoolRow>(&pool)?.replicas == 1 {
                tx.put(&pool, &AcceptedRiskRow);
            } else {
                tx.clear::<AcceptedRiskRow>(&pool)?;
            }
            Ok(CommandOutcome::Done)
        }
    }
}

/// Rechecks the plan, because earlier log entries may have invalidated it.
fn grow(tx: &mut Tx<'_>, pool: PoolId, present: u32, copysets: &[Vec<ChunkserverId>]) -> Step {
    let row = tx.get::<PoolRow>(&pool)?.filter(|row| row.copysets == present);
    let mut row = row.ok_or(CommandRefusal::PlanOutdated)?;
    for hosts in copysets {
        if hosts.len() != row.replicas as usize {
            return Err(CommandRefusal::PlanOutdated.into());
        }
        let id = CopysetId(tx.next_id32(Counter::Copyset)?);
        let mut zones = BTreeSet::new();
        let mut replicas = vec![];
        for host in hosts {
            let disk: ChunkserverRow = tx.get(host)?.ok_or(CommandRefusal::PlanOutdated)?;
            if disk.pool != row.name || !zones.insert(disk.zone) {
                return Err(CommandRefusal::PlanOutdated.into());
            }
            let replica = ReplicaId(tx.next_id(Counter::Replica)?);
            replicas.push(ReplicaRow { replica, chunkserver: *host, created: false });
            tx.put(&(*host, id), &HostedRow);
        }
        tx.put(&id, &CopysetRow { pool, conf_epoch: 1, replicas });
        row.copysets += 1;
    }
    tx.put(&pool, &row);
    Ok(CommandOutcome::Pool(pool))
}

/// Removes an unused pool and retires its replicas. This waits for no chunkserver, so it also works
/// if the pool's disks are gone.
fn remove(tx: &mut Tx<'_>, name: &str) -> Step {
    let pool = namespace::pool(tx, name)?;
    refuse_if_used(tx, pool)?;
    for (id, _) in tx.all::<CopysetRow>()?.into_iter().filter(|(_, row)| row.pool == pool) {
        // The remaining tasks concern deleted layers. They can count as done, because the data is
        // deleted together with the replicas.
        for ((_, task), _) in tx.under::<TaskTodoRow>(&id)? {
            tasks::done(tx, task, id)?;
        }
        for replica in placement::replicas(tx, id)? {
            tx.delete::<HostedRow>(&(replica.chunkserver, id));
            fallbacks::retire(tx, id, replica);
        }
        tx.delete::<MoveRow>(&id);
        tx.clear::<FailoverRow>(&id)?;
        tx.clear::<SalvageRow>(&id)?;
        fallbacks::take_fallbacks(tx, id)?;
        tx.delete::<CopysetRow>(&id);
    }
    tx.delete::<PoolNameRow>(&name.to_owned());
    tx.clear::<AcceptedRiskRow>(&pool)?;
    tx.clear::<CompressionRow>(&pool)?;
    tx.delete::<PoolRow>(&pool);
    Ok(CommandOutcome::Done)
}

fn refuse_if_used(tx: &Tx<'_>, pool: PoolId) -> Step<()> {
    if tx.all::<LayerRow>()?.iter().all(|(_, layer)| layer.pool != pool || layer.dropping) {
        return Ok(());
    }
    let mut rows = tx.all::<VolumeRow>()?.into_iter().filter(|(_, row)| row.pool == pool);
    let mut volumes = vec![];
    for (id, row) in rows.by_ref().take(USERS_SHOWN_MAX) {
        volumes.push(match tx.get::<DeletedVolumeRow>(&id)? {
            Some(deleted) => format!("{} (in the trash)", deleted.path),
            None => match tx.get::<MoveTargetRow>(&id)? {
                Some(MoveTargetRow(volume)) => {
                    format!("{} (moving here)", namespace::path_of(tx, &tx.expect(&volume)?)?)
                }
                None => namespace::selector_of(tx, id, &row)?,
            },
        });
    }
    Err(CommandRefusal::PoolInUse { volumes, more: rows.next().is_some() }.into())
}
