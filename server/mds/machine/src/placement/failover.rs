//! Copysets that continue with one of their two replicas. `docs/internals/two-replicas.md` has the
//! argument, and a planner decides each change.
//!
//! ```text
//!   (no row) ── a replica gets a term ──> sole: that replica ── both vote again ──> (no row)
//!       └── the metadata or a disk went back in time ──> sole: unknown ── a leader reports ──> …
//! ```
//! Invariants: without a row, no member of the copyset is stale. Each change raises the copyset's
//! `conf_epoch`, so of two plans from the same state only one takes effect.

use crate::outcome::CommandOutcome;
use crate::placement::moves::ReplicaStatus;
use crate::placement::rows::{CopysetRow, FailoverRow, MoveRow, PoolRow};
use crate::placement::{PAIR, moves};
use crate::tx::Tx;
use crate::{Step, placement};
use ogee_common::id::{CopysetId, ReplicaId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverStep {
    /// This replica may become the only voter, in this term.
    Grant { replica: ReplicaId, term: u64 },
    /// All members vote again.
    End,
}

/// One step of a copyset's failover. It has no effect unless the copyset still has the `conf_epoch`
/// on which the step was planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverChange {
    pub copyset: CopysetId,
    pub conf_epoch: u64,
    pub step: FailoverStep,
}

pub(crate) fn run(tx: &mut Tx<'_>, changes: &[FailoverChange], now_unix_ms: u64) -> Step {
    for &FailoverChange { copyset, conf_epoch, step } in changes {
        let row = tx.get::<CopysetRow>(&copyset)?.filter(|row| row.conf_epoch == conf_epoch);
        let Some(row) = row else { continue };
        tx.put(&copyset, &CopysetRow { conf_epoch: conf_epoch + 1, ..row });
        match step {
            FailoverStep::Grant { replica, term } => {
                grant(tx, copyset, replica, term, now_unix_ms)?
            }
            FailoverStep::End => tx.clear::<FailoverRow>(&copyset)?,
        }
    }
    Ok(CommandOutcome::Done)
}

fn grant(
    tx: &mut Tx<'_>,
    copyset: CopysetId,
    replica: ReplicaId,
    term: u64,
    now_unix_ms: u64,
) -> Step<()> {
    if moves::replica_status(tx, copyset, replica)? != ReplicaStatus::Needed {
        return Ok(());
    }
    let since_unix_ms = tx.get::<FailoverRow>(&copyset)?.map_or(now_unix_ms, |r| r.since_unix_ms);
    tx.put(&copyset, &FailoverRow { sole: Some(replica), term, since_unix_ms });
    if let Some(MoveRow { added: Some(added), removed, .. }) = tx.get(&copyset)?
        && added.replica != replica
        && !placement::allows_move(tx, copyset, removed)?
    {
        moves::cancel(tx, copyset, added.replica)?;
    }
    Ok(())
}

/// Marks it as unknown which replica of a two-replica copyset is current. The copyset cannot fail
/// over until a leader has reported.
pub fn forget_current(tx: &mut Tx<'_>, copyset: CopysetId, now_unix_ms: u64) -> Step<()> {
    let row: CopysetRow = tx.expect(&copyset)?;
    if row.replicas.len() == PAIR as usize || tx.expect::<PoolRow>(&row.pool)?.replicas == PAIR {
        tx.put(&copyset, &FailoverRow { sole: None, term: 0, since_unix_ms: now_unix_ms });
        tx.put(&copyset, &CopysetRow { conf_epoch: row.conf_epoch + 1, ..row });
    } else {
        tx.clear::<FailoverRow>(&copyset)?;
    }
    Ok(())
}
