//! Detects an MDS node that was started from an older image of its disk.
//!
//! Such a node may have forgotten a failover. Together with a node that never learned of the
//! failover, it would form a majority that considers the stale replica current. So while any pool
//! has two replicas, the leader regularly saves each node's *high-water mark*, the number of
//! batches in its log. A node that reports a lower number runs from an older image.
//!
//! Invariant: a leader grants no failover before it has checked a majority of the nodes.

use super::mds_nodes::MdsNodes;
use crate::call::error::Result;
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::chunkservers::identity::IdentityCommand;
use ogee_mds_machine::chunkservers::rows::{NodeMark, NodeMarksRow};
use ogee_mds_machine::cluster::nodes::Roster;
use ogee_mds_machine::cluster::rows::OutdatedRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::placement::PAIR;
use ogee_mds_machine::placement::rows::PoolRow;
use ogee_proto::mds::LogMark;
use ogee_raft::Members;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the marks are saved. Each save adds a batch to the log, which the next save records.
/// So even in an idle cluster, an image is detected once it is twice this old.
const SAVE_EVERY: Duration = Duration::from_secs(10);

fn is_older(log: &LogMark, saved: &NodeMark) -> bool {
    let comparable = if log.incarnation == saved.incarnation { log.now } else { log.at_start };
    comparable < saved.high_water_mark && !sim::injected(InjectedBug::TrustOlderNode)
}

#[derive(Debug, Default)]
pub(super) struct OlderNodeCheck {
    saved_at: Option<Instant>,
}

impl OlderNodeCheck {
    /// Judges what the nodes have just said, in `term`, about their `logs`.
    pub(super) async fn run(
        &mut self,
        nodes: &MdsNodes,
        term: Term,
        (roster, voters): (&Roster, &Members),
        logs: &BTreeMap<u32, LogMark>,
    ) -> Result<()> {
        let core = &nodes.core;
        let (saved, is_outdated) =
            core.read(|tx| Ok((tx.get::<NodeMarksRow>(&())?, tx.has::<OutdatedRow>(&())?)))?;
        // Skip the check while the metadata is outdated and awaits a recovery. Also skip it if the
        // term has changed, because another leader may have saved marks that are newer than these
        // answers.
        if is_outdated || core.log.lead().borrow().term != term {
            return Ok(());
        }
        let NodeMarksRow(mut marks) = saved.unwrap_or_default();
        marks.retain(|id, _| roster.values().any(|row| row.instance == *id && !row.removed));
        let mut has_older_copy = false;
        for (node, row) in roster.iter().filter(|(_, row)| !row.removed) {
            let Some(log) = logs.get(node) else { continue };
            let mark = NodeMark { incarnation: log.incarnation, high_water_mark: log.now };
            if marks.insert(row.instance, mark).is_some_and(|saved| is_older(log, &saved)) {
                tracing::error!(target: "controlpath", node,
                    "an MDS node was started from an older copy and may have forgotten a failover; \
                     a replica continues alone only after it has met its partner");
                has_older_copy = true;
            }
        }
        let is_due = self.saved_at.is_none_or(|at| at.elapsed() >= SAVE_EVERY)
            && core.rows::<PoolRow>()?.iter().any(|(_, pool)| pool.replicas == PAIR);
        if has_older_copy || is_due {
            let save =
                IdentityCommand::SaveNodeMarks { marks: NodeMarksRow(marks), has_older_copy };
            core.propose(Command::Identity(save)).await?;
            self.saved_at = Some(clock::now());
        }
        if 2 * voters.values().filter(|node| logs.contains_key(node)).count() > voters.len() {
            nodes.watch.note_checked(term);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_caught_up_since_its_start_is_still_an_older_copy() {
        let saved = NodeMark { incarnation: 1, high_water_mark: 50 };
        let older =
            |incarnation, at_start, now| is_older(&LogMark { incarnation, at_start, now }, &saved);
        assert!(!older(1, 10, 50) && !older(2, 50, 50));
        assert!(older(2, 49, 90));
        assert!(older(1, 10, 49), "the image included its memory");
    }
}
