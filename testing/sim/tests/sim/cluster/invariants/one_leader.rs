//! At most one replica of a group leads in a term (Ongaro 2014, 3.2 "Election Safety").

use anyhow::{Result, ensure};
use ogee_common::sim::SimEvent;
use std::collections::BTreeMap;

/// Who led, by group and term.
#[derive(Debug, Default)]
pub(crate) struct OneLeader(BTreeMap<(u64, u64), u64>);

impl OneLeader {
    /// Looks at an event.
    ///
    /// # Errors
    /// A second leader.
    pub(crate) fn record(&mut self, event: SimEvent) -> Result<()> {
        if let SimEvent::Leads { group, term, replica } = event {
            let first = *self.0.entry((group, term)).or_insert(replica);
            ensure!(
                first == replica,
                "one leader per term: group {group} has leaders {first} and {replica} in term {term}"
            );
        }
        Ok(())
    }

    /// See [`super::Invariants::forget`].
    pub(crate) fn forget(&mut self, group: u64) {
        self.0.retain(|(known, _), _| *known != group);
    }
}
