//! The fence: OpenLayer must succeed on a copyset before this attach uses it.
//!
//! Invariant (`docs/internals/invariants.md`, "two writers never interleave"): a write-attached
//! client sends reads and writes to a copyset only after its state machine has accepted the attach
//! epoch. From then on the copyset refuses all earlier epochs.
//!
//! `path/attempt.rs` raises the fence lazily, once per copyset for all handles, so a copyset
//! without quorum does not block the others. It does so again if the copyset reports that the layer
//! is not open. That is always safe: if another client has taken the volume, the reply is `Fenced`.
//! OpenLayer also sets the minimum seq for writes, so every copyset is reopened after a snapshot
//! bypassed this client (`admission.rs` explains why).

use ogee_common::id::{CopysetId, VolumeSeq};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::MutexGuard;

#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// Number of the last successful OpenLayer request, or 0 if the layer must be opened (again).
    round: AtomicU64,
    /// The last successful OpenLayer request carried this seq or a higher one.
    seq: AtomicU64,
    /// Held while an OpenLayer request is in flight, so that concurrent IOs share one request.
    pub(crate) opening: tokio::sync::Mutex<Openings>,
}

/// How many OpenLayers have succeeded on a copyset.
#[derive(Debug, Default)]
pub(crate) struct Openings(u64);

impl Fence {
    /// Returns the number of the last successful OpenLayer, if the layer is open with a seq of at
    /// least `floor`.
    pub(crate) fn round(&self, floor: VolumeSeq) -> Option<u64> {
        let round = self.round.load(Ordering::Acquire);
        // The two loads need not see the same OpenLayer: the seq only grows, and a copyset opened
        // with a seq never accepts a lower one again.
        let is_open = round != 0 && self.seq.load(Ordering::Acquire) >= floor.0;
        is_open.then_some(round)
    }

    /// Records that the layer was opened with at least `seq`.
    pub(crate) fn opened(&self, opening: &mut MutexGuard<'_, Openings>, seq: VolumeSeq) -> u64 {
        let Openings(count) = &mut **opening;
        *count += 1;
        self.seq.fetch_max(seq.0, Ordering::AcqRel);
        self.round.store(*count, Ordering::Release);
        *count
    }

    /// Marks the layer as not open, so that the next IO sends OpenLayer again. Does nothing if an
    /// OpenLayer later than number `round` has succeeded meanwhile.
    pub(crate) fn invalidate(&self, round: u64) {
        // An error means that the layer has already been reopened.
        let _ = self.round.compare_exchange(round, 0, Ordering::AcqRel, Ordering::Acquire);
    }
}

#[derive(Debug, Default)]
pub(crate) struct FenceTable(Mutex<HashMap<CopysetId, Arc<Fence>>>);

impl FenceTable {
    pub(crate) fn of(&self, copyset: CopysetId) -> Arc<Fence> {
        let mut map = self.0.lock();
        map.entry(copyset).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalidating_an_old_round_keeps_the_new_one() {
        let table = FenceTable::default();
        let fence = table.of(CopysetId(1));
        let floor = VolumeSeq(0);
        let seq = VolumeSeq(3);
        assert_eq!(fence.round(floor), None);
        let mut opening = fence.opening.try_lock().expect("nobody else");
        let first = fence.opened(&mut opening, seq);
        fence.invalidate(first);
        assert_eq!(table.of(CopysetId(1)).round(floor), None);
        let second = fence.opened(&mut opening, seq);
        fence.invalidate(first);
        assert_eq!(fence.round(floor), Some(second));
        assert_eq!(
            (fence.round(seq), fence.round(VolumeSeq(4))),
            (Some(second), None),
            "opened with a lower seq"
        );
    }
}
