//! Replica moves, and marking chunkservers out. The planners decide what moves where.
//!
//! ```text
//!              StartMove                       the leader reports the new members
//!   (no move) ───────────> Adding ───────────────────────────────────────────────> FinishMove: (no move), members replaced
//!                             │ CancelMove
//!                             └──────────> Cancelling ── the leader reports the old members ──> EndMove: (no move)
//! ```
//! A move that only removes a replica goes from `StartRemoval` to `FinishRemoval`. It is never
//! cancelled; `docs/internals/pools.md` says why.
//!
//! Invariants:
//! - A copyset has at most one move, which never brings a replica into the zone of another.
//! - The new replica gets a fresh id (INV) and is created empty only once.
//! - A copyset's row changes only after its Raft group commits the new membership. So a chunkserver
//!   that is in neither the row nor the move holds no needed data.
//! - A replica that leaves is marked as retired, and only retired replicas may be deleted (INV:
//!   unknown is not garbage).
//! - Every command carries its preconditions and has no effect if they no longer hold.

use crate::chunkservers::rows::{ChunkserverRow, DiskRow, ScrubOrderRow};
use crate::outcome::CommandOutcome;
use crate::placement::fallbacks;
use crate::placement::rows::{
    CopysetRow, FailoverRow, HostedRow, MoveRow, MoveState, OutReason, OutRow, PoolRow,
    RebalancePausedRow, ReplicaRow, RetiredRow,
};
use crate::refusal::CommandRefusal;
use crate::row::Counter;
use crate::tx::Tx;
use crate::{Step, placement};
use ogee_common::id::{ChunkserverId, CopysetId, ReplicaId};

/// Marks a chunkserver out, or back in. `Silent` never overwrites an operator's reason. Fails with
/// `NotFound`.
pub fn set_out(
    tx: &mut Tx<'_>,
    id: ChunkserverId,
    reason: Option<OutReason>,
    now_unix_ms: u64,
) -> Step {
    tx.get::<ChunkserverRow>(&id)?.ok_or(CommandRefusal::NoSuchChunkserver(id))?;
    let known: Option<OutRow> = tx.get(&id)?;
    match (reason, known) {
        (None, Some(OutRow { reason: OutReason::Lost, .. })) => {
            return Err(CommandRefusal::DeclaredLost(id).into());
        }
        (Some(_), Some(OutRow { reason: OutReason::Lost, .. })) => {}
        (None, _) => tx.delete::<OutRow>(&id),
        (Some(OutReason::Silent), Some(_)) => {}
        (Some(reason), Some(known)) if known.reason == reason => {}
        (Some(reason), _) => tx.put(&id, &OutRow { reason, since_unix_ms: now_unix_ms }),
    }
    Ok(CommandOutcome::Done)
}

/// Pauses or resumes rebalancing. Rebuilds continue.
pub fn pause_rebalance(tx: &mut Tx<'_>, paused: bool, now_unix_ms: u64) -> Step {
    match (paused, tx.get::<RebalancePausedRow>(&())?) {
        (true, None) => tx.put(&(), &RebalancePausedRow { since_unix_ms: now_unix_ms }),
        (false, _) => tx.delete::<RebalancePausedRow>(&()),
        (true, Some(_)) => {}
    }
    Ok(CommandOutcome::Done)
}

/// Whether [`remove_chunkserver`] has anything to do. Fails with `NotFound` if the id was never
/// given out, or with `InUse` if it is not out, has replicas, or is the target of a move.
pub fn check_removal(tx: &Tx<'_>, id: ChunkserverId) -> Step<bool> {
    if u64::from(id.0) > tx.last_id(Counter::Chunkserver)? {
        return Err(CommandRefusal::NoSuchChunkserver(id).into());
    }
    if !tx.has::<ChunkserverRow>(&id)? {
        return Ok(false);
    }
    let copysets = tx.under::<HostedRow>(&id)?.len();
    if !tx.has::<OutRow>(&id)? || copysets > 0 {
        let copysets = u32::try_from(copysets).unwrap_or(u32::MAX);
        return Err(CommandRefusal::ChunkserverInUse { id, copysets }.into());
    }
    Ok(true)
}

/// Removes a chunkserver from the metadata. If its disk returns, it gets the same id and is marked
/// out. Fails like [`check_removal`].
pub fn remove_chunkserver(tx: &mut Tx<'_>, id: ChunkserverId) -> Step {
    check_removal(tx, id)?;
    tx.delete::<OutRow>(&id);
    tx.delete::<ScrubOrderRow>(&id);
    tx.delete::<ChunkserverRow>(&id);
    tx.delete::<DiskRow>(&id);
    Ok(CommandOutcome::Done)
}

/// Begins to add a replica on `to`, which replaces `removed` if that is given. `conf_epoch` is the
/// copyset's epoch at the time when the move was planned. Fails with `Unavailable` if the copyset,
/// its pool or the chunkservers have changed since.
pub fn start(
    tx: &mut Tx<'_>,
    copyset: CopysetId,
    conf_epoch: u64,
    removed: Option<ReplicaId>,
    to: ChunkserverId,
    started_unix_ms: u64,
) -> Step {
    let row: CopysetRow = tx.get(&copyset)?.ok_or(CommandRefusal::PlanOutdated)?;
    let target: ChunkserverRow = tx.get(&to)?.ok_or(CommandRefusal::NoSuchChunkserver(to))?;
    let busy = tx.has::<MoveRow>(&copyset)? || tx.has::<OutRow>(&to)?;
    let is_needed = match removed {
        Some(removed) => row.replicas.iter().any(|r| r.replica == removed),
        None => row.replicas.len() < tx.expect::<PoolRow>(&row.pool)?.replicas as usize,
    };
    let outdated = row.conf_epoch != conf_epoch
        || !is_needed
        || !placement::allows_move(tx, copyset, removed)?;
    let mut together = false;
    for stays in row.replicas.iter().filter(|r| Some(r.replica) != removed) {
        together |= tx.expect::<ChunkserverRow>(&stays.chunkserver)?.zone == target.zone;
    }
    // Skip the zone check for a replica that is rebuilt on its own chunkserver, even if that
    // chunkserver now shares a zone with another replica.
    together &= row.replicas.iter().all(|r| r.chunkserver != to);
    let hosts_already =
        row.replicas.iter().any(|r| r.chunkserver == to && Some(r.replica) != removed);
    if busy || outdated || together || hosts_already {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    let replica = ReplicaId(tx.next_id(Counter::Replica)?);
    let added = Some(ReplicaRow { replica, chunkserver: to, created: false });
    tx.put(&copyset, &MoveRow { removed, added, state: MoveState::Adding, started_unix_ms });
    tx.put(&(to, copyset), &HostedRow);
    fallbacks::review_fallbacks(tx, copyset)?;
    Ok(CommandOutcome::Done)
}

/// Begins to remove a replica because the copyset has more than its pool requires, or chooses a
/// different replica for a removal in progress. Fails like [`start`].
pub(crate) fn start_removal(
    tx: &mut Tx<'_>,
    copyset: CopysetId,
    conf_epoch: u64,
    removed: ReplicaId,
    started_unix_ms: u64,
) -> Step {
    let row: CopysetRow = tx.get(&copyset)?.ok_or(CommandRefusal::PlanOutdated)?;
    let is_needed = match tx.get::<MoveRow>(&copyset)? {
        Some(moving) => moving.added.is_none(),
        None => row.replicas.len() > tx.expect::<PoolRow>(&row.pool)?.replicas as usize,
    };
    let is_member = row.replicas.iter().any(|r| r.replica == removed);
    if !is_needed || !is_member || row.conf_epoch != conf_epoch {
        return Err(CommandRefusal::PlanOutdated.into());
    }
    let removed = Some(removed);
    tx.put(&copyset, &MoveRow { removed, added: None, state: MoveState::Adding, started_unix_ms });
    Ok(CommandOutcome::Done)
}

/// Records that the new replica of a move exists on its disk.
pub fn created(tx: &mut Tx<'_>, copyset: CopysetId, replica: ReplicaId) -> Step<()> {
    if let Some(mut row) = of(tx, copyset, replica)? {
        row.added = row.added.map(|added| ReplicaRow { created: true, ..added });
        tx.put(&copyset, &row);
    }
    Ok(())
}

/// Starts to cancel a move. A no-op if the move has ended.
pub fn cancel(tx: &mut Tx<'_>, copyset: CopysetId, added: ReplicaId) -> Step {
    if let Some(row) = of(tx, copyset, added)? {
        tx.put(&copyset, &MoveRow { state: MoveState::Cancelling, ..row });
    }
    Ok(CommandOutcome::Done)
}

/// Retires the old replica once the group has its new membership. A no-op if the move has ended.
pub fn finish(tx: &mut Tx<'_>, copyset: CopysetId, added: ReplicaId) -> Step {
    // The Raft group has committed the new replica as a member, so it exists even if its
    // chunkserver has not reported it yet.
    created(tx, copyset, added)?;
    let Some(ended) = of(tx, copyset, added)? else { return Ok(CommandOutcome::Done) };
    adopt(tx, copyset, &ended)
}

/// Ends a removal and retires the replica that the Raft group has actually removed. That need not
/// be the replica that the move names now, because the planner may have changed its choice. Does
/// nothing if the move has ended.
pub(crate) fn finish_removal(
    tx: &mut Tx<'_>,
    copyset: CopysetId,
    conf_epoch: u64,
    removed: ReplicaId,
) -> Step {
    if let Some(ended) = tx.get::<MoveRow>(&copyset)?
        && ended.added.is_none()
        && tx.expect::<CopysetRow>(&copyset)?.conf_epoch == conf_epoch
    {
        return adopt(tx, copyset, &MoveRow { removed: Some(removed), ..ended });
    }
    Ok(CommandOutcome::Done)
}

/// Stores the members after a move in the copyset's row, retires the removed replica and ends the
/// move.
fn adopt(tx: &mut Tx<'_>, copyset: CopysetId, ended: &MoveRow) -> Step {
    let mut row: CopysetRow = tx.expect(&copyset)?;
    if let Some(gone) = row.replicas.iter().find(|r| Some(r.replica) == ended.removed) {
        if ended.target() != Some(gone.chunkserver) {
            tx.delete::<HostedRow>(&(gone.chunkserver, copyset));
        }
        fallbacks::retire(tx, copyset, *gone);
        // Delete the failover record if it names the removed replica as the only voter. The Raft
        // group had already begun to remove that replica, so it cannot have used its grant.
        if placement::sole(tx, copyset)? == Some(gone.replica) {
            tx.delete::<FailoverRow>(&copyset);
        }
    }
    row.replicas = ended.members_after(&row);
    row.conf_epoch += 1;
    tx.put(&copyset, &row);
    tx.delete::<MoveRow>(&copyset);
    fallbacks::review_fallbacks(tx, copyset)?;
    Ok(CommandOutcome::Done)
}

/// Retires the new replica once the group has dropped it again. A no-op if the move has ended.
pub(crate) fn end_cancelled(tx: &mut Tx<'_>, copyset: CopysetId, added: ReplicaId) -> Step {
    if let Some(ended) = of(tx, copyset, added)?
        && ended.state == MoveState::Cancelling
        && placement::sole(tx, copyset)? != Some(added)
        && let Some(added) = ended.added
    {
        let row: CopysetRow = tx.expect(&copyset)?;
        if row.replicas.iter().all(|r| r.chunkserver != added.chunkserver) {
            tx.delete::<HostedRow>(&(added.chunkserver, copyset));
        }
        fallbacks::retire(tx, copyset, added);
        tx.delete::<MoveRow>(&copyset);
    }
    Ok(CommandOutcome::Done)
}

/// The status in the metadata of a replica that a chunkserver holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaStatus {
    /// Its group needs it, or may need it.
    Needed,
    /// It was replaced, or an operator allowed its deletion.
    Retired,
    /// Not in the metadata. That does not prove it is garbage, so it is kept.
    Unknown,
}

/// Looks up a replica's status. Only a retired replica may be deleted.
pub fn replica_status(tx: &Tx<'_>, copyset: CopysetId, replica: ReplicaId) -> Step<ReplicaStatus> {
    let in_group = tx
        .get::<CopysetRow>(&copyset)?
        .is_some_and(|row| row.replicas.iter().any(|r| r.replica == replica));
    let joins = of(tx, copyset, replica)?.is_some();
    Ok(match tx.get::<RetiredRow>(&(copyset, replica))? {
        _ if in_group || joins => ReplicaStatus::Needed,
        Some(_) => ReplicaStatus::Retired,
        None => ReplicaStatus::Unknown,
    })
}

/// Retires an orphan at the operator's request. Fails with `InUse` if its group needs it.
pub fn delete_orphan(
    tx: &mut Tx<'_>,
    chunkserver: ChunkserverId,
    copyset: CopysetId,
    replica: ReplicaId,
) -> Step {
    match replica_status(tx, copyset, replica)? {
        ReplicaStatus::Needed => Err(CommandRefusal::ReplicaNeeded { copyset, replica }.into()),
        ReplicaStatus::Retired => Ok(CommandOutcome::Done),
        ReplicaStatus::Unknown => {
            tx.put(&(copyset, replica), &RetiredRow { chunkserver });
            Ok(CommandOutcome::Done)
        }
    }
}

fn of(tx: &Tx<'_>, copyset: CopysetId, added: ReplicaId) -> Step<Option<MoveRow>> {
    Ok(tx.get::<MoveRow>(&copyset)?.filter(|row| row.added.is_some_and(|r| r.replica == added)))
}
