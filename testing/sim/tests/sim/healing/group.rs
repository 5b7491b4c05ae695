//! Ground truth: who votes in the copyset's Raft group, and how far each replica is. Pure.

use super::disk::COPYSET;
use ogee_common::sim::SimEvent;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A replica has caught up if it is no further behind.
const LAG_MAX_MS: u64 = 500;
/// A replica that skips more entries has installed a Raft snapshot. A replay does not report large
/// writes, so it seems to skip a few.
const SKIPPED_MAX: u64 = 16;
/// A long install may be followed by a few short ones. Then the log must take over.
const INSTALLS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) leader: u64,
    /// Of both sets, if the membership is joint.
    pub(super) voters: BTreeSet<u64>,
    /// The highest index that any replica has flushed.
    pub(super) flushed: u64,
    pub(super) installs: u32,
    /// Says which replica could not continue from its installs.
    pub(super) wasted_install: Option<String>,
    /// Term and index of the newest committed entry.
    committed: (u64, u64),
    /// Time and index of the commits of the last [`LAG_MAX_MS`], and of the one before.
    commits: VecDeque<(u64, u64)>,
    applied: BTreeMap<u64, u64>,
    /// No fault and no election has disturbed an install at this index or a later one.
    calm_from: Option<u64>,
    /// The indexes of such installs since each replica last applied an entry.
    just_installed: BTreeMap<u64, Vec<u64>>,
}

impl Group {
    pub(super) fn record(&mut self, now_ms: u64, event: SimEvent) {
        const GROUP: u64 = COPYSET.0 as u64;
        match event {
            SimEvent::Leads { group: GROUP, replica, .. } => self.leader = replica,
            SimEvent::Flushed { group: GROUP, index, .. } => self.flushed = self.flushed.max(index),
            SimEvent::Applied { group: GROUP, index, replica, .. } => {
                self.reach(replica, index.saturating_sub(1));
                self.just_installed.remove(&replica);
                self.applied.insert(replica, index);
            }
            SimEvent::Committed { group: GROUP, term, index, voters, .. }
                if (term, index) > self.committed =>
            {
                let (last_term, _) = std::mem::replace(&mut self.committed, (term, index));
                if term > last_term {
                    self.note_disturbance();
                }
                self.voters = voters.into_iter().flatten().filter(|id| *id != 0).collect();
                self.commits.push_back((now_ms, index));
                while self.commits.get(1).is_some_and(|(at, _)| at + LAG_MAX_MS < now_ms) {
                    self.commits.pop_front();
                }
            }
            _ => {}
        }
    }

    /// Notes that a replica has the effects of all entries up to `index`.
    pub(super) fn reach(&mut self, replica: u64, index: u64) {
        let before = self.applied(replica);
        self.applied.insert(replica, before.max(index));
        if index <= before + SKIPPED_MAX {
            return;
        }
        self.installs += 1;
        if self.calm_from.is_some_and(|calm| index >= calm) {
            let installs = self.just_installed.entry(replica).or_default();
            installs.push(index);
            if installs.len() > INSTALLS_MAX {
                self.wasted_install.get_or_insert(format!(
                    "replica {replica} installed Raft snapshots at {installs:?}, and got no entry \
                     of the log in between"
                ));
            }
        }
    }

    /// From now on, [`INSTALLS_MAX`] holds.
    pub(super) fn begin_calm(&mut self) {
        self.calm_from = Some(self.committed.1);
        self.just_installed.clear();
    }

    /// Excuses the installs that are under way.
    pub(super) fn note_disturbance(&mut self) {
        if self.calm_from.is_some() {
            self.begin_calm();
        }
    }

    pub(super) fn applied(&self, replica: u64) -> u64 {
        self.applied.get(&replica).copied().unwrap_or(0)
    }

    pub(super) const fn committed(&self) -> u64 {
        self.committed.1
    }

    pub(super) fn has_caught_up(&self, replica: u64) -> bool {
        self.commits.front().is_some_and(|(_, index)| self.applied(replica) >= *index)
    }
}
