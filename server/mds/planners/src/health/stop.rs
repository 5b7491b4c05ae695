//! Whether daemons may be stopped for a while.
//!
//! Invariant: a stop is allowed only if each affected Raft group keeps a majority that is stable,
//! current, connected and reachable by every client. It is refused while guests are already waiting
//! or their state is unknown, so that a script for a rolling restart waits long enough between
//! hosts. One of two replicas may stop if the MDS remains available to fail over to the other.
//!
//! Each objection belongs to one [`StopCheck`], so that an operator can override it and keep the
//! rest.

use super::problems::listed;
use super::{
    ClientFacts, CopysetFacts, DaemonFacts, HealthFacts, Presence, ReplicaState, is_majority,
    misses,
};
use ogee_common::id::ChunkserverId;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::placement::PAIR;
use ogee_mds_machine::placement::rows::ReplicaRow;
use ogee_proto::mds::{CheckStopReply, StopCheck};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Any fault shows in the facts within this time, even on a link that a client has to probe first.
/// After a request, the caller must wait this long before it trusts a positive answer.
pub const OBSERVATION: Duration = Duration::from_secs(6);
/// A daemon or client that is silent for longer may just have died, or been cut off.
pub const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The most that a remaining replica may lag. It is below [`OBSERVATION`], so such a replica has
/// applied everything that was written before the operator asked.
const LAG_MAX: Duration = Duration::from_secs(3);

fn is_dependable(daemon: &DaemonFacts) -> bool {
    daemon.reports() && !daemon.in_maintenance && daemon.is_steady && daemon.silent <= SILENCE_MAX
}

/// One reason not to stop some daemons.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Objection {
    /// The check that has failed. `None` if an admin has accepted the risk, so it is only a
    /// warning.
    pub check: Option<StopCheck>,
    /// The explanation that is shown to the operator.
    pub text: String,
}

impl Objection {
    pub fn new(check: StopCheck, text: impl Into<String>) -> Self {
        Self { check: Some(check), text: text.into() }
    }
}

/// The answer to a caller who skips some checks. All other checks still apply.
pub fn verdict(objections: Vec<Objection>, skip: &[StopCheck]) -> CheckStopReply {
    let mut reply = CheckStopReply::default();
    let mut failed = BTreeSet::new();
    for Objection { check, text } in objections {
        match check.filter(|check| !skip.contains(check)) {
            Some(check) => {
                failed.insert(i32::from(check));
                reply.objections.push(text);
            }
            None => reply.warnings.push(text),
        }
    }
    CheckStopReply { failed: failed.into_iter().collect(), ..reply }
}

fn objection_of_single_replica(copyset: &CopysetFacts) -> Objection {
    let pool = &copyset.pool;
    let text = format!("pool {pool} has only one replica, so its IO would pause");
    if copyset.is_risk_accepted {
        return Objection { check: None, text };
    }
    let text = format!("{text} (to always allow that: ogee pool set {pool} --accept-risk)");
    Objection::new(StopCheck::Redundancy, text)
}

impl HealthFacts {
    /// The reasons not to stop these chunkservers and MDS nodes. See [`verdict`].
    pub fn objections(
        &self,
        chunkservers: &BTreeSet<ChunkserverId>,
        nodes: &BTreeSet<u32>,
    ) -> Vec<Objection> {
        let flaw_of_mds = |voters: &BTreeSet<u32>| {
            let left = voters.difference(nodes).filter(|node| self.mds.caught_up.contains(node));
            self.flaw_of(left.filter_map(|node| self.mds.nodes.get(node)), voters.len())
        };
        let keeps_mds = self.mds.quorums.iter().all(|voters| flaw_of_mds(voters).is_none());
        let touched = || self.mds.quorums.iter().filter(|voters| !voters.is_disjoint(nodes));
        let other_nodes = self.mds.nodes.keys().filter(|node| !nodes.contains(node)).count();
        let lacks_nodes = !keeps_mds
            && touched().next().is_some()
            && !is_majority(other_nodes, self.mds.nodes.len());

        let mut single_replicas = BTreeSet::new();
        let mut counts: BTreeMap<(StopCheck, String), usize> = BTreeMap::new();
        let used = || self.copysets.iter().filter(|copyset| !copyset.is_unused);
        for copyset in used() {
            let state = |member: &ReplicaRow| self.replica_state(copyset, member);
            let is_stopped = |member: &ReplicaRow| chunkservers.contains(&member.chunkserver);
            let is_current = |member: &ReplicaRow| {
                let has_all = self.report_of(member).is_some_and(|report| report.lag <= LAG_MAX);
                let works = self.disk_of(member).is_some_and(|d| !d.is_full && !d.has_cause());
                has_all && works && state(member) == ReplicaState::Current
            };
            let check = |members: &Vec<ReplicaRow>| {
                members.iter().find(|member| is_stopped(member))?;
                let others = members.iter().filter(|member| !is_stopped(member));
                if copyset.sole().is_some_and(is_stopped) {
                    return Some((StopCheck::Replicas, "lose their only current copy".into()));
                }
                let is_pair = copyset.next_members.is_none() && copyset.can_fail_over();
                // A replica that is catching up may become a voter just before it stops.
                let may_go_alone = is_pair || copyset.sole().is_some();
                let size = |has_mds| if has_mds && may_go_alone { 1 } else { members.len() };
                let is_complete = copyset.next_members.is_none() && members.len() == copyset.wanted;
                if is_complete && !is_majority(others.clone().count(), size(!lacks_nodes)) {
                    return Some((StopCheck::Redundancy, "have too few replicas left".into()));
                }
                let left = others.filter(|member| is_current(member));
                let left = left.filter_map(|member| Some(&self.disk_of(member)?.daemon));
                Some((StopCheck::Replicas, self.flaw_of(left, size(keeps_mds))?))
            };
            match check(&copyset.members).or_else(|| check(copyset.next_members.as_ref()?)) {
                Some(_) if copyset.wanted == 1 => {
                    single_replicas.insert(objection_of_single_replica(copyset));
                }
                Some(flaw) => *counts.entry(flaw).or_default() += 1,
                None => {}
            }
        }

        let all = self.copysets.len();
        let mut objections = Vec::from_iter(single_replicas);
        objections.extend(counts.into_iter().map(|((check, flaw), count)| {
            Objection::new(check, format!("{count} of {all} copysets would {flaw}"))
        }));
        if lacks_nodes {
            objections.push(Objection::new(
                StopCheck::Redundancy,
                "the MDS would have too few nodes left",
            ));
        } else if let Some(flaw) = touched().find_map(flaw_of_mds) {
            objections.push(Objection::new(StopCheck::Mds, format!("the MDS would {flaw}")));
        }
        if used().any(|copyset| self.is_full(copyset)) {
            objections.push(Objection::new(
                StopCheck::Space,
                "a disk is full, so writes of new data wait",
            ));
        }
        objections.extend(self.objection_of("IO waits already at", |c| !c.waiting.is_empty()));
        let is_unheard = |client: &ClientFacts| !client.volumes.is_empty() && !client.is_steady;
        objections.extend(self.objection_of("recent reports are missing from", is_unheard));
        objections
    }

    /// The reasons not to shut the whole cluster down now. See [`verdict`].
    pub fn objections_to_shutdown(&self) -> Vec<Objection> {
        let is_whole = |copyset: &CopysetFacts| {
            let is_current = |member| self.replica_state(copyset, member) == ReplicaState::Current;
            copyset.can_fail_over()
                && copyset.next_members.is_none()
                && copyset.members.iter().all(is_current)
        };
        let pairs = self.copysets.iter().filter(|copyset| copyset.wanted == PAIR as usize);
        let pools = BTreeSet::from_iter(pairs.filter(|c| !is_whole(c)).map(|c| &c.pool));
        let mut objections = Vec::from_iter(pools.into_iter().map(|pool| {
            let text = format!(
                "not all replicas of pool {pool} are current, so it may need both hosts to start again"
            );
            Objection::new(StopCheck::Replicas, text)
        }));
        // A silent client has no guest that we could stall.
        let writes = |client: &ClientFacts| {
            !client.volumes.is_empty() && client.presence != Presence::Silent
        };
        objections.extend(self.objection_of("volumes are still attached at", writes));
        objections
    }

    fn objection_of(&self, what: &str, test: fn(&ClientFacts) -> bool) -> Option<Objection> {
        let mut clients = self.clients.iter().filter(|client| test(client)).peekable();
        clients.peek()?;
        let names = listed(clients.map(|client| format!("client \"{}\"", client.description)));
        Some(Objection::new(StopCheck::Clients, format!("{what} {names}")))
    }

    /// Why these remaining members of a Raft group of `size` could not serve on their own.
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
        // Any of these replicas may win the election, so every client must reach each of them,
        // directly or through another replica as a relay.
        let cut_off = self.clients.iter().find(|client| {
            let reached = || left.iter().filter(|daemon| !misses(&client.broken_links, daemon));
            leaders.iter().any(|leader| !reached().any(|relay| relay.is_linked_with(leader)))
        });
        cut_off.map(|client| format!("be out of reach for {}", client.description))
    }
}
