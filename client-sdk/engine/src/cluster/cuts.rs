//! Distinguishes a client that is cut off from a copyset from a copyset that is down. Failing over
//! to another client helps only in the first case.

use crate::cluster::state::ClusterState;
use ogee_common::id::CopysetId;
use std::collections::BTreeSet;

/// How long a link must be broken before it counts as cut. By then the MDS has noticed any
/// chunkserver that is down, and has told this client.
const CUT_AFTER_SECONDS: u64 = 5;

/// The addresses that this client has not reached for a while, not even through a relay.
fn out_of_reach(cluster: &ClusterState) -> BTreeSet<String> {
    let mut links = cluster.config.network.broken_links();
    links.retain(|link| link.relay.is_empty() && link.seconds >= CUT_AFTER_SECONDS);
    links.into_iter().map(|link| link.addr).collect()
}

/// See [`crate::Volume::misses_replica`].
pub(crate) fn misses_replica(cluster: &ClusterState, copysets: &[CopysetId]) -> bool {
    let broken = out_of_reach(cluster);
    let missed = &broken - &*cluster.silent.lock();
    copysets.iter().any(|copyset| {
        cluster.routes.replicas(*copyset).iter().any(|it| missed.contains(&it.addr.to_string()))
    })
}

/// See [`crate::Cluster::cut_copysets`].
pub(crate) fn cut_copysets(cluster: &ClusterState) -> BTreeSet<CopysetId> {
    let network = &cluster.config.network;
    let broken = out_of_reach(cluster);
    if broken.is_empty() {
        return BTreeSet::new();
    }
    let missed = &broken - &*cluster.silent.lock();
    let mut cut = BTreeSet::new();
    for copyset in cluster.routes.known().into_iter().map(CopysetId) {
        let replicas = cluster.routes.replicas(copyset);
        let addrs: BTreeSet<_> = replicas.iter().map(|replica| replica.addr.to_string()).collect();
        if addrs.is_disjoint(&missed) {
            continue;
        }
        // Probe every replica explicitly. IO that is cancelled early never tries all of them, and
        // the state of an unused link is forgotten.
        addrs.iter().for_each(|addr| network.suspect(addr));
        if addrs.is_subset(&broken) {
            cut.insert(copyset);
        }
    }
    cut
}
