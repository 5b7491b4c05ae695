//! Records that chunkservers are permanently lost, and salvages the copysets that have lost their
//! majority. A salvaged copyset may lose acknowledged writes. `docs/internals/salvage.md` has the
//! correctness argument.
//!
//! Invariants:
//! - The command that accepts a loss of writes in a copyset also ends the attach of every volume
//!   with chunks there, and marks the affected snapshots as unfit bases for incremental copies.
//! - No replica is retired before the survivor is in service. If there is no survivor, no replica
//!   is retired at all.
//! - Placements keep referring to a lost copyset, so that its ranges never read as zeros. No layer
//!   task waits for a lost copyset.

use crate::attach::taking;
use crate::layers::rows::{FilledRow, LayerRow, TaskTodoRow};
use crate::layers::{filling, tasks};
use crate::mirrors::damage;
use crate::outcome::CommandOutcome;
use crate::placement::rows::{
    CopysetRow, FailoverRow, FallbackRow, HostedRow, LostChunkserverRow, LostCopysetRow, MoveRow,
    OutReason, PoolRow, ReplicaRow, RetiredRow, SalvageRow, Survivor,
};
use crate::placement::{failover, fallbacks, moves};
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::tx::Tx;
use crate::volumes::rows::VolumeRow;
use crate::{Step, layers, nvme, placement};
use ogee_common::id::{AttachEpoch, ChunkserverId, CopysetId, ReplicaId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A copyset whose majority is gone, as the leader saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadCopyset {
    pub copyset: CopysetId,
    pub conf_epoch: u64,
    pub survivor: Option<ReplicaId>,
    /// False if the survivor is known to have every committed entry.
    pub may_lose_writes: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SalvageCommand {
    /// Marks the chunkservers as lost, and reduces each copyset in `dead` to its survivor. Fails
    /// with `PlanOutdated` if one of the copysets has changed since the leader planned this.
    DeclareLost { chunkservers: Vec<ChunkserverId>, dead: Vec<DeadCopyset> },
    /// These copysets continue from older copies of their replicas.
    AcceptOlder { copysets: BTreeSet<CopysetId> },
    /// Ends a salvage, after the copyset has repeated the layer tasks that it may have lost.
    Finish { copyset: CopysetId, task: u64 },
    /// Records that this attach has written all data of a restore or import, so that a later
    /// salvage can tell whether that data may have been lost.
    MarkFilled { volume: VolumeId, epoch: AttachEpoch },
}

pub fn run(tx: &mut Tx<'_>, command: &SalvageCommand, now_unix_ms: u64) -> Step {
    match command {
        SalvageCommand::DeclareLost { chunkservers, dead } => {
            for id in chunkservers {
                let known = tx.get::<LostChunkserverRow>(id)?;
                if known.is_none() {
                    moves::set_out(tx, *id, Some(OutReason::Lost), now_unix_ms)?;
                }
                let mut row = known.unwrap_or_default();
                for dead in dead.iter().filter(|dead| dead.may_lose_writes) {
                    if placement::replicas(tx, dead.copyset)?.iter().any(|r| r.chunkserver == *id) {
                        row.copysets.push(dead.copyset);
                        row.last_volume = VolumeId(tx.last_id(Counter::Volume)?);
                    }
                }
                tx.put(id, &row);
            }
            dead.iter().try_for_each(|dead| cut_down(tx, dead))?;
            let salvaged =
                dead.iter().filter(|dead| dead.may_lose_writes && dead.survivor.is_some());
            go_back(tx, &salvaged.map(|dead| dead.copyset).collect(), now_unix_ms)?;
        }
        SalvageCommand::AcceptOlder { copysets } => {
            for copyset in copysets {
                tx.get::<CopysetRow>(copyset)?.ok_or(CommandRefusal::PlanOutdated)?;
                let known = tx.get::<SalvageRow>(copyset)?.unwrap_or_default();
                let task = tx.next_id(Counter::Task)?;
                tx.put(copyset, &SalvageRow { task, ..known });
                failover::forget_current(tx, *copyset, now_unix_ms)?;
            }
            go_back(tx, copysets, now_unix_ms)?;
        }
        SalvageCommand::MarkFilled { volume, epoch } => filling::mark_head(tx, *volume, *epoch)?,
        SalvageCommand::Finish { copyset, task } => {
            if let Some(row) = tx.get::<SalvageRow>(copyset)?.filter(|row| row.task == *task) {
                tx.delete::<SalvageRow>(copyset);
                tx.next_id(Counter::Salvage)?;
                fallbacks::release_former(tx, *copyset, &row.former)?;
            }
        }
    }
    Ok(CommandOutcome::Done)
}

/// Reduces a copyset to its survivor, which gets a new replica id. A copyset without a survivor is
/// marked as lost.
fn cut_down(tx: &mut Tx<'_>, dead: &DeadCopyset) -> Step<()> {
    let copyset = dead.copyset;
    let former = placement::replicas(tx, copyset)?;
    let mut row: CopysetRow = tx.expect(&copyset)?;
    if row.conf_epoch != dead.conf_epoch {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    former.iter().for_each(|old| tx.delete::<HostedRow>(&(old.chunkserver, copyset)));
    tx.clear::<MoveRow>(&copyset)?;
    tx.clear::<FailoverRow>(&copyset)?;
    fallbacks::take_fallbacks(tx, copyset)?;
    let Some(old) = dead.survivor else { return lose(tx, copyset, &row) };
    let found = former.iter().find(|r| r.replica == old).ok_or(CommandRefusal::PlanOutdated)?;
    let replica = ReplicaId(tx.next_id(Counter::Replica)?);
    let new = ReplicaRow { replica, chunkserver: found.chunkserver, created: true };
    row.replicas = vec![new];
    row.conf_epoch += 1;
    tx.put(&copyset, &row);
    tx.put(&(new.chunkserver, copyset), &HostedRow);
    let task = tx.next_id(Counter::Task)?;
    tx.put(&copyset, &SalvageRow { task, survivor: Some(Survivor { old, new }), former });
    Ok(())
}

fn lose(tx: &mut Tx<'_>, copyset: CopysetId, row: &CopysetRow) -> Step<()> {
    // Loop, because completing one layer task may create another for this copyset.
    while tx.has_under::<TaskTodoRow>(&copyset)? {
        for ((_, task), _) in tx.under::<TaskTodoRow>(&copyset)? {
            tasks::done(tx, task, copyset)?;
        }
    }
    let mut pool: PoolRow = tx.expect(&row.pool)?;
    pool.copysets -= 1;
    tx.put(&row.pool, &pool);
    tx.clear::<SalvageRow>(&copyset)?;
    tx.delete::<CopysetRow>(&copyset);
    tx.put(&copyset, &LostCopysetRow);
    Ok(())
}

/// Records that these copysets may have lost writes, and ends the attaches that use them. An
/// existing snapshot may now lack writes that its backup contains, so it is marked as unfit to be
/// the base of an incremental backup.
fn go_back(tx: &mut Tx<'_>, copysets: &BTreeSet<CopysetId>, now_unix_ms: u64) -> Step<()> {
    for (id, layer) in tx.all::<LayerRow>()? {
        if !layer.dropping && !layers::copysets(tx, id, &layer)?.is_disjoint(copysets) {
            tx.put(&id, &LayerRow { salvaged_at: layer.salvaged_at.max(layer.seq), ..layer });
        }
    }
    for (id, row) in tx.all::<FilledRow>()? {
        if !row.copysets.is_disjoint(copysets) {
            tx.put(&id, &FilledRow { went_back: true, ..row });
        }
    }
    tx.next_id(Counter::Salvage)?;
    damage::after_salvage(tx, copysets)?;
    nvme::ending::after_salvage(tx, copysets, now_unix_ms)?;
    end_attaches(tx, copysets)
}

/// Ends the attaches of all volumes with data in these copysets. A guest that kept running would
/// rely on cached data that its disk no longer has, and corrupt what is left. Raising the epoch
/// also prevents a saved guest from resuming.
fn end_attaches(tx: &mut Tx<'_>, copysets: &BTreeSet<CopysetId>) -> Step<()> {
    for (id, mut volume) in tx.all::<VolumeRow>()? {
        if placement::bytes_in(tx, volume.layer, volume.size_bytes, copysets, 1)? == 0 {
            continue;
        }
        volume.outdate_guests();
        if volume.attached.take().is_some() {
            taking::mark_unclean(tx, volume.layer)?;
            taking::fence_older(tx, &volume)?;
        }
        tx.put(&id, &volume);
    }
    Ok(())
}

/// Whether the metadata has abandoned this replica, even if its Raft group still lists it as a
/// member.
pub fn is_given_up(tx: &Tx<'_>, copyset: CopysetId, replica: ReplicaId) -> Step<bool> {
    let former = tx.get::<SalvageRow>(&copyset)?.unwrap_or_default().former;
    Ok(former.iter().any(|old| old.replica == replica)
        || tx.has::<FallbackRow>(&(copyset, replica))?
        || tx.has::<RetiredRow>(&(copyset, replica))?
        || tx.has::<LostCopysetRow>(&copyset)?)
}
