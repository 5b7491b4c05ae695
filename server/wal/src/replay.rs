//! Rebuilds the state from records and maintains `logged`, the summary stored in segment heads.
//! Recovery calls this for every record it finds, and the encoder for every record it writes.
//!
//! Invariant: the same records give the same `logged`, whether written or read back. Freed segments
//! can make entries appear missing until a later purge or truncation covers them.

use super::core::WalCore;
use super::format::{GroupState, WalRecord};
use super::group::{Location, Slot};
use std::collections::{BTreeMap, HashMap};

impl WalCore {
    /// Applies a recovered record. A state record for a known group is redundant and is ignored.
    pub(super) fn replay(
        &mut self,
        group: u64,
        record: WalRecord,
        payload: usize,
        location: Location,
    ) {
        let known = self.logged.contains_key(&group);
        note_logged(&mut self.logged, group, &record);
        let log = self.groups.entry(group).or_default();
        match record {
            WalRecord::Entry { kind, point } => {
                self.stamp += 1;
                let slot = Slot {
                    term: point.term,
                    kind,
                    len: payload,
                    stored: payload,
                    stamp: self.stamp,
                    location: Some(location),
                    cached: None,
                };
                log.replay(point.index, slot);
            }
            WalRecord::Vote(vote) => log.vote = Some(vote),
            WalRecord::TruncateFrom(from) => drop(log.truncate_from(from)),
            WalRecord::Purge(point) => drop(log.purge(point)),
            WalRecord::State(state) if !known => {
                log.vote = state.vote;
                log.purged = state.purged;
                log.base = state.base;
            }
            WalRecord::State(_) => {}
            WalRecord::Remove => drop(self.groups.remove(&group)),
        }
    }

    /// Finishes recovery by counting live entries. Fails with the id of a group that has a hole.
    pub(super) fn recovered(&mut self) -> Result<(), u64> {
        self.durable_stamp = self.stamp;
        self.durable_sequence = self.sequence;
        let mut live: HashMap<u64, u64> = HashMap::new();
        for (group, log) in &self.groups {
            if log.hole.is_some() {
                return Err(*group);
            }
            for location in log.slots.iter().filter_map(|s| s.location) {
                *live.entry(location.segment).or_default() += 1;
            }
        }
        for segment in &mut self.segments {
            segment.live = live.get(&segment.number).copied().unwrap_or(0);
        }
        Ok(())
    }
}

/// Updates the state that the next segment's head must store.
pub(super) fn note_logged(logged: &mut BTreeMap<u64, GroupState>, group: u64, record: &WalRecord) {
    if matches!(record, WalRecord::Remove) {
        logged.remove(&group);
        return;
    }
    let known = logged.contains_key(&group);
    let state = logged.entry(group).or_default();
    match record {
        WalRecord::Entry { point, .. } => {
            state.base.get_or_insert(point.index);
        }
        WalRecord::Vote(vote) => state.vote = Some(*vote),
        WalRecord::TruncateFrom(from) => {
            if state.purged.is_none() && state.base.is_some_and(|b| *from <= b) {
                state.base = None;
            }
        }
        WalRecord::Purge(point) if state.purged.is_none_or(|p| p.index < point.index) => {
            state.purged = Some(*point);
            state.base = Some(point.index + 1).max(state.base.filter(|b| *b > point.index));
        }
        WalRecord::State(found) if !known => *state = *found,
        WalRecord::Purge(_) | WalRecord::State(_) | WalRecord::Remove => {}
    }
}
