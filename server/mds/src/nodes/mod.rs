//! MDS membership: which nodes exist, which vote, and which were removed.
//!
//! | file | subject |
//! | --- | --- |
//! | `bootstrap` | bootstrapping an empty data directory |
//! | `roster_store` | the durable roster and node addresses |
//! | `callers` | calls between nodes |
//! | `watch` | the leader's view of node liveness |
//!
//! The rows (`ogee_mds_machine::nodes`) define the membership. On the leader, [`run`] reconciles the
//! Raft group with them, one step at a time. Invariants: a number belongs to one data directory
//! (INV: a wiped node cannot vote under its old number). A removed node serves until it has
//! left the group, and then exits.

pub(crate) mod bootstrap;
pub(crate) mod callers;
pub(crate) mod roster_store;
pub(crate) mod watch;

use self::callers::ProbeResult;
use crate::error::{MdsError, MdsErrorStage};
use crate::service::Core;
use crate::service::status::CallError;
use futures_util::future::join_all;
use ogee_common::id::ReplicaId;
use ogee_common::sim::{self, InjectedBug};
use ogee_mds_machine::command::Command;
use ogee_mds_machine::nodes::{NodeCommand, Roster, roster};
use ogee_mds_machine::row::ChunkserverRow;
use ogee_mds_planners::voters::{self, MembershipStep, NodeHealth, NodeScene};
use ogee_proto::mds::{DaemonVersion, JoinMdsRequest, MdsNode};
use ogee_raft::{AddressBook as _, Members, MembershipError, RaftGroup};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// How often each node checks the rows and the leader probes the nodes.
const ROUND: Duration = Duration::from_millis(500);
/// A node that no leader probes for this long asks its peers whether it is still a member.
const ALONE: Duration = Duration::from_secs(3);
/// A node at most this many entries behind may become a voter: it catches up quickly.
const CAUGHT_UP_ENTRIES: u64 = 256;

/// A node's id in the Raft group.
pub(crate) fn replica(node: u32) -> ReplicaId {
    ReplicaId(node.into())
}

/// Follows the rows until the node is removed. Fails with `Removed` or `SecondCluster`, or with
/// `Failed` when the list of nodes cannot be written.
pub(crate) async fn run(core: Arc<Core>, group: RaftGroup, dir: &Path) -> Result<(), MdsError> {
    let mut change: Option<JoinHandle<()>> = None;
    loop {
        match core.shared.read(roster) {
            Ok(rows) if !rows.is_empty() => follow(&core, &group, &rows).await?,
            Ok(_) => {}
            Err(error) => {
                tracing::error!(target: "controlpath", %error, "read the rows of MDS nodes")
            }
        }
        if let Some(addr) = core.nodes.stranger()
            && let ProbeResult::Met(reply) = core.nodes.callers.meet(addr, &core.nodes.own).await
        {
            core.nodes.hear(&reply);
        }
        let own = core.nodes.own.number;
        if core.nodes.gone().contains(&own)
            || (!core.nodes.was_met(ALONE) && is_forgotten(&core).await)
        {
            return Err(MdsError::Removed { node: own, dir: dir.to_owned() });
        }
        if let Some(addr) = core.nodes.rival()
            && core.shared.count::<ChunkserverRow>().is_ok_and(|n| n == 0)
        {
            return Err(MdsError::SecondCluster { addr, dir: dir.to_owned() });
        }
        if core.log.lead().borrow().here && change.as_ref().is_none_or(JoinHandle::is_finished) {
            match lead(&core, &group).await {
                Ok(step) => change = begin(&group, step),
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::debug!(target: "controlpath", error, "the nodes of the MDS are looked after later");
                }
            }
        }
        tokio::time::sleep(ROUND).await;
    }
}

/// Adopts the roster from the rows, and reports this node's address if it has changed.
async fn follow(core: &Arc<Core>, group: &RaftGroup, rows: &Roster) -> Result<(), MdsError> {
    let roster_store = &core.nodes;
    if roster_store.keep(rows).await.map_err(MdsError::at(MdsErrorStage::Identity))? {
        core.tell_addresses();
    }
    if let Some((voters, learners)) = group.settled_members() {
        let is_member = |id| voters.contains_key(&id) || learners.contains_key(&id);
        let gone = rows.iter().filter(|(n, row)| row.removed && !is_member(replica(**n)));
        roster_store.expel(gone.map(|(n, _)| *n).collect());
    }
    let own = &roster_store.own;
    let is_elsewhere =
        rows.get(&own.number).is_some_and(|row| !row.removed && row.addr != own.addr.to_string());
    if is_elsewhere {
        let request = JoinMdsRequest { cluster: own.cluster.clone(), node: Some(own.message()) };
        let reported = if core.log.lead().borrow().here {
            core.join_mds(request).await.map(drop).map_err(tonic::Status::from)
        } else {
            roster_store.callers.join(roster_store.everywhere(), &request).await.map(drop)
        };
        if let Err(status) = reported {
            tracing::warn!(target: "controlpath", addr = %own.addr, %status, "the MDS does not know yet that this node listens here");
        }
    }
    Ok(())
}

/// Probes the peers and learns their addresses. Returns whether they have removed this node.
async fn is_forgotten(core: &Core) -> bool {
    if sim::injected(InjectedBug::EmptyVoter) {
        return false;
    }
    let roster_store = &core.nodes;
    let own = &core.nodes.own;
    let answers = join_all(
        roster_store.everywhere().into_iter().map(|addr| roster_store.callers.meet(addr, own)),
    )
    .await;
    let mut forgotten = false;
    for meeting in answers {
        let ProbeResult::Met(reply) = meeting else { continue };
        if let Some(node) = reply.own.as_ref().filter(|_| reply.member) {
            roster_store.learn(node);
        }
        roster_store.hear(&reply);
        let other = |n: &MdsNode| n.id == own.number && n.instance[..] != own.instance[..];
        forgotten |=
            reply.gone.contains(&own.number) || (!reply.initial && reply.nodes.iter().any(other));
    }
    forgotten
}

/// One round on the leader: probes the nodes, seeds a missing roster, and plans the next change.
async fn lead(core: &Arc<Core>, group: &RaftGroup) -> Result<MembershipStep, CallError> {
    core.lead_even_if_outdated().await?;
    core.nodes.belongs();
    let rows = core.read(|tx| Ok(roster(tx)?))?;
    let known = if rows.is_empty() { core.nodes.known().nodes } else { rows.clone() };
    let own = core.nodes.own.number;
    let gone = core.nodes.gone();
    let others: Vec<u32> =
        known.keys().copied().filter(|n| *n != own && !gone.contains(n)).collect();
    core.watch.enter(core.log.lead().borrow().term);
    join_all(others.iter().map(|node| core.ask_node(*node))).await;
    if !rows.is_empty() {
        return Ok(voters::plan(&core.node_scene(group, &rows)));
    }
    let nodes: Vec<_> = known.into_iter().collect();
    tracing::info!(target: "controlpath", nodes = ?nodes.iter().map(|n| n.0).collect::<Vec<_>>(), "the cluster lists its MDS nodes");
    core.propose(Command::MdsNode(NodeCommand::Seed { nodes })).await?;
    Ok(MembershipStep::Wait)
}

fn begin(group: &RaftGroup, step: MembershipStep) -> Option<JoinHandle<()>> {
    if step == MembershipStep::Wait {
        return None;
    }
    let group = group.clone();
    Some(tokio::spawn(async move {
        tracing::info!(target: "controlpath", ?step, "change of the MDS nodes");
        if let Err(error) = take(&group, step).await {
            tracing::info!(target: "controlpath", %error, "change of the MDS nodes is tried again");
        }
    }))
}

async fn take(group: &RaftGroup, step: MembershipStep) -> Result<(), MembershipError> {
    match step {
        MembershipStep::Add(node) => group.add_learner(replica(node), node).await,
        MembershipStep::Vote(nodes) => {
            group.change_voters(nodes.into_iter().map(replica).collect()).await
        }
        MembershipStep::Drop(node) => group.remove_learner(replica(node)).await,
        MembershipStep::Wait => Ok(()),
    }
}

impl Core {
    /// Probes a node and records its answer.
    async fn ask_node(&self, node: u32) {
        let roster_store = &self.nodes;
        let Some(addr) = roster_store.addr(node) else { return };
        match roster_store.callers.meet_as_leader(addr.into(), &roster_store.own).await {
            ProbeResult::Met(reply) => {
                let known = roster_store.known();
                let row = known.nodes.get(&node);
                let is_it = |own: &MdsNode| own.id == node && row.is_some_and(|row| row.is(own));
                if reply.member && reply.own.as_ref().is_some_and(is_it) {
                    let build = DaemonVersion {
                        version: reply.version,
                        level: reply.level,
                        protocol_min: reply.protocol_min,
                        protocol_max: reply.protocol_max,
                        ..Default::default()
                    };
                    self.watch.answered(node, roster_store::roster_of(&reply.nodes), build);
                    self.watch.note_health(
                        node,
                        reply.broken_links,
                        reply.unix_ms,
                        reply.encrypted,
                    );
                }
            }
            ProbeResult::Refused(_) | ProbeResult::Silent => {}
        }
    }

    /// The nodes as the planner sees them.
    pub(crate) fn node_scene(&self, group: &RaftGroup, rows: &Roster) -> NodeScene {
        let own = self.nodes.own.number;
        let reverted_logs = group.reverted_logs();
        let health = |node: u32| {
            if node == own {
                let informed = roster_store::covers(&self.nodes.known().nodes, rows);
                return NodeHealth { up: true, lost: false, caught_up: true, informed };
            }
            let seen = self.watch.seen(node);
            let behind = group.behind(replica(node));
            // A node restored from an older copy never catches up, and its vote cannot be trusted.
            let short = reverted_logs.contains(&replica(node));
            NodeHealth {
                up: seen.is_up() && !short,
                lost: seen.is_lost() || short,
                caught_up: behind.is_some_and(|n| n <= CAUGHT_UP_ENTRIES),
                informed: seen
                    .knows
                    .as_ref()
                    .is_some_and(|known| roster_store::covers(known, rows)),
            }
        };
        let numbers = |members: Members| members.into_values().collect::<BTreeSet<u32>>();
        let staying = rows.iter().filter(|(_, row)| !row.removed);
        NodeScene {
            own,
            nodes: staying.map(|(n, _)| (*n, health(*n))).collect(),
            voters: numbers(group.members()),
            quorums: group.quorum_sets(),
            learners: numbers(group.learners()),
            settled: group.settled_members().is_some(),
        }
    }
}
