//! The progress and the findings of comparing a secondary with its source.
//!
//! A *pass* walks through a volume in slices, and each slice compares whichever sync is the latest
//! at the time. So no snapshot has to be kept for a pass, which may take days. Invariants: a pass
//! ends only when its slices have covered the volume without a gap. A known difference is forgotten
//! only after a whole pass without one, or when the volume has been copied anew. Findings never
//! change any data.

use super::{MirrorRow, PointHealth};
use crate::row::SnapshotRow;
use crate::{Step, Tx};
use ogee_common::id::{VolumeId, VolumeSnapshotId};
use serde::{Deserialize, Serialize};

/// Where a secondary differs from its source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Differences {
    /// The total size of the blocks that differ.
    pub bytes: u64,
    pub first_offset: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// The number of the running pass, or else of the next one.
    pub pass: u64,
    /// An admin has asked for this pass, so it is not rate-limited.
    pub is_requested: bool,
    /// Where the pass continues.
    pub offset: u64,
    /// What the pass has found so far.
    pub found: Differences,
    /// What the last whole pass has found, or a later one if that has already found more.
    pub known: Differences,
    /// When the last whole pass ended; 0 if there was none.
    pub finished_unix_ms: u64,
}

impl Verification {
    /// Abandons the running pass. Slices that are still being compared will be ignored.
    pub(super) fn restarted(self, is_requested: bool) -> Self {
        Self { pass: self.pass + 1, is_requested, offset: 0, found: Differences::default(), ..self }
    }

    /// For a secondary that was copied anew, or has just become one. A pass is then due at once.
    pub(super) fn reset(self) -> Self {
        let restarted = self.restarted(self.is_requested);
        Self { known: Differences::default(), finished_unix_ms: 0, ..restarted }
    }
}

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

/// Whether a comparison would tell anything. A secondary that is about to be copied anew is not worth
/// comparing.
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
