//! An entry counts as committed only after a majority has flushed it (Ongaro 2014, 3.6 and 4.3). A
//! crash at the one moment that would lose it is rare, so the logs report their flushes instead.
//!
//! The rule: for one term, not older than the entry, a majority of each voter set has flushed an
//! entry of that term at or after its index. The voters are those in force at the entry. A leader
//! uses a membership as soon as it has appended it. That asks for less in two cases only. Entries
//! that follow a joint membership may be committed by the next membership alone. And after a
//! failover, one of two voters commits the rest of its log in a later term.

use anyhow::{Result, ensure};
use ogee_common::sim::{SimEvent, VoterSets};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
struct GroupFlushes {
    /// By term and replica: the last entry of that term that the replica has ever flushed. A disk
    /// that is lost later does not undo a commit.
    match_index: BTreeMap<u64, BTreeMap<u64, u64>>,
    /// All memberships that were appended, by term and index.
    appended: BTreeMap<(u64, u64), VoterSets>,
    /// A survivor commits the entries of earlier terms alone.
    first_checked_term: u64,
}

impl GroupFlushes {
    fn has_majority(&self, voters: &VoterSets, term: u64, index: u64) -> bool {
        self.match_index.range(term..).any(|(_, flushed)| {
            let agrees = |set: &[u64]| {
                let ids = set.iter().filter(|id| **id != 0);
                ids.clone().filter(|id| flushed.get(id) >= Some(&index)).count() * 2 > ids.count()
            };
            agrees(&voters[0]) && (!is_joint(voters) || agrees(&voters[1]))
        })
    }
}

fn is_joint(voters: &VoterSets) -> bool {
    voters[1][0] != 0
}

/// By group.
#[derive(Debug, Default)]
pub(crate) struct Flushed(BTreeMap<u64, GroupFlushes>);

impl Flushed {
    /// See [`super::Invariants::salvage`].
    pub(crate) fn salvage(&mut self, group: u64) {
        let known = self.0.entry(group).or_default();
        known.first_checked_term = known.match_index.keys().last().map_or(0, |term| term + 1);
    }

    /// Fails if the event commits an entry that no majority has flushed.
    pub(crate) fn record(&mut self, event: SimEvent) -> Result<()> {
        match event {
            SimEvent::Flushed { group, replica, term, index } => {
                let flushed = self.0.entry(group).or_default().match_index.entry(term).or_default();
                let last = flushed.entry(replica).or_default();
                *last = index.max(*last);
            }
            SimEvent::MembersAppended { group, term, index, voters } => {
                self.0.entry(group).or_default().appended.insert((term, index), voters);
            }
            SimEvent::Committed { group, term, index, is_membership, voters } => {
                let known = self.0.entry(group).or_default();
                let by_next_membership = || {
                    known.appended.range((term, index)..).any(|(&(term, at), next)| {
                        at > index && known.has_majority(next, term, index)
                    })
                };
                let by_failover = || {
                    let mut later = known.appended.range((term + 1, 0)..);
                    voters.iter().all(|set| set[2] == 0)
                        && later.any(|(&(term, _), next)| {
                            next[0][1] == 0
                                && voters.iter().any(|set| set.contains(&next[0][0]))
                                && known.has_majority(next, term, index)
                        })
                };
                let follows_joint = is_joint(&voters) && !is_membership;
                ensure!(
                    term < known.first_checked_term
                        || known.has_majority(&voters, term, index)
                        || (follows_joint && by_next_membership())
                        || by_failover(),
                    "a majority flushes first: group {group} committed entry {index} of term \
                     {term} with voters {voters:?}; flushed by term and replica: {:?}",
                    known.match_index
                );
            }
            _ => {}
        }
        Ok(())
    }
}

/// Tests the check itself. `flushed` names a replica and the term of its entry at index 10.
pub(crate) fn test_the_check() -> Result<()> {
    let sets = |sets: [&[u64]; 2]| -> VoterSets {
        sets.map(|set| std::array::from_fn(|at| set.get(at).copied().unwrap_or(0)))
    };
    let accepts = |voters, next: Option<VoterSets>, flushed: &[(u64, u64)]| {
        let group = 1;
        let mut check = Flushed::default();
        let flushes = flushed.iter().map(|&(replica, term)| SimEvent::Flushed {
            group,
            replica,
            term,
            index: 10,
        });
        let next =
            next.map(|voters| SimEvent::MembersAppended { group, term: 2, index: 11, voters });
        let commit =
            SimEvent::Committed { group, term: 2, index: 10, is_membership: false, voters };
        flushes.chain(next).chain([commit]).all(|event| check.record(event).is_ok())
    };
    let one = sets([&[1], &[]]);
    let three = sets([&[1, 2, 3], &[]]);
    let shrinking = sets([&[1, 2, 3], &[1]]);
    ensure!(accepts(three, None, &[(1, 2), (2, 2)]));
    ensure!(!accepts(three, None, &[(1, 2), (4, 2)]), "a learner counts");
    ensure!(!accepts(three, None, &[(1, 2), (2, 3)]), "another entry at that index counts");
    ensure!(!accepts(sets([&[1, 2, 3, 4, 5], &[]]), None, &[(1, 2), (2, 2)]), "two of five");
    ensure!(!accepts(shrinking, None, &[(2, 2), (3, 2)]), "the old voters suffice");
    ensure!(!accepts(shrinking, None, &[(1, 2)]), "the new voters suffice");
    ensure!(accepts(shrinking, Some(one), &[(1, 2)]));
    Ok(())
}
