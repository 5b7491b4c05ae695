//! Decides what becomes of a copyset when chunkservers are declared lost. Pure.
//!
//! Invariants: a copyset that can still elect a leader is left alone, because it has lost no
//! committed entry. No survivor is chosen while a more recent replica may exist on a chunkserver
//! that is down but not declared lost.

use crate::health::{self, HealthFacts};
use ogee_common::id::{ChunkserverId, ReplicaId};
use ogee_proto::mds::{ReplicaLog, VoterSet};
use std::collections::BTreeSet;

#[derive(Debug, Clone)]
pub enum ReplicaState {
    /// The replica is unusable: it is on a lost disk, damaged, quarantined or missing.
    Dead,
    /// Its chunkserver is down, but not declared lost.
    Absent(ChunkserverId),
    Runs(ReplicaLog),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopysetFate {
    /// The copyset has lost no data, and needs only a normal rebuild.
    KeepsMajority,
    /// This chunkserver must come back or be declared lost first.
    DependsOn(ChunkserverId),
    Survivor(ReplicaId),
    Lost,
}

/// Decides how a copyset continues. The first `members` entries of `replicas` are the members that
/// the metadata lists; during a move, the Raft group may already have a newer membership.
/// `is_cut_down` means that the survivor of an earlier salvage has failed.
pub(crate) fn fate(replicas: &[ReplicaState], members: usize, is_cut_down: bool) -> CopysetFate {
    let mut logs = vec![];
    let mut absent = None;
    for replica in replicas {
        match replica {
            ReplicaState::Dead => {}
            ReplicaState::Absent(id) => absent = Some(*id),
            ReplicaState::Runs(log) => logs.push(log),
        }
    }
    logs.sort_by_key(|log| std::cmp::Reverse((log.term, log.index)));
    let has_majority = |set: &VoterSet| {
        2 * logs.iter().filter(|log| set.replicas.contains(&log.replica)).count()
            > set.replicas.len()
    };
    let newest = logs.first().filter(|log| !log.voters.is_empty() && !is_cut_down);
    if newest.is_some_and(|log| log.voters.iter().all(has_majority)) {
        return CopysetFate::KeepsMajority;
    }
    let left = replicas[..members].iter().filter(|r| !matches!(r, ReplicaState::Dead)).count();
    match (absent, logs.iter().find(|log| log.whole)) {
        (Some(_), _) if 2 * left > members => CopysetFate::KeepsMajority,
        (Some(id), _) => CopysetFate::DependsOn(id),
        (None, Some(best)) => CopysetFate::Survivor(ReplicaId(best.replica)),
        (None, None) => CopysetFate::Lost,
    }
}

/// Whether this replica is part of every majority of its group, so that it has every committed
/// entry, including membership changes.
pub(crate) fn is_in_every_majority(log: &ReplicaLog) -> bool {
    let [set] = &log.voters[..] else { return false };
    set.replicas.len() <= 2 && set.replicas.contains(&log.replica)
}

/// The chunkservers with a current replica in some Raft group, even if they cannot reach the MDS.
pub fn serving(facts: &HealthFacts) -> BTreeSet<ChunkserverId> {
    let copysets = facts.copysets.iter().zip(facts.copyset_health());
    let replicas = copysets.flat_map(|(copyset, found)| copyset.members.iter().zip(found.replicas));
    let current = replicas.filter(|(_, state)| *state == health::ReplicaState::Current);
    current.map(|(member, _)| member.chunkserver).collect()
}

#[cfg(test)]
mod tests {
    use super::CopysetFate::{DependsOn, KeepsMajority, Lost, Survivor};
    use super::ReplicaState::{Absent, Dead, Runs};
    use super::*;
    use crate::health::{CopysetFacts, DiskFacts, Presence, ReplicaFacts};
    use ogee_mds_machine::placement::rows::ReplicaRow;

    const OLD: &[u64] = &[1, 2, 3];
    const NEW: &[u64] = &[1, 2, 4];

    fn log(replica: u64, index: u64, voters: &[&[u64]]) -> ReplicaLog {
        let voters = voters.iter().map(|set| VoterSet { replicas: set.to_vec() }).collect();
        ReplicaLog { replica, term: 1, index, voters, whole: true }
    }

    #[test]
    fn only_a_copyset_without_hope_of_a_majority_is_cut_down() {
        let runs = |replica| Runs(log(replica, 9, &[OLD]));
        let down = ChunkserverId(7);
        assert_eq!(fate(&[runs(1), runs(2), Dead], 3, false), KeepsMajority);
        assert_eq!(fate(&[runs(1), Absent(down), Dead], 3, false), KeepsMajority);
        assert_eq!(fate(&[Dead, Absent(down), Dead], 3, false), DependsOn(down));
        assert_eq!(fate(&[Dead, runs(2), Dead], 3, false), Survivor(ReplicaId(2)));
        assert_eq!(fate(&[Dead, Dead, Dead], 3, false), Lost);
        assert_eq!(fate(&[Dead, runs(1), runs(2)], 1, true), Survivor(ReplicaId(1)));
    }

    #[test]
    fn during_a_move_the_membership_of_the_group_counts() {
        let with = |voters: &[&[u64]]| {
            fate(&[Dead, Runs(log(2, 8, voters)), Dead, Runs(log(4, 9, voters))], 3, false)
        };
        assert_eq!(with(&[OLD]), Survivor(ReplicaId(4)), "the learner has more");
        assert_eq!(with(&[OLD, NEW]), Survivor(ReplicaId(4)));
        assert_eq!(with(&[NEW]), KeepsMajority);
        let half_copied = Runs(ReplicaLog { whole: false, ..log(4, 0, &[]) });
        assert_eq!(fate(&[Dead, Dead, Dead, half_copied], 3, false), Lost);
    }

    #[test]
    fn only_one_of_two_settled_voters_has_every_write() {
        assert!(is_in_every_majority(&log(1, 9, &[&[1, 2]])));
        assert!(!is_in_every_majority(&log(3, 9, &[&[1, 2]])));
        assert!(!is_in_every_majority(&log(1, 9, &[&[1, 2], OLD])));
        assert!(!is_in_every_majority(&log(1, 9, &[OLD])));
    }

    #[test]
    fn a_silent_chunkserver_that_answers_its_leader_is_serving() {
        let mut facts = HealthFacts::default();
        let mut copyset = CopysetFacts { leader: ChunkserverId(1), ..Default::default() };
        for n in 1..=3 {
            let chunkserver = ChunkserverId(n);
            let replica = ReplicaId(n.into());
            let mut disk = DiskFacts::default();
            disk.daemon.presence = if n == 1 { Presence::Reporting } else { Presence::Silent };
            let followers = vec![ReplicaId(2)];
            let report = ReplicaFacts { has_quorum: true, followers, ..Default::default() };
            disk.replicas.insert(replica, report);
            facts.disks.insert(chunkserver, disk);
            copyset.members.push(ReplicaRow { replica, chunkserver, created: true });
        }
        facts.copysets.push(copyset);
        assert_eq!(serving(&facts), BTreeSet::from([1, 2].map(ChunkserverId)));
    }
}
