//! The progress and the findings of comparing a secondary with its source.
//!
//! A *pass* walks through a volume in slices, and each slice compares whichever sync is the latest
//! at the time. So no snapshot has to be kept for a pass, which may take days. Invariants: a pass
//! ends only when its slices have covered the volume without a gap. A known difference is forgotten
//! only after a whole pass without one, or when the volume has been copied anew. Findings never
//! change any data.

use crate::Step;
use crate::mirrors::rows::{Differences, MirrorRow, PointHealth, Verification};
use crate::snapshots::rows::SnapshotRow;
use crate::tx::Tx;
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use serde::{Deserialize, Serialize};

/// A range that a worker has compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedSlice {
    pub volume: VolumeId,
    /// The secondary's snapshot that it has read.
    pub snapshot: VolumeSnapshotId,
    pub pass: u64,
    pub offset: u64,
    pub end: u64,
    pub found: Differences,
}

/// Whether a comparison would tell anything. A secondary that is about to be copied anew is not
/// worth comparing.
pub fn is_comparable(row: &MirrorRow) -> bool {
    let is_good = row.points.last().is_some_and(|last| last.health == PointHealth::Good);
    row.is_secondary() && is_good && !row.needs_full_copy && !row.has_ended
}

/// Ignores a slice that is not the next one of the running pass. It also ignores one whose snapshot
/// has been deleted, because the worker may then have read other data.
pub(super) fn record(tx: &mut Tx<'_>, slice: &VerifiedSlice, now_unix_ms: u64) -> Step<()> {
    let Some(mut row) = tx.get(&slice.volume)?.filter(is_comparable) else { return Ok(()) };
    let Some(snapshot) = tx.get::<SnapshotRow>(&slice.snapshot)? else { return Ok(()) };
    let state = &mut row.verification;
    if (slice.pass, slice.offset) != (state.pass, state.offset) {
        return Ok(());
    }
    if state.found.bytes == 0 {
        state.found.first_offset = slice.found.first_offset;
    }
    state.found.bytes = state.found.bytes.saturating_add(slice.found.bytes);
    state.offset = slice.end;
    if slice.end >= snapshot.size_bytes {
        let next = state.restarted(false);
        *state = Verification { known: state.found, finished_unix_ms: now_unix_ms, ..next };
    } else if state.found.bytes > state.known.bytes {
        state.known = state.found;
    }
    tx.put(&slice.volume, &row);
    Ok(())
}
