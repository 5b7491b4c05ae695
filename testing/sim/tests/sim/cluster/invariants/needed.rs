//! A replica that its group counts on is never deleted, whatever the metadata says. Only one that
//! is damaged may go first: it is rebuilt in its place.

use anyhow::{Result, ensure};
use ogee_common::sim::{SimEvent, VoterSets};
use std::collections::BTreeMap;

/// By group: index and voters of the newest membership that any replica has applied.
#[derive(Debug, Default)]
pub(crate) struct Needed(BTreeMap<u64, (u64, VoterSets)>);

impl Needed {
    /// Looks at an event.
    ///
    /// # Errors
    /// The deletion of a replica that votes.
    pub(crate) fn record(&mut self, event: SimEvent) -> Result<()> {
        match event {
            SimEvent::Members { group, index, voters } => {
                let newest = self.0.entry(group).or_default();
                if index >= newest.0 {
                    *newest = (index, voters);
                }
            }
            SimEvent::Deleted { group, replica, damaged } => {
                let votes = self
                    .0
                    .get(&group)
                    .is_some_and(|(_, voters)| voters.as_flattened().contains(&replica));
                ensure!(
                    !votes || damaged,
                    "no needed replica is deleted: replica {replica} votes in group {group}"
                );
            }
            _ => {}
        }
        Ok(())
    }
}
