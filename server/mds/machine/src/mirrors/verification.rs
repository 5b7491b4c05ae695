//! The progress and the findings of comparing a secondary with its source.
//!
//! A *pass* works through a volume in slices. Each slice compares whichever sync is the latest at
//! the time, so no snapshot has to be kept for the whole pass, which may take days. Invariants: a
//! pass ends only when its slices have covered the volume without a gap. A known difference is
//! forgotten only after a whole pass has found none, or when the volume has been copied in full
//! again. Findings never change any data.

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
    /// The snapshot of the secondary that the worker read.
    pub snapshot: VolumeSnapshotId,
    pub pass: u64,
    pub offset: u64,
    pub end: u64,
    pub found: Differences,
}

/// Whether it is useful to compare a volume with its source. It must be a secondary with a good
/// last sync, which is still mirrored and is not about to be copied in full again.
pub fn is_comparable(row: &MirrorRow) -> bool {
    let is_good = row.points.last().is_some_and(|last| last.health == PointHealth::Good);
    row.is_secondary() && is_good && !row.needs_full_copy && !row.has_ended
}

/// Records a compared slice. Ignores it if it is not the next slice of the running pass, or if its
/// snapshot has been deleted, because the worker may then have read other data.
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
