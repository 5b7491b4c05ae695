//! The leader and replica addresses of each copyset, shared by all volumes and threads of a
//! [`crate::Cluster`]. Pure bookkeeping; the IO is in `path/resolve.rs`.
//!
//! Invariant: the term of a copyset's target never decreases, so a retry never has a lower term
//! than an earlier attempt. `session.rs` relies on this. Hints with a lower term are ignored, and
//! forgetting a leader keeps its term.
//!
//! A leader that did not reply is *suspect*. Only that leader can confirm that it still leads in
//! the same term, because other replicas may not have noticed its failure yet.

use ogee_common::id::{ChunkserverId, CopysetId, Term};
use ogee_proto::mds;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::HashMap;
use std::net::SocketAddr;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplicaAddr {
    pub(crate) chunkserver: ChunkserverId,
    pub(crate) addr: SocketAddr,
}

impl ReplicaAddr {
    /// `None` if the address is malformed.
    pub(crate) fn of(named: &ogee_proto::mds::ChunkserverAddr) -> Option<Self> {
        Some(Self { chunkserver: ChunkserverId(named.chunkserver), addr: named.addr.parse().ok()? })
    }
}

/// Where to send a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaderTarget {
    pub(crate) chunkserver: ChunkserverId,
    pub(crate) addr: SocketAddr,
    pub(crate) term: Term,
}

impl LeaderTarget {
    pub(crate) fn replica(&self) -> ReplicaAddr {
        ReplicaAddr { chunkserver: self.chunkserver, addr: self.addr }
    }
}

pub(crate) type Replicas = SmallVec<[ReplicaAddr; 3]>;

#[derive(Debug, Default)]
struct Route {
    replicas: Replicas,
    leader: Option<ChunkserverId>,
    term: Term,
    suspect: Option<(ChunkserverId, Term)>,
    /// Whether the MDS has reported that no replica is left.
    is_lost: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HintSource {
    Leader,
    /// A follower, or the MDS.
    Other,
}

/// One route for each copyset that was ever used.
#[derive(Debug, Default)]
pub(crate) struct RouteTable(Mutex<HashMap<CopysetId, Route>>);

impl RouteTable {
    /// The leader, if one is known and its address too.
    pub(crate) fn target(&self, copyset: CopysetId) -> Option<LeaderTarget> {
        let map = self.0.lock();
        let route = map.get(&copyset)?;
        let leader = route.leader?;
        let replica = route.replicas.iter().find(|r| r.chunkserver == leader)?;
        Some(LeaderTarget { chunkserver: leader, addr: replica.addr, term: route.term })
    }

    /// The replicas; empty if nothing is known of the copyset.
    pub(crate) fn replicas(&self, copyset: CopysetId) -> Replicas {
        self.0.lock().get(&copyset).map(|r| r.replicas.clone()).unwrap_or_default()
    }

    /// Whether `target` is obsolete, because a later term is known or its replica has left the
    /// copyset.
    pub(crate) fn is_outdated(&self, copyset: CopysetId, target: &LeaderTarget) -> bool {
        let map = self.0.lock();
        map.get(&copyset).is_none_or(|route| {
            route.term > target.term || !route.replicas.contains(&target.replica())
        })
    }

    pub(crate) fn is_lost(&self, copyset: CopysetId) -> bool {
        self.0.lock().get(&copyset).is_some_and(|route| route.is_lost)
    }

    /// Forgets the replicas on chunkservers that were declared lost. If such chunkservers are still
    /// running, cut off from the MDS, they would acknowledge writes that no other client ever sees.
    pub(crate) fn remove_chunkservers(&self, lost: &[u32]) {
        for route in self.0.lock().values_mut() {
            route.replicas.retain(|replica| !lost.contains(&replica.chunkserver.0));
        }
    }

    /// The id and address of every chunkserver that has a known replica.
    pub(crate) fn chunkservers(&self) -> std::collections::BTreeSet<(ChunkserverId, SocketAddr)> {
        let map = self.0.lock();
        map.values().flat_map(|route| &route.replicas).map(|r| (r.chunkserver, r.addr)).collect()
    }

    pub(crate) fn addr_of(&self, copyset: CopysetId, id: ChunkserverId) -> Option<SocketAddr> {
        self.0.lock().get(&copyset)?.replicas.iter().find(|r| r.chunkserver == id).map(|r| r.addr)
    }

    /// Every copyset that was used.
    pub(crate) fn known(&self) -> Vec<u32> {
        self.0.lock().keys().map(|c| c.0).collect()
    }

    /// The distinct ids in `copysets` whose replicas are not known yet.
    pub(crate) fn unknown(&self, copysets: &[CopysetId]) -> Vec<u32> {
        let map = self.0.lock();
        let is_unknown = |c: &&CopysetId| map.get(c).is_none_or(|r| r.replicas.is_empty());
        let mut ids: Vec<u32> = copysets.iter().filter(is_unknown).map(|c| c.0).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Stores the copysets reported by the MDS. Skips replicas without a usable address.
    pub(crate) fn install(&self, copysets: &[mds::Copyset]) {
        let usable = |r: &mds::Replica| {
            let addr = r.addr.parse().ok()?;
            Some(ReplicaAddr { chunkserver: ChunkserverId(r.chunkserver), addr })
        };
        for c in copysets {
            let replicas: Replicas = c.replicas.iter().filter_map(usable).collect();
            if replicas.len() < c.replicas.len() {
                tracing::warn!(target: "controlpath", copyset = c.id, "a replica has no usable address");
            }
            let is_lost = c.replicas.is_empty();
            if is_lost || !replicas.is_empty() {
                let mut map = self.0.lock();
                let route = map.entry(CopysetId(c.id)).or_default();
                route.replicas = replicas;
                route.is_lost = is_lost;
            }
            self.learn(CopysetId(c.id), ChunkserverId(c.leader), Term(c.term), HintSource::Other);
        }
    }

    /// Applies a leader hint. Returns whether the copyset now has a known leader.
    pub(crate) fn learn(
        &self,
        copyset: CopysetId,
        leader: ChunkserverId,
        term: Term,
        witness: HintSource,
    ) -> bool {
        let mut map = self.0.lock();
        let route = map.entry(copyset).or_default();
        let is_news = leader.0 != 0
            && term.0 != 0
            && (term > route.term || (term == route.term && route.leader.is_none()))
            && (witness == HintSource::Leader || route.suspect != Some((leader, term)));
        if is_news {
            route.leader = Some(leader);
            route.term = term;
            route.suspect = None;
        }
        route.leader.is_some()
    }

    /// Marks a target that failed a request as suspect, if it is still the presumed leader.
    pub(crate) fn forget(&self, copyset: CopysetId, target: &LeaderTarget) {
        if let Some(route) = self.0.lock().get_mut(&copyset)
            && route.leader == Some(target.chunkserver)
            && route.term == target.term
        {
            route.leader = None;
            route.suspect = Some((target.chunkserver, target.term));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const C: CopysetId = CopysetId(5);

    fn table() -> RouteTable {
        let table = RouteTable::default();
        let replica = |n: u32| mds::Replica {
            replica: u64::from(n),
            chunkserver: n,
            addr: format!("127.0.0.1:{n}"),
        };
        let copyset =
            mds::Copyset { id: C.0, replicas: (1..4).map(replica).collect(), ..Default::default() };
        table.install(&[copyset]);
        table
    }

    #[test]
    fn a_suspect_must_confirm_its_leadership_itself() {
        let table = table();
        assert!(table.learn(C, ChunkserverId(1), Term(4), HintSource::Other));
        let target = table.target(C).expect("a leader is known");
        table.forget(C, &target);
        assert_eq!(table.target(C), None);
        assert!(!table.learn(C, ChunkserverId(1), Term(4), HintSource::Other));
        assert!(
            !table.learn(C, ChunkserverId(2), Term(3), HintSource::Leader),
            "an older term is no news"
        );
        assert!(table.learn(C, ChunkserverId(1), Term(4), HintSource::Leader));
        table.forget(C, &target);
        assert!(table.learn(C, ChunkserverId(2), Term(5), HintSource::Other));
        table.forget(C, &target);
        assert_eq!(
            table.target(C).map(|t| t.chunkserver),
            Some(ChunkserverId(2)),
            "only the one that failed"
        );
    }

    #[test]
    fn a_lost_chunkserver_or_copyset_is_no_target() {
        let table = table();
        table.learn(C, ChunkserverId(1), Term(4), HintSource::Leader);
        table.remove_chunkservers(&[1, 2]);
        assert_eq!((table.target(C), table.is_lost(C)), (None, false));
        table.learn(C, ChunkserverId(3), Term(5), HintSource::Leader);
        assert!(table.target(C).is_some());
        table.install(&[mds::Copyset { id: C.0, ..Default::default() }]);
        assert_eq!((table.target(C), table.is_lost(C)), (None, true));
    }

    #[test]
    fn a_leader_without_address_is_no_target() {
        let table = table();
        assert!(table.learn(C, ChunkserverId(9), Term(1), HintSource::Other));
        assert_eq!(table.target(C), None);
        assert_eq!(table.unknown(&[C, CopysetId(6), CopysetId(6)]), vec![6]);
    }

    proptest! {
        #[test]
        fn the_term_of_the_target_never_goes_back(
            steps in prop::collection::vec((0u32..4, 0u64..6, any::<bool>(), any::<bool>()), 0..60)
        ) {
            let table = table();
            let mut highest = Term(0);
            for (leader, term, by_itself, fails) in steps {
                let witness = if by_itself { HintSource::Leader } else { HintSource::Other };
                table.learn(C, ChunkserverId(leader), Term(term), witness);
                if let Some(target) = table.target(C) {
                    prop_assert!(target.term >= highest);
                    highest = target.term;
                    if fails {
                        table.forget(C, &target);
                    }
                }
            }
        }
    }
}
