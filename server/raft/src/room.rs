//! Asks a follower's state machine whether it has room for what the leader sends.
//!
//! Invariant: a request that would leave a gap in the log is not refused for lack of space. It
//! appends nothing, and a new leader needs the conflict reply to find out where the log ends.

use crate::api::RoomCheck;
use crate::types::AppendRequest;
use openraft::EntryPayload;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) struct RoomGate {
    check: Option<Arc<dyn RoomCheck>>,
    /// The index of the last entry in the last accepted request. That request may not have reached
    /// the log yet, so a request that follows it must not be mistaken for one that leaves a gap.
    passed: AtomicU64,
}

impl RoomGate {
    pub(crate) const fn new(check: Option<Arc<dyn RoomCheck>>) -> Self {
        Self { check, passed: AtomicU64::new(0) }
    }

    pub(crate) fn refuses(
        &self,
        request: &AppendRequest,
        is_needed: bool,
        log_end: impl FnOnce() -> u64,
    ) -> bool {
        let (Some(check), Some(last)) = (&self.check, request.entries.last()) else { return false };
        let prev = request.prev_log_id.map_or(0, |id| id.index);
        if prev > self.passed.load(Ordering::Relaxed) && prev > log_end() {
            return false;
        }
        let mut commands = request.entries.iter().filter_map(|entry| match &entry.payload {
            EntryPayload::Normal(command) => Some((entry.log_id.index, &command.bytes)),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        });
        let committed = request.leader_commit.map_or(0, |id| id.index);
        if !check.takes_entries(&mut commands, committed, is_needed) {
            return true;
        }
        self.passed.store(last.log_id.index, Ordering::Relaxed);
        false
    }

    pub(crate) fn is_full(&self) -> bool {
        self.check.as_ref().is_some_and(|check| check.is_full())
    }

    pub(crate) fn refuses_snapshot(&self) -> bool {
        self.check.as_ref().is_some_and(|check| !check.takes_snapshot())
    }
}
