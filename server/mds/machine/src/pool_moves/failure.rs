//! Ends a pool move as failed, by ending its service task.

use crate::pool_moves::rows::PoolMoveRow;
use crate::service_tasks::rows::{ServiceTaskRow, ServiceTaskState};
use crate::tx::Tx;
use crate::{Step, service_tasks};

/// Ends a move as failed.
pub fn fail(tx: &mut Tx<'_>, row: &PoolMoveRow, why: &str, now_unix_ms: u64) -> Step<()> {
    let state = ServiceTaskState::Failed;
    let task = ServiceTaskRow { state, result: why.to_owned(), ..tx.expect(&row.task)? };
    service_tasks::commands::ended(tx, row.task, task, now_unix_ms)
}
