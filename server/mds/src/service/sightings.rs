//! Where replicas are while the metadata is older than the cluster, as chunkservers report it.
//!
//! A guest that runs goes on without the MDS. But if the replicas of its copyset have moved since
//! the old metadata was written, its client may know none of the present ones, and the rows name
//! hosts that lost theirs. What chunkservers report is right. Invariant: only a client that looks
//! for a leader is told of it, and a leader proves by its term that it is one; nothing is decided
//! from here.

use super::Core;
use super::status::CallError;
use ogee_common::clock::{self, Instant};
use ogee_common::id::Term;
use ogee_common::limits::HEARTBEAT_DOWN_AFTER;
use ogee_proto::mds;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A heartbeat of a chunkserver that got no orders.
#[derive(Debug)]
struct Sighting {
    at: Instant,
    addr: String,
    copysets: Vec<mds::CopysetReport>,
}

/// The last heartbeat of each chunkserver, by its number.
#[derive(Debug, Default)]
pub(crate) struct Sightings(Mutex<BTreeMap<u32, Sighting>>);

impl Sightings {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u32, Sighting>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the heartbeat of a chunkserver that gets no orders because the metadata is too old.
    pub(super) fn note(&self, r: &mds::HeartbeatRequest) {
        let sighting =
            Sighting { at: clock::now(), addr: r.addr.clone(), copysets: r.copysets.clone() };
        self.lock().insert(r.chunkserver, sighting);
    }

    /// The metadata is as new as the cluster again: its rows count.
    pub(super) fn clear(&self) {
        self.lock().clear();
    }

    /// The copyset as it is reported now; `None`: by nobody.
    fn copyset(&self, id: u32) -> Option<mds::Copyset> {
        let mut found = mds::Copyset { id, ..mds::Copyset::default() };
        for (chunkserver, seen) in
            self.lock().iter().filter(|(_, s)| s.at.elapsed() < HEARTBEAT_DOWN_AFTER)
        {
            let Some(report) = seen.copysets.iter().find(|c| c.copyset == id) else { continue };
            found.replicas.push(mds::Replica {
                replica: report.replica,
                chunkserver: *chunkserver,
                addr: seen.addr.clone(),
            });
            found.conf_epoch = found.conf_epoch.max(report.conf_epoch);
            if Term(report.term) > Term(found.term) {
                (found.leader, found.term) = (report.leader, report.term);
            }
        }
        (!found.replicas.is_empty()).then_some(found)
    }
}

impl Core {
    /// Answers a client that looks for replicas although the metadata is too old, or hands on why
    /// it is refused.
    pub(super) fn sighted(
        &self,
        ids: &[u32],
        refused: CallError,
    ) -> Result<mds::CopysetList, CallError> {
        let copysets: Vec<_> = ids.iter().filter_map(|id| self.sightings.copyset(*id)).collect();
        if copysets.is_empty() { Err(refused) } else { Ok(mds::CopysetList { copysets }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn replicas_are_where_they_were_reported_last() {
        let seen = Sightings::default();
        let beat = |chunkserver: u32, leader: u32, term: u64| mds::HeartbeatRequest {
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
        seen.note(&beat(1, 1, 3));
        tokio::time::advance(HEARTBEAT_DOWN_AFTER).await;
        seen.note(&beat(5, 4, 8));
        seen.note(&beat(4, 0, 9));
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
