//! Finds the hydrate task that a pool move has started for a lazily restored source.
//!
//! The move stores no reference to that task. It derives the task's idempotency key instead, so that
//! a step can create the task and the cleanup can cancel it.

use crate::pool_moves::rows::PoolMoveRow;
use crate::service_tasks::rows::ServiceTaskKeyRow;
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use crate::{Step, service_tasks, volumes};
use ogee_common::id::LayerId;

/// The hydrate task that a move needs before it can copy its current snapshot.
pub(super) struct Hydration {
    pub(super) layer: LayerId,
    pub(super) repository: String,
    /// The task's idempotency key, through which the move finds it again.
    pub(super) key: [u8; 16],
}

/// `None` unless the snapshot that is being copied still depends on a backup.
pub(super) fn hydration(tx: &Tx<'_>, row: &PoolMoveRow) -> Step<Option<Hydration>> {
    // Check only snapshots. A head layer that the move has not seen yet is always copied through a
    // snapshot first.
    let Some(copying) = row.copying else { return Ok(None) };
    let Some(snapshot) = tx.get::<SnapshotRow>(&copying)? else { return Ok(None) };
    let Some((layer, backup)) = volumes::backup_below(tx, snapshot.layer)? else { return Ok(None) };
    let ids = ((u128::from(row.task.0) << 64) | u128::from(layer.0)).to_le_bytes();
    // Users can choose task keys too. Mixing in the backup's root keeps an outsider from guessing
    // this key and taking it first.
    let key = std::array::from_fn(|at| ids[at] ^ backup.root[at]);
    Ok(Some(Hydration { layer, repository: backup.repository, key }))
}

/// Cancels the hydrate task that the move has started, if there is one.
pub(super) fn cancel_hydration(tx: &mut Tx<'_>, row: &PoolMoveRow, now_unix_ms: u64) -> Step<()> {
    if let Some(Hydration { key, .. }) = hydration(tx, row)?
        && let Some(ServiceTaskKeyRow(task)) = tx.get(&key)?
    {
        service_tasks::commands::cancel(tx, task, now_unix_ms)?;
    }
    Ok(())
}
