//! Replica locations from heartbeats, used while the metadata is outdated.
//!
//! Running guests do not need the MDS. But if a copyset's replicas have moved, the client may know
//! none of the current hosts, and the outdated rows list the wrong ones. The chunkservers' reports
//! are correct. Invariant: these locations are only hints for clients that look for a leader, and a
//! leader proves itself by its term. The MDS bases no decision on them.

use crate::call::error::{CallError, Result};
use ogee_common::clock::{self, Instant};
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_proto::mds;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A heartbeat of a chunkserver that got no orders.
#[derive(Debug)]
struct Observation {
    at: Instant,
    addr: String,
    copysets: Vec<mds::CopysetReport>,
}

/// The last heartbeat of each chunkserver, by its number.
#[derive(Debug, Default)]
pub(crate) struct ObservedReplicas(Mutex<BTreeMap<u32, Observation>>);

impl ObservedReplicas {
    /// Notes the heartbeat of a chunkserver that gets no orders because the metadata is too old.
    pub(crate) fn note(&self, r: &mds::HeartbeatRequest) {
        let observation =
            Observation { at: clock::now(), addr: r.addr.clone(), copysets: r.copysets.clone() };
        self.0.lock().insert(r.chunkserver, observation);
    }

    /// Discards the reports once the metadata is current again.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// The copyset according to recent heartbeats; `None` if none reports it.
    fn copyset(&self, id: u32) -> Option<mds::Copyset> {
        let mut found = mds::Copyset { id, ..mds::Copyset::default() };
        let is_recent = |seen: &Observation| seen.at.elapsed() < HEARTBEAT_DOWN_AFTER;
        for (&chunkserver, seen) in self.0.lock().iter().filter(|(_, seen)| is_recent(seen)) {
            let Some(report) = seen.copysets.iter().find(|c| c.copyset == id) else { continue };
            let addr = seen.addr.clone();
            found.replicas.push(mds::Replica { replica: report.replica, chunkserver, addr });
            found.conf_epoch = found.conf_epoch.max(report.conf_epoch);
            if report.term > found.term {
                found.leader = report.leader;
                found.term = report.term;
            }
        }
        (!found.replicas.is_empty()).then_some(found)
    }

    /// Answers a copyset lookup from heartbeats. Fails with `refused` if they mention none of
    /// `ids`.
    pub(crate) fn sighted(&self, ids: &[u32], refused: CallError) -> Result<mds::CopysetList> {
        let copysets: Vec<_> = ids.iter().filter_map(|id| self.copyset(*id)).collect();
        if copysets.is_empty() {
            Err(refused)
        } else {
            Ok(mds::CopysetList { copysets, ..Default::default() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn replicas_are_where_they_were_reported_last() {
        let seen = ObservedReplicas::default();
        let heartbeat = |chunkserver: u32, leader: u32, term: u64| mds::HeartbeatRequest {
            chunkserver,
            addr: format!("10.0.0.{chunkserver}:1"),
            copysets: vec![mds::CopysetReport {
                copyset: 7,
                replica: 70 + u64::from(chunkserver),
                leader,
                term,
                ..Default::default()
            }],
            ..Default::default()
        };
        seen.note(&heartbeat(1, 1, 3));
        tokio::time::advance(HEARTBEAT_DOWN_AFTER).await;
        seen.note(&heartbeat(5, 4, 8));
        seen.note(&heartbeat(4, 0, 9));
        let found = seen.copyset(7).expect("reported");
        assert_eq!(
            found.replicas.iter().map(|r| r.chunkserver).collect::<Vec<_>>(),
            [4, 5],
            "the first is silent"
        );
        assert_eq!((found.leader, found.term), (0, 9));
        assert_eq!(seen.copyset(8), None);
        seen.clear();
        assert_eq!(seen.copyset(7), None);
    }
}
