//! Whether daemons may be stopped for a while.
//!
//! Invariant: the answer is yes only if each Raft group that the stop touches keeps a majority that
//! is steady, current and connected, and that every client can reach. Guests that wait already, or
//! whose state is unknown, make it no. So a script that restarts one host after the other waits
//! long enough. One of two replicas may stop if the MDS will be there to fail over to the other.

use super::problems::listed;
use super::{ClientFacts, DaemonFacts, HealthFacts, ReplicaState, is_majority, misses};
use ogee_common::id::ChunkserverId;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::row::ReplicaRow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A fault shows in the facts within this time, even on a link that a client has to probe first.
/// The caller must wait this long after the question before it believes a yes.
pub const OBSERVATION: Duration = Duration::from_secs(6);
/// A daemon or client that is silent for longer may just have died, or been cut off.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Below [`OBSERVATION`], so a replica has applied all that was written before the question.
const LAG_MAX: Duration = Duration::from_secs(3);

fn is_dependable(daemon: &DaemonFacts) -> bool {
    daemon.reports() && !daemon.in_maintenance && daemon.is_steady && daemon.silent <= SILENCE_MAX
}

impl HealthFacts {
    /// The reasons not to stop these chunkservers and MDS nodes, for people. Empty means yes.
    pub fn objections(
        &self,
        chunkservers: &BTreeSet<ChunkserverId>,
        nodes: &BTreeSet<u32>,
    ) -> Vec<String> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let flaw_of_mds = |voters: &BTreeSet<u32>| {
            let left = voters.difference(nodes).filter(|node| self.mds.caught_up.contains(node));
            self.flaw_of(left.filter_map(|node| self.mds.nodes.get(node)), voters.len())
        };
        let keeps_mds = self.mds.quorums.iter().all(|voters| flaw_of_mds(voters).is_none());
        for copyset in &self.copysets {
            let state = |member: &ReplicaRow| self.replica_state(copyset, member);
            let is_stopped = |member: &ReplicaRow| chunkservers.contains(&member.chunkserver);
            let is_current = |member: &ReplicaRow| {
                let has_all = self.report_of(member).is_some_and(|report| report.lag <= LAG_MAX);
                let works = self.disk_of(member).is_some_and(|d| !d.is_full && !d.has_cause());
                has_all && works && state(member) == ReplicaState::Current
            };
            let check = |members: &Vec<ReplicaRow>| {
                members.iter().find(|member| is_stopped(member))?;
                let left = members.iter().filter(|m| !is_stopped(m) && is_current(m));
                let left = left.filter_map(|member| Some(&self.disk_of(member)?.daemon));
                if copyset.sole().is_some_and(is_stopped) {
                    return Some("lose their only current copy".into());
                }
                let is_pair = copyset.next_members.is_none() && copyset.can_fail_over();
                // A replica that is catching up may become a voter just before it stops.
                let one_is_enough = keeps_mds && (is_pair || copyset.sole().is_some());
                self.flaw_of(left, if one_is_enough { 1 } else { members.len() })
            };
            if let Some(flaw) =
                check(&copyset.members).or_else(|| check(copyset.next_members.as_ref()?))
            {
                *counts.entry(flaw).or_default() += 1;
            }
        }
        let all = self.copysets.len();
        let describe = |(flaw, count)| format!("{count} of {all} copysets would {flaw}");
        let mut objections: Vec<String> = counts.into_iter().map(describe).collect();
        let mut touched = self.mds.quorums.iter().filter(|voters| !voters.is_disjoint(nodes));
        let flaw = touched.find_map(flaw_of_mds);
        objections.extend(flaw.map(|flaw| format!("the MDS would {flaw}")));
        if self.copysets.iter().any(|copyset| self.is_full(copyset)) {
            objections.push("a disk is full, so writes of new data wait".into());
        }
        objections.extend(self.objection_of("IO waits already at", |c| !c.waiting.is_empty()));
        let is_unheard = |client: &ClientFacts| !client.volumes.is_empty() && !client.is_steady;
        objections.extend(self.objection_of("recent reports are missing from", is_unheard));
        objections
    }

    fn objection_of(&self, what: &str, test: fn(&ClientFacts) -> bool) -> Option<String> {
        let mut clients = self.clients.iter().filter(|client| test(client)).peekable();
        clients.peek()?;
        let names = listed(clients.map(|client| format!("client \"{}\"", client.description)));
        Some(format!("{what} {names}"))
    }

    /// Why these members of a group of `size` could not serve on their own.
    fn flaw_of<'a>(
        &self,
        left: impl Iterator<Item = &'a DaemonFacts>,
        size: usize,
    ) -> Option<String> {
        let left: Vec<&DaemonFacts> = left.filter(|daemon| is_dependable(daemon)).collect();
        if !is_majority(left.len(), size) {
            return Some("have no majority that is current and has been up for a while".into());
        }
        if sim::injected(InjectedBug::StopIgnoresLinks) {
            return None;
        }
        let can_lead = |leader: &&DaemonFacts| {
            is_majority(left.iter().filter(|other| leader.is_linked_with(other)).count(), size)
        };
        let leaders: Vec<&DaemonFacts> = left.iter().copied().filter(can_lead).collect();
        if leaders.is_empty() {
            return Some("have no majority whose members reach each other".into());
        }
        // Any of them may win the election. A client needs a link to it, or to a relay.
        let cut_off = self.clients.iter().find(|client| {
            let reached = || left.iter().filter(|daemon| !misses(&client.broken_links, daemon));
            leaders.iter().any(|leader| !reached().any(|relay| relay.is_linked_with(leader)))
        });
        cut_off.map(|client| format!("be out of reach for {}", client.description))
    }
}
