//! MDS membership: which nodes exist, which vote, and which were removed.
//!
//! The rows (`ogee_mds_machine::cluster::nodes`) define the membership. On the leader, [`run`]
//! reconciles the Raft group with them, one step at a time. Invariants: a number belongs to one
//! data directory (INV: a wiped node cannot vote under its old number). A removed node serves until
//! it has left the group, and then exits.

use super::mds_nodes::MdsNodes;
use super::older_nodes::OlderNodeCheck;
use crate::call::error::CallError;
use crate::core::Core;
use crate::error::{MdsError, MdsErrorStage};
use crate::nodes::callers::ProbeResult;
use crate::nodes::replica;
use futures_util::future::join_all;
use ogee_common::sim::{self, InjectedBug};
use ogee_jobs::JobStep;
use ogee_mds_machine::chunkservers::rows::ChunkserverRow;
use ogee_mds_machine::cluster::nodes::{NodeCommand, Roster, roster};
use ogee_mds_machine::command::Command;
use ogee_mds_planners::voters::{self, MembershipStep};
use ogee_proto::mds::{JoinMdsRequest, MdsNode};
use ogee_raft::{MembershipError, RaftGroup};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use tokio::task::JoinHandle;

const JOB: &str = "mds-nodes";
/// How often each node checks the rows and the leader probes the nodes.
const ROUND: Duration = Duration::from_millis(500);
/// A node that no leader probes for this long asks its peers whether it is still a member.
const ALONE: Duration = Duration::from_secs(3);

/// Follows the rows until the node is removed. Fails with `Removed` or `SecondCluster`, or with
/// `Failed` when the list of nodes cannot be written.
pub(crate) async fn run(nodes: &MdsNodes, group: RaftGroup, dir: &Path) -> Result<(), MdsError> {
    let core = &nodes.core;
    let mut change: Option<JoinHandle<()>> = None;
    let mut check = OlderNodeCheck::default();
    loop {
        match core.shared.read(roster) {
            Ok(rows) if !rows.is_empty() => follow(nodes, &group, &rows).await?,
            Ok(_) => {}
            Err(error) => {
                tracing::error!(target: "controlpath", %error, "read the rows of MDS nodes")
            }
        }
        if let Some(addr) = core.nodes.unknown_node()
            && let ProbeResult::Met(reply) = core.nodes.callers.meet(addr, &core.nodes.own).await
        {
            core.nodes.hear(&reply);
        }
        let own = core.nodes.own.number;
        if core.nodes.gone().contains(&own)
            || (!core.nodes.was_met(ALONE) && is_forgotten(core).await)
        {
            return Err(MdsError::Removed { node: own, dir: dir.to_owned() });
        }
        if let Some(addr) = core.nodes.rival()
            && core.shared.count::<ChunkserverRow>().is_ok_and(|n| n == 0)
        {
            return Err(MdsError::SecondCluster { addr, dir: dir.to_owned() });
        }
        let jobs = &core.nodes.jobs;
        if !core.log.lead().borrow().here {
            jobs.rest(JOB);
        } else if change.as_ref().is_none_or(JoinHandle::is_finished) {
            let job = jobs.begin(JOB);
            match lead(nodes, &group, &mut check).await {
                Ok(step) => change = begin(&group, step, job),
                Err(error) if error.is_lack_of_lead() => {}
                Err(error) => job.fail(&error),
            }
        }
        tokio::time::sleep(ROUND).await;
    }
}

/// Adopts the roster from the rows, and reports this node's address if it has changed.
async fn follow(nodes: &MdsNodes, group: &RaftGroup, rows: &Roster) -> Result<(), MdsError> {
    let core = &nodes.core;
    let roster_store = &core.nodes;
    if roster_store.keep(rows).await.map_err(MdsError::at(MdsErrorStage::Identity))? {
        nodes.tell_addresses();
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
            nodes.join_mds(request).await.map(drop).map_err(tonic::Status::from)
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
///
/// A peer that has no member in common with this node belongs to another MDS, whose node numbers
/// are unrelated to ours. Such peers count only if they have replaced so many of our nodes that
/// this MDS can no longer have a majority.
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
    let known = roster_store.known().nodes;
    let mut forgotten = false;
    let mut successors = BTreeSet::new();
    for meeting in answers {
        let ProbeResult::Met(reply) = meeting else { continue };
        if let Some(node) = reply.own.as_ref().filter(|_| reply.member) {
            roster_store.learn(node);
        }
        roster_store.hear(&reply);
        let other = |n: &MdsNode| n.id == own.number && n.instance[..] != own.instance[..];
        if reply.gone.contains(&own.number) || (!reply.initial && reply.nodes.iter().any(other)) {
            forgotten |= reply.nodes.iter().any(|n| known.get(&n.id).is_some_and(|row| row.is(n)));
            successors.extend(reply.own.map(|node| node.addr));
        }
    }
    forgotten || 2 * successors.len() > known.values().filter(|row| !row.removed).count()
}

/// One step on the leader: probes the nodes, seeds a missing roster, and plans the next change.
async fn lead(
    nodes: &MdsNodes,
    group: &RaftGroup,
    check: &mut OlderNodeCheck,
) -> Result<MembershipStep, CallError> {
    let core = &nodes.core;
    core.lead_even_if_outdated().await?;
    core.nodes.belongs();
    let rows = core.read(|tx| Ok(roster(tx)?))?;
    let known = if rows.is_empty() { core.nodes.known().nodes } else { rows.clone() };
    let own = core.nodes.own.number;
    let gone = core.nodes.gone();
    let others: Vec<u32> =
        known.keys().copied().filter(|n| *n != own && !gone.contains(n)).collect();
    let term = core.log.lead().borrow().term;
    nodes.watch.enter(term);
    let probes = others.iter().map(|&node| async move {
        nodes.ask_node(node).await.then(|| Some((node, nodes.watch.log(node)?))).flatten()
    });
    let answers = join_all(probes).await;
    if !rows.is_empty() {
        let own_log = core.nodes.log.as_ref().map(|log| (own, log.mark()));
        let logs = answers.into_iter().flatten().chain(own_log).collect();
        check.run(nodes, term, (&rows, &group.members()), &logs).await?;
        return Ok(voters::plan(&nodes.node_view(group, &rows)));
    }
    let nodes: Vec<_> = known.into_iter().collect();
    tracing::info!(target: "controlpath", nodes = ?nodes.iter().map(|n| n.0).collect::<Vec<_>>(), "the cluster lists its MDS nodes");
    core.propose(Command::MdsNode(NodeCommand::Seed { nodes })).await?;
    Ok(MembershipStep::Wait)
}

fn begin(group: &RaftGroup, step: MembershipStep, job: JobStep) -> Option<JoinHandle<()>> {
    if step == MembershipStep::Wait {
        job.succeed();
        return None;
    }
    let group = group.clone();
    Some(tokio::spawn(async move {
        tracing::info!(target: "controlpath", ?step, "change of the MDS nodes");
        if let Err(error) = job.end(take(&group, step).await) {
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
