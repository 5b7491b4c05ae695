//! Where replicas are: pools, copysets, replica moves, failovers and salvages. This file has the
//! queries that several of those need.

pub mod failover;
pub mod fallbacks;
pub mod moves;
pub mod pools;
pub mod rows;
pub mod salvage;
pub mod topology;

use crate::layers::rows::LayerRow;
use crate::placement::rows::{
    CopysetRow, FailoverRow, FallbackRow, MoveRow, ReplicaRow, SalvageRow,
};
use crate::refusal::CommandRefusal;
use crate::tx::Tx;
use crate::{Step, layers};
use ogee_common::id::{CopysetId, LayerId, ReplicaId, SegmentIndex};
use ogee_common::limits::{CHUNK_BYTES, SEGMENT_BYTES};
use std::collections::BTreeSet;

/// Only copysets with this many replicas fail over to a single replica. Larger copysets guarantee
/// that each write has more than one copy.
pub const PAIR: u32 = 2;

/// The replica that continues alone, if the copyset has failed over.
pub fn sole(tx: &Tx<'_>, copyset: CopysetId) -> Step<Option<ReplicaId>> {
    Ok(tx.get::<FailoverRow>(&copyset)?.and_then(|row| row.sole))
}

/// The members of which the copyset needs a majority: all but the stale ones.
pub fn voters(tx: &Tx<'_>, copyset: CopysetId, row: &CopysetRow) -> Step<Vec<ReplicaRow>> {
    let sole = sole(tx, copyset)?;
    Ok(row.replicas.iter().filter(|r| sole.is_none_or(|sole| sole == r.replica)).copied().collect())
}

/// After a failover, a move may only replace or remove a stale member.
pub(crate) fn allows_move(
    tx: &Tx<'_>,
    copyset: CopysetId,
    removed: Option<ReplicaId>,
) -> Step<bool> {
    Ok(sole(tx, copyset)?.is_none_or(|sole| removed.is_some_and(|removed| removed != sole)))
}

/// Segments read at once.
const PAGE_SEGMENTS: u32 = 64;

/// Every replica that may hold a copyset's data: members, a move's target, the former members of
/// an unfinished salvage, and fallbacks.
pub fn replicas(tx: &Tx<'_>, copyset: CopysetId) -> Step<Vec<ReplicaRow>> {
    let mut all = tx.get::<CopysetRow>(&copyset)?.ok_or(CommandRefusal::PlanOutdated)?.replicas;
    all.extend(tx.get::<MoveRow>(&copyset)?.and_then(|moving| moving.added));
    all.extend(tx.get::<SalvageRow>(&copyset)?.unwrap_or_default().former);
    all.extend(tx.under::<FallbackRow>(&copyset)?.into_iter().map(|(_, row)| row.0));
    Ok(all)
}

/// Returns how many of a layer's first `size_bytes` bytes are placed in `copysets`. May stop
/// counting once the result has reached `enough`.
pub fn bytes_in(
    tx: &Tx<'_>,
    id: LayerId,
    size_bytes: u64,
    copysets: &BTreeSet<CopysetId>,
    enough: u64,
) -> Step<u64> {
    let layer: LayerRow = tx.expect(&id)?;
    let mut bytes = 0;
    let mut first = 0_u32;
    while !copysets.is_empty() && bytes < enough && u64::from(first) * SEGMENT_BYTES < size_bytes {
        for (index, row) in layers::placement(tx, id, &layer, SegmentIndex(first), PAGE_SEGMENTS)? {
            let starts =
                (u64::from(index.0) * SEGMENT_BYTES..size_bytes).step_by(CHUNK_BYTES as usize);
            for (start, _) in starts.zip(row.copysets).filter(|(_, id)| copysets.contains(id)) {
                bytes += (size_bytes - start).min(CHUNK_BYTES.into());
            }
        }
        first += PAGE_SEGMENTS;
    }
    Ok(bytes)
}
