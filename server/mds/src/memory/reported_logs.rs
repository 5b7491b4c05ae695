//! Where each replica's Raft log ends, according to its chunkserver's last heartbeat.

use ogee_common::id::ChunkserverId;
use ogee_mds_machine::placement::rows::ReplicaRow;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::HashMap;

#[derive(Default)]
pub(crate) struct ReportedLogs(Mutex<HashMap<ChunkserverId, Vec<mds::ReplicaLog>>>);

impl ReportedLogs {
    pub(crate) fn note(&self, id: ChunkserverId, logs: Vec<mds::ReplicaLog>) {
        self.0.lock().insert(id, logs);
    }

    pub(crate) fn all(&self) -> HashMap<ChunkserverId, Vec<mds::ReplicaLog>> {
        self.0.lock().clone()
    }

    /// The voter sets in a replica's log; none if it does not run.
    pub(crate) fn voters(&self, of: ReplicaRow) -> Vec<mds::VoterSet> {
        let all = self.0.lock();
        let mut logs = all.get(&of.chunkserver).into_iter().flatten();
        logs.find(|log| log.replica == of.replica.0).map_or(vec![], |log| log.voters.clone())
    }

    /// The last term and index of each replica; zeros if its chunkserver has not reported. A
    /// replica that runs without a log is left out: it is damaged, and cannot be a survivor.
    pub(crate) fn ends(&self, group: &[ReplicaRow]) -> Vec<(u64, u64)> {
        let logs = self.0.lock();
        let end = |r: &ReplicaRow| {
            let Some(logs) = logs.get(&r.chunkserver) else { return Some((0, 0)) };
            logs.iter().find(|log| log.replica == r.replica.0).map(|log| (log.term, log.index))
        };
        group.iter().filter_map(end).collect()
    }
}
