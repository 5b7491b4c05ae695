//! Chooses the MDS voters. Pure; [`plan`] returns the next step towards the desired membership.
//!
//! The voters are the largest odd number of usable nodes, at most [`VOTERS_MAX`]. The others are
//! learners, which only receive the log. Invariants: a node becomes a voter only once it has caught
//! up and every live voter has its address on disk. The leader stays a voter if possible. A change
//! starts only if a majority of the new voters is up.

use std::collections::{BTreeMap, BTreeSet};

/// More voters would slow every commit without covering any more likely failures.
const VOTERS_MAX: usize = 5;

/// The health of a node that was not removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeHealth {
    /// It answers.
    pub up: bool,
    /// It has been silent for so long that a learner may replace it.
    pub lost: bool,
    /// It is at most a few entries behind.
    pub caught_up: bool,
    /// It has the current roster on disk.
    pub informed: bool,
}

/// The leader's view of the MDS nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// The leader.
    pub own: u32,
    /// Nodes that were not removed.
    pub nodes: BTreeMap<u32, NodeHealth>,
    pub voters: BTreeSet<u32>,
    /// The voter sets that each need a majority. There are two during a membership change.
    pub quorums: Vec<BTreeSet<u32>>,
    /// Nodes that receive the log but do not vote.
    pub learners: BTreeSet<u32>,
    /// No membership change is in progress.
    pub settled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Add this node as a learner.
    Add(u32),
    /// Make these the voters; other voters leave the group.
    Vote(BTreeSet<u32>),
    /// Remove this learner.
    Drop(u32),
    Wait,
}

impl NodeView {
    /// Whether a node can vote right after a change.
    fn is_usable(&self, node: u32) -> bool {
        let ready = |s: &NodeHealth| s.up && s.caught_up;
        self.nodes.get(&node).is_some_and(|s| {
            self.voters.contains(&node) || (self.learners.contains(&node) && ready(s))
        })
    }

    fn wanted(&self) -> BTreeSet<u32> {
        let mut usable: Vec<u32> =
            self.nodes.keys().copied().filter(|n| self.is_usable(*n)).collect();
        let rank = |n: &u32| (self.nodes[n].lost, !self.voters.contains(n), *n != self.own, *n);
        usable.sort_by_key(rank);
        let most = usable.len().min(VOTERS_MAX);
        usable.truncate(if most.is_multiple_of(2) { most.saturating_sub(1) } else { most });
        usable.into_iter().collect()
    }

    /// Whether the voters `wanted` can take over now.
    fn can_vote(&self, wanted: &BTreeSet<u32>) -> bool {
        let up = wanted.iter().filter(|n| self.nodes[n].up).count();
        let concerned = wanted.union(&self.voters).filter_map(|n| self.nodes.get(n));
        2 * up > wanted.len() && concerned.filter(|s| s.up).all(|s| s.informed)
    }
}

pub fn plan(view: &NodeView) -> MembershipStep {
    let mut wanted = view.wanted();
    if !view.settled {
        // Finish the change in progress first.
        return if wanted.is_empty() { MembershipStep::Wait } else { MembershipStep::Vote(wanted) };
    }
    // `wanted` is empty if all voters were removed. New nodes must then be added first.
    if !wanted.is_empty() && wanted != view.voters && view.can_vote(&wanted) {
        if wanted.is_disjoint(&view.voters) {
            // A departing leader can only hand over to an existing voter.
            wanted.insert(view.own);
        }
        return MembershipStep::Vote(wanted);
    }
    if let Some(gone) = view.learners.iter().find(|n| !view.nodes.contains_key(n)) {
        return MembershipStep::Drop(*gone);
    }
    let is_in = |n: &u32| view.voters.contains(n) || view.learners.contains(n);
    let new = view.nodes.iter().find(|(n, s)| s.up && !is_in(n));
    new.map_or(MembershipStep::Wait, |(n, _)| MembershipStep::Add(*n))
}

/// Whether all removed nodes have left the group. With `all_follow`, every live node must also have
/// caught up.
pub fn is_settled(view: &NodeView, all_follow: bool) -> bool {
    let mut members = view.voters.union(&view.learners);
    let follows =
        |(n, s): (&u32, &NodeHealth)| !s.up || *n == view.own || (s.caught_up && s.informed);
    let is_rid = view.settled && members.all(|n| view.nodes.contains_key(n));
    is_rid
        && (!all_follow || (view.nodes.iter().all(follows) && plan(view) == MembershipStep::Wait))
}

/// The missing nodes that block the removal of `node`, because the rest would have no majority.
/// Empty if it can be removed.
pub fn needed_to_remove(view: &NodeView, node: u32) -> Vec<u32> {
    let others = view.nodes.keys().copied().filter(|n| *n != node);
    let (ready, missing): (Vec<u32>, Vec<u32>) =
        others.partition(|n| view.nodes[n].up && view.is_usable(*n));
    if ready.len() > missing.len() { vec![] } else { missing }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const WELL: NodeHealth = NodeHealth { up: true, lost: false, caught_up: true, informed: true };
    const DEAD: NodeHealth =
        NodeHealth { up: false, lost: true, caught_up: false, informed: false };

    fn set(nodes: &[u32]) -> BTreeSet<u32> {
        nodes.iter().copied().collect()
    }

    fn view(voters: &[u32], learners: &[u32]) -> NodeView {
        let nodes = voters.iter().chain(learners).map(|n| (*n, WELL)).collect();
        NodeView {
            own: voters[0],
            nodes,
            voters: set(voters),
            quorums: vec![set(voters)],
            learners: set(learners),
            settled: true,
        }
    }

    #[test]
    fn votes_are_given_two_at_a_time() {
        assert_eq!(plan(&view(&[1], &[])), MembershipStep::Wait);
        assert_eq!(plan(&view(&[1], &[2])), MembershipStep::Wait, "two survive no more than one");
        assert_eq!(plan(&view(&[1], &[2, 3])), MembershipStep::Vote(set(&[1, 2, 3])));
        assert_eq!(plan(&view(&[1, 2, 3], &[4])), MembershipStep::Wait);
        assert_eq!(plan(&view(&[1, 2, 3], &[4, 5])), MembershipStep::Vote(set(&[1, 2, 3, 4, 5])));
        assert_eq!(plan(&view(&[1, 2, 3, 4, 5], &[6, 7])), MembershipStep::Wait);
        let mut joining = view(&[1], &[2, 3]);
        joining.nodes.insert(3, NodeHealth { caught_up: false, ..WELL });
        assert_eq!(plan(&joining), MembershipStep::Wait);
        joining.nodes.insert(3, NodeHealth { informed: false, ..WELL });
        assert_eq!(
            plan(&joining),
            MembershipStep::Wait,
            "it could not find the others after a loss of power"
        );
        joining.nodes.insert(4, WELL);
        assert_eq!(plan(&joining), MembershipStep::Add(4));
        joining.nodes.insert(4, DEAD);
        assert_eq!(plan(&joining), MembershipStep::Wait);
    }

    #[test]
    fn nobody_is_left_out_of_a_settled_group() {
        let mut gone = view(&[1, 2, 3], &[]);
        assert!(is_settled(&gone, true));
        gone.nodes.remove(&3);
        assert!(!is_settled(&gone, true) && !is_settled(&gone, false), "it has its vote");
        gone.voters = set(&[1]);
        gone.quorums = vec![set(&[1])];
        assert!(!is_settled(&gone, true), "the second hears nothing, and would elect the third");
        assert!(is_settled(&gone, false), "a repeated recovery continues without it");
        gone.learners = set(&[2]);
        assert!(is_settled(&gone, true));
        gone.nodes.insert(2, NodeHealth { caught_up: false, ..WELL });
        assert!(!is_settled(&gone, true));
        gone.nodes.insert(2, DEAD);
        assert!(is_settled(&gone, true), "nobody waits for who is down");
    }

    #[test]
    fn a_learner_takes_the_vote_of_who_leaves() {
        let mut gone = view(&[1, 2, 3], &[4]);
        gone.nodes.remove(&2);
        assert_eq!(plan(&gone), MembershipStep::Vote(set(&[1, 3, 4])));
        gone.nodes.remove(&4);
        assert_eq!(plan(&gone), MembershipStep::Vote(set(&[1])), "the leader stays");
        gone.own = 3;
        assert_eq!(plan(&gone), MembershipStep::Vote(set(&[3])));
        let mut lost = view(&[1, 2, 3], &[4]);
        lost.nodes.insert(3, NodeHealth { lost: false, ..DEAD });
        assert_eq!(plan(&lost), MembershipStep::Wait, "it may come back");
        lost.nodes.insert(3, DEAD);
        assert_eq!(plan(&lost), MembershipStep::Vote(set(&[1, 2, 4])));
        lost.nodes.remove(&4);
        lost.learners.clear();
        assert_eq!(plan(&lost), MembershipStep::Wait, "one alone would be worse");
        let mut leader = view(&[1], &[2]);
        leader.nodes.remove(&1);
        assert_eq!(
            plan(&leader),
            MembershipStep::Vote(set(&[1, 2])),
            "the leader hands over to who votes already"
        );
        leader.voters = set(&[1, 2]);
        leader.learners = set(&[]);
        leader.own = 2;
        assert_eq!(plan(&leader), MembershipStep::Vote(set(&[2])));
        let mut replaced = view(&[1, 2], &[]);
        replaced.nodes = BTreeMap::from([(3, WELL)]);
        assert_eq!(
            plan(&replaced),
            MembershipStep::Add(3),
            "all voters are removed, and the new node has nothing yet"
        );
        let mut learner = view(&[1], &[2]);
        learner.nodes.remove(&2);
        assert_eq!(plan(&learner), MembershipStep::Drop(2));
        learner.settled = false;
        assert_eq!(plan(&learner), MembershipStep::Vote(set(&[1])), "what was begun is ended");
    }

    #[test]
    fn a_removal_that_costs_the_majority_is_refused() {
        let mut five = view(&[1, 2, 3, 4, 5], &[]);
        assert_eq!(needed_to_remove(&five, 1), [0; 0]);
        for dead in [4, 5] {
            five.nodes.insert(dead, DEAD);
        }
        assert_eq!(needed_to_remove(&five, 1), [4, 5], "who is dead goes first");
        assert_eq!(needed_to_remove(&five, 4), [0; 0]);
        let two = view(&[1], &[2]);
        assert_eq!((needed_to_remove(&two, 1), needed_to_remove(&two, 2)), (vec![], vec![]));
    }

    prop_compose! {
        fn any_health()(up: bool, lost: bool, caught_up: bool, informed: bool) -> NodeHealth {
            NodeHealth { up, lost: lost && !up, caught_up, informed }
        }
    }

    prop_compose! {
        /// A live leader, and other nodes in arbitrary states.
        fn any_view()(
            others in prop::collection::btree_map(2u32..12, (any_health(), 0u8..3, prop::bool::weighted(0.2)), 0..8),
            own_removed in prop::bool::weighted(0.2),
        ) -> NodeView {
            let role = |wanted| others.iter().filter(move |(_, o)| o.1 == wanted).map(|(n, _)| *n);
            let voters = role(0).chain([1]).collect();
            let learners = role(1).collect();
            let mut nodes: BTreeMap<u32, NodeHealth> = others.iter().filter(|(_, o)| !o.2).map(|(n, o)| (*n, o.0)).collect();
            if !own_removed {
                nodes.insert(1, WELL);
            }
            NodeView { own: 1, nodes, quorums: vec![], voters, learners, settled: true }
        }
    }

    proptest! {
        #[test]
        fn every_plan_keeps_a_majority_and_comes_to_an_end(start in any_view()) {
            let mut view = start;
            let up = view.voters.iter().filter(|n| view.nodes.get(n).is_none_or(|s| s.up)).count();
            prop_assume!(2 * up > view.voters.len(), "else nobody leads");
            prop_assume!(!view.nodes.is_empty(), "the last node is never removed");
            for _ in 0..40 {
                match plan(&view) {
                    MembershipStep::Wait => {
                        let odd = view.voters.len() % 2 == 1;
                        let stuck = !view.nodes.values().all(|s| s.up && s.caught_up && s.informed);
                        prop_assert!(odd || stuck, "{view:?}");
                        return Ok(());
                    }
                    MembershipStep::Add(n) => {
                        prop_assert!(view.nodes[&n].up);
                        view.learners.insert(n);
                    }
                    MembershipStep::Drop(n) => prop_assert!(view.learners.remove(&n) && !view.nodes.contains_key(&n)),
                    MembershipStep::Vote(voters) => {
                        let hands_over = !view.nodes.contains_key(&view.own) && voters.contains(&view.own);
                        prop_assert!(voters.len() % 2 == 1 || hands_over, "{voters:?} of {view:?}");
                        let up = voters.iter().filter(|n| view.nodes.get(n).is_none_or(|s| s.up)).count();
                        prop_assert!(2 * up > voters.len(), "{voters:?} of {view:?}");
                        for new in voters.difference(&view.voters) {
                            prop_assert!(view.nodes[new].caught_up && view.nodes[new].informed);
                            view.learners.remove(new);
                        }
                        // The Raft layer transfers leadership to a node in both voter sets.
                        if !voters.contains(&view.own) {
                            let heir = voters.intersection(&view.voters).next();
                            prop_assert!(heir.is_some(), "{voters:?} of {view:?}");
                            view.own = *heir.expect("checked");
                        }
                        view.voters = voters;
                    }
                }
            }
            prop_assert!(false, "no end: {view:?}");
        }
    }
}
