//! Detects a disk that hangs while its process keeps running, such as a dying drive or a controller
//! that resets.
//!
//! Raft alone does not recover from that. The leader still sends heartbeats, so it is not replaced,
//! but its reads and large writes never complete. So a process whose log makes no progress
//! withdraws from its groups for as long as that lasts. Its leaders hand over, and its replicas
//! refuse all Raft requests, which would otherwise pile up in memory.
//!
//! Invariant: a false alarm costs an election, never data, because Raft allows a leadership
//! transfer and the loss of a request at any time.

use ogee_common::clock::{self, Instant};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The disk counts as hung if the log has had records to write for this long without completing
/// any.
const HUNG_AFTER: Duration = Duration::from_secs(2);
/// Replaces `HUNG_AFTER` while the disk is still completing other slow IO, which shows that it is
/// overloaded and not hung.
const STARVED_AFTER: Duration = Duration::from_secs(30);
/// The disk must look hung for this many ticks in a row, because a process that was suspended needs
/// a moment to notice that its write has completed.
const TICKS_TO_CONFIRM: u32 = 4;

/// Whether the disk of this process hangs.
#[derive(Debug, Default)]
pub(crate) struct DiskHealth {
    late_ticks: AtomicU32,
    last_slow_io: Mutex<Option<Instant>>,
}

impl DiskHealth {
    pub(crate) fn is_hung(&self) -> bool {
        self.late_ticks.load(Ordering::Relaxed) >= TICKS_TO_CONFIRM
    }

    /// Records that a slow read or write has completed, which shows that the disk is working
    /// through a long queue. A fast one proves nothing, because a cache may have served it.
    pub(crate) fn note_slow_io(&self) {
        *self.last_slow_io.lock() = Some(clock::now());
    }

    /// Decides whether the disk hangs. Call it on each tick, with the time for which the log has
    /// been waiting for the disk.
    pub(crate) fn observe(&self, waited: Duration) {
        let is_busy = self.last_slow_io.lock().is_some_and(|at| at.elapsed() < HUNG_AFTER);
        let limit = if is_busy { STARVED_AFTER } else { HUNG_AFTER };
        let was_hung = self.is_hung();
        let late_ticks = self.late_ticks.load(Ordering::Relaxed).saturating_add(1);
        self.late_ticks.store(if waited < limit { 0 } else { late_ticks }, Ordering::Relaxed);
        match (was_hung, self.is_hung()) {
            (false, true) => {
                tracing::warn!(target: "controlpath", "the disk hangs; its replicas pause");
            }
            (true, false) => tracing::info!(target: "controlpath", "the disk works again"),
            _ => {}
        }
    }
}
