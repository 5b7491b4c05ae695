//! An entry is applied only after a majority has flushed it (Ongaro 2014, 3.5). A crash at the one
//! moment that would lose such an entry is rare, so the logs report their flushes instead.

use anyhow::{Result, ensure};
use ogee_common::sim::{SimEvent, VOTERS_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// What is known of one group.
#[derive(Debug, Default)]
struct GroupCopies {
    /// For each log and term, the last index that the log has flushed.
    flushed: BTreeMap<(u64, u64), u64>,
    /// Those of the newest applied membership.
    voters: [u64; VOTERS_MAX],
    /// There are at least three, and the next membership cannot have only one.
    needs_two: bool,
    applied: u64,
}

/// By group.
#[derive(Debug, Default)]
pub(crate) struct Flushed(BTreeMap<u64, GroupCopies>);

impl Flushed {
    /// Looks at an event.
    ///
    /// # Errors
    /// An entry that was applied with one flushed copy or none.
    pub(crate) fn record(&mut self, seen: SimEvent) -> Result<()> {
        match seen {
            SimEvent::Flushed { group, log, term, index } => {
                let last = self.0.entry(group).or_default().flushed.entry((log, term)).or_default();
                *last = index.max(*last);
            }
            SimEvent::Members { group, index, voters } => {
                let copies = self.0.entry(group).or_default();
                if index > copies.applied || copies.voters[0] == 0 {
                    // A joint membership on the way from three voters to one has the same three.
                    // What follows it may be committed by that one alone (disasters, seed 23).
                    copies.needs_two = voters[2] != 0 && voters != copies.voters;
                    copies.voters = voters;
                }
            }
            SimEvent::Applied { group, index, term, replica, .. } => {
                let copies = self.0.entry(group).or_default();
                if index > copies.applied {
                    copies.applied = index;
                    let enough = copies.flushed.iter().filter(|(_, last)| **last >= index);
                    let logs: BTreeSet<u64> = enough
                        .filter(|((_, of), _)| *of >= term)
                        .map(|((log, _), _)| *log)
                        .collect();
                    ensure!(
                        logs.len() >= 2 || !copies.needs_two,
                        "a majority flushes first: replica {replica} applied entry {index} of group {group}, which {} logs had flushed",
                        logs.len()
                    );
                }
            }
            SimEvent::Leads { .. } | SimEvent::Deleted { .. } => {}
        }
        Ok(())
    }

    /// See [`super::Invariants::forget`].
    pub(crate) fn forget(&mut self, group: u64) {
        let copies = self.0.entry(group).or_default();
        copies.needs_two = false;
        copies.applied = 0;
    }
}
