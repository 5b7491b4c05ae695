//! Reconciles a replica's log with its checkpoint before Raft starts.
//!
//! A snapshot is installed before openraft drops the log that it replaces ([`crate::snapshot`]). A
//! crash in between can leave uncommitted entries at or after the snapshot's position, which
//! openraft treats as corruption. The checkpoint holds only committed state, so entries that
//! contradict it cannot be committed and may be removed. Invariant: an entry that may be committed
//! is never removed.

use crate::storage::log_store::LogStore;
use crate::types::LogId;
use openraft::storage::RaftLogStorage;
use openraft::{LogState, RaftLogReader};
use std::io;

/// Why the log cannot be reconciled with the checkpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    /// The log cannot be read or written.
    #[error("read the log")]
    Io(#[from] io::Error),
    /// Entries are missing between the checkpoint and the log, so the two do not belong together.
    #[error("the log begins after index {purged}, the checkpoint ends at {applied:?}")]
    Gap {
        /// Last purged index.
        purged: u64,
        /// Index of the checkpoint.
        applied: Option<u64>,
    },
}

/// Removes entries that contradict a checkpoint at `applied`.
pub(crate) async fn align(log: &mut LogStore, applied: Option<LogId>) -> Result<(), RepairError> {
    let LogState { last_purged_log_id, last_log_id } = log.get_log_state().await?;
    if let Some(purged) = last_purged_log_id
        && applied.is_none_or(|at| at.index < purged.index)
    {
        return Err(RepairError::Gap { purged: purged.index, applied: applied.map(|at| at.index) });
    }
    let (Some(at), Some(last)) = (applied, last_log_id) else { return Ok(()) };
    if last.index < at.index || last_purged_log_id.is_some_and(|purged| purged.index == at.index) {
        // There is nothing to repair if the log ends before the checkpoint, because openraft
        // discards such a log itself.
        return Ok(());
    }
    let entries = log.try_get_log_entries(at.index..=at.index).await?;
    if entries.first().is_some_and(|entry| entry.log_id == at) {
        return Ok(());
    }
    tracing::warn!(
        target: "controlpath",
        checkpoint = at.index,
        log_end = last.index,
        "dropping log entries that a snapshot had replaced"
    );
    log.truncate_after(last_purged_log_id).await?;
    Ok(())
}
