//! What operators must know about pools of two replicas, which fail over through the MDS.
//!
//! Invariant: such a pool counts as healthy only if it can tolerate the failure of any one host.

use super::problems::listed;
use super::{
    CopysetFacts, CopysetHealth, CopysetState, HealthFacts, Problem, ProblemKind, ReplicaState,
};
use ogee_common::id::ChunkserverId;
use std::collections::{BTreeMap, BTreeSet};

/// The copysets of one pool that have one current replica.
#[derive(Default)]
struct SingleCopies {
    copysets: usize,
    disks: BTreeSet<ChunkserverId>,
}

/// The disk of a pair's only current replica, if it serves.
pub(super) fn single_copy(copyset: &CopysetFacts, health: &CopysetHealth) -> Option<ChunkserverId> {
    let members = copyset.members.iter().zip(&health.replicas);
    let mut current = members.filter(|(_, state)| **state == ReplicaState::Current);
    let (only, _) = current.next()?;
    // Without a failover, a running voter has all writes even if it is stuck. It may just be the
    // first to notice that its partner has died.
    if copyset.failover.is_none() && health.replicas.contains(&ReplicaState::Stuck) {
        return None;
    }
    let is_pair = copyset.wanted == 2 || (copyset.wanted > 2 && copyset.sole().is_some());
    (is_pair && health.is_serving && current.next().is_none()).then_some(only.chunkserver)
}

impl HealthFacts {
    /// Whether the MDS keeps its majority whichever storage host dies.
    fn has_arbiter(&self) -> bool {
        let spare = self.mds.may_fail();
        let voters_on = |host: &String| {
            let nodes = self.storage_host(host).mds_nodes;
            nodes.iter().filter(|node| self.mds.quorums.iter().any(|q| q.contains(node))).count()
        };
        spare > 0 && self.hosts_of_voters().into_iter().all(|host| voters_on(host) <= spare)
    }

    pub(super) fn check_pairs(&self, health: &[CopysetHealth], found: &mut Vec<Problem>) {
        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        let mut single: BTreeMap<&str, SingleCopies> = BTreeMap::new();
        let mut missed = BTreeSet::new();
        let mut paired: BTreeSet<&str> = BTreeSet::new();
        for (copyset, health) in self.copysets.iter().zip(health) {
            *sizes.entry(&copyset.pool).or_default() += 1;
            if copyset.wanted == 2 {
                paired.insert(&copyset.pool);
            }
            if let Some(disk) = single_copy(copyset, health) {
                let pool = single.entry(&copyset.pool).or_default();
                pool.copysets += 1;
                pool.disks.insert(disk);
            }
            let is_away = |sole: &_| {
                health.state == CopysetState::Stopped
                    && self.replica_state(copyset, sole) != ReplicaState::Stuck
            };
            missed.extend(copyset.sole().filter(|sole| is_away(sole)).map(|s| s.chunkserver));
        }
        let names =
            |disks: &BTreeSet<ChunkserverId>| listed(disks.iter().map(|id| self.disk_name(*id)));
        if !missed.is_empty() {
            let text = format!(
                "the only current copy is on {}, and IO waits for it; the other copy is stale \
                 (ogee cluster outage)",
                names(&missed)
            );
            found.push(ProblemKind::OnlyCopyDown.about("", text));
        }
        for (pool, SingleCopies { copysets, disks }) in &single {
            let text = format!(
                "pool {pool} has only one copy of {copysets} of its {} copysets, on {} (ogee \
                 host ls)",
                sizes[pool],
                names(disks)
            );
            found.push(ProblemKind::OneCopy.about(pool, text));
        }
        // Skip the pools that are down to one copy. A dead storage host causes both problems, and
        // the missing copy matters more.
        paired.retain(|pool| !single.contains_key(pool));
        if !paired.is_empty() && missed.is_empty() && !self.has_arbiter() {
            let text = format!(
                "no arbiter: guests of pool {} may wait if a host fails, because a failover needs \
                 the MDS, which can spare no host (ogee admin mds ls)",
                listed(paired.iter())
            );
            found.push(ProblemKind::NoArbiter.about("", text));
        }
    }
}
