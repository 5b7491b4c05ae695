//! Calls about the MDS nodes. [`super::voting`] makes the changes to the Raft group.
//!
//! These calls also work on outdated metadata, because a recovery may require replacing nodes. A
//! number may then be assigned twice, to two instances; only the later one counts.

use crate::call::convert::count_of;
use crate::call::error::{CallError, Result};
use crate::call::names;
use crate::core::Core;
use crate::memory::client_registry::ClientRegistry;
use crate::nodes::callers::ProbeResult;
use crate::nodes::replica;
use crate::nodes::roster_store::{self, RosterStore, messages};
use crate::nodes::watch::NodeWatch;
use futures_util::future::join_all;
use ogee_common::clock;
use ogee_mds_machine::cluster::nodes::{NodeCommand, Roster, roster};
use ogee_mds_machine::cluster::rows::MdsNodeRow;
use ogee_mds_machine::command::Command;
use ogee_mds_machine::outcome::CommandOutcome;
use ogee_mds_planners::health::{DaemonFacts, MdsFacts, Presence};
use ogee_mds_planners::voters::{self, NodeHealth, NodeView};
use ogee_proto::mds::{self, DaemonVersion, MdsNode};
use ogee_raft::{AddressBook as _, Members, RaftGroup};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Time for all live nodes to answer a new leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the voters to change and a learner to catch up.
const GROUP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn check_cluster(roster_store: &RosterStore, cluster: &str) -> Result<()> {
    let wanted = "this MDS node belongs to another cluster";
    names::require(cluster == roster_store.own.cluster, "cluster", wanted)
}

/// Answers an identity probe, even before this node is a member.
pub(crate) fn meet(
    roster_store: &RosterStore,
    r: &mds::MeetMdsRequest,
) -> Result<mds::MeetMdsReply> {
    check_cluster(roster_store, &r.cluster)?;
    Ok(roster_store.meet(r))
}

/// The roster. Empty while the cluster is being formed.
fn rows_of(core: &Core) -> Result<Roster> {
    core.read(|tx| Ok(roster(tx)?))
}

/// A node at most this many entries behind may become a voter: it catches up quickly.
const CAUGHT_UP_ENTRIES: u64 = 256;

/// The leader's view of the MDS nodes, and changes to their list.
pub(crate) struct MdsNodes {
    pub(crate) core: Arc<Core>,
    pub(crate) clients: Arc<ClientRegistry>,
    pub(crate) watch: Arc<NodeWatch>,
}

impl MdsNodes {
    pub(crate) async fn join_mds(&self, r: mds::JoinMdsRequest) -> Result<mds::JoinMdsReply> {
        check_cluster(&self.core.nodes, &r.cluster)?;
        let asking = r.node.ok_or(CallError::Argument { what: "node", wanted: "who asks" })?;
        let instance: Option<[u8; 16]> = asking.instance[..].try_into().ok();
        let instance = instance.filter(|i| *i != [0; 16]);
        let instance =
            instance.ok_or(CallError::Argument { what: "instance", wanted: "16 random bytes" })?;
        let addr = names::addr(&asking.addr)?;
        self.core.lead_even_if_outdated().await?;
        let is_asking =
            |(n, row): &(u32, MdsNodeRow)| row.instance == instance && [0, *n].contains(&asking.id);
        let id = match rows_of(&self.core)?.into_iter().find(is_asking) {
            Some((number, row)) if !row.removed && row.addr == addr => number,
            _ => {
                self.check_reachable(&addr, &instance).await?;
                let join = NodeCommand::Join { node: asking.id, instance, addr };
                match self.core.propose(Command::MdsNode(join)).await? {
                    CommandOutcome::MdsNode(number) => number,
                    _ => return Err(CallError::OTHER_OUTCOME),
                }
            }
        };
        Ok(mds::JoinMdsReply { id, nodes: messages(&rows_of(&self.core)?) })
    }

    /// Checks that the joining node, and no other, answers at its address.
    async fn check_reachable(&self, addr: &str, instance: &[u8; 16]) -> Result<()> {
        let unreachable = || CallError::UnreachableNode { addr: addr.to_owned() };
        let to = addr.parse().map_err(|_| unreachable())?;
        let is_it = |own: &mds::MdsNode| own.instance[..] == instance[..];
        match self.core.nodes.callers.meet(to, &self.core.nodes.own).await {
            ProbeResult::Met(reply) if reply.own.as_ref().is_some_and(is_it) => Ok(()),
            _ => Err(unreachable()),
        }
    }

    /// The leader's view of the nodes. `None` in tests without a Raft group.
    fn view_of_nodes(&self, rows: &Roster) -> Option<NodeView> {
        self.core.log.group().map(|group| self.node_view(group, rows))
    }

    /// All nodes including removed ones, and how many more may fail. Call
    /// [`Core::lead_even_if_outdated`] first.
    pub(crate) fn mds_nodes(&self) -> Result<(Vec<mds::MdsPeer>, u32)> {
        let rows = rows_of(&self.core)?;
        let rows = if rows.is_empty() { self.core.nodes.known().nodes } else { rows };
        let view = self.view_of_nodes(&rows);
        let own = self.core.nodes.own.number;
        let reverted_logs = self.core.log.group().map(RaftGroup::reverted_logs).unwrap_or_default();
        let peer = |(&id, row): (&u32, &MdsNodeRow)| {
            let leader = id == own;
            let is_older = reverted_logs.contains(&replica(id));
            let role = match &view {
                _ if row.removed => mds::MdsRole::Removed,
                _ if leader => mds::MdsRole::Leader,
                _ if is_older => mds::MdsRole::OlderCopy,
                Some(view) if view.voters.contains(&id) => mds::MdsRole::Voter,
                Some(view) if view.learners.contains(&id) => mds::MdsRole::Learner,
                _ => mds::MdsRole::Joining,
            };
            let seen = self.watch.seen(id);
            let silent_ms = u64::try_from(seen.silent.as_millis()).unwrap_or(u64::MAX);
            let behind = self.core.log.group().and_then(|group| group.behind(replica(id)));
            mds::MdsPeer {
                id,
                addr: row.addr.clone(),
                leader,
                role: role.into(),
                up: !row.removed && (leader || (seen.is_up() && !is_older)),
                silent_ms: if leader { 0 } else { silent_ms },
                behind: if leader { 0 } else { behind.unwrap_or(0) },
                encrypted: if leader {
                    Some(self.core.nodes.is_encrypted())
                } else {
                    self.watch.encrypted(id)
                },
            }
        };
        let may_fail = self.mds_facts()?.may_fail();
        Ok((rows.iter().map(peer).collect(), count_of(may_fail)))
    }

    /// What the health model needs to know about the nodes.
    pub(crate) fn mds_facts(&self) -> Result<MdsFacts> {
        let rows = rows_of(&self.core)?;
        let Some(view) = self.view_of_nodes(&rows) else { return Ok(MdsFacts::default()) };
        let mut facts = MdsFacts { quorums: view.quorums, ..MdsFacts::default() };
        for (id, health) in view.nodes {
            let mut node = self.watch.facts(id);
            if id == view.own {
                let broken_links = self.core.nodes.callers.network.broken_links();
                let presence = Presence::Reporting;
                node = DaemonFacts {
                    presence,
                    is_steady: true,
                    broken_links,
                    lossy_links: self.core.nodes.callers.network.lossy_links(),
                    limited_identities: self.core.nodes.callers.network.limited_identities(),
                    failing_jobs: self.core.nodes.jobs.failing(),
                    ..Default::default()
                };
            } else if !health.up {
                node.presence = Presence::Silent;
            }
            node.addr = rows.get(&id).map(|row| row.addr.clone()).unwrap_or_default();
            let disk = match node.presence {
                _ if id == view.own => self.core.nodes.disk.lock().clone(),
                Presence::Reporting => self.watch.disk(id),
                Presence::Awaited | Presence::Silent => None,
            };
            facts.disks.extend(disk.map(|disk| (id, disk)));
            facts.nodes.insert(id, node);
            facts.caught_up.extend(health.caught_up.then_some(id));
        }
        Ok(facts)
    }

    /// Transfers the leadership to another node if this one is in maintenance or has a lossy link.
    pub(crate) async fn yield_lead(&self, facts: &MdsFacts) {
        if let Some(heir) = facts.better_leader(self.core.nodes.own.number)
            && let Some(group) = self.core.log.group()
        {
            tracing::info!(target: "controlpath", heir, "this node hands the lead over, for maintenance or a lossy link");
            group.transfer_leader(replica(heir)).await;
        }
    }

    /// Also works on outdated metadata, so that the operator can see which nodes are left.
    pub(crate) async fn list_mds_nodes(&self) -> Result<mds::MdsNodeList> {
        self.core.lead_even_if_outdated().await?;
        let (nodes, may_fail) = self.mds_nodes()?;
        Ok(mds::MdsNodeList { nodes, may_fail })
    }

    pub(crate) async fn remove_mds_node(&self, r: mds::RemoveMdsNodeRequest) -> Result<mds::Empty> {
        let node = names::id("MDS node", r.id)?;
        self.core.lead_even_if_outdated().await?;
        let rows = rows_of(&self.core)?;
        let stays = rows.get(&node).is_some_and(|row| !row.removed);
        if let Some(mut view) = self.view_of_nodes(&rows).filter(|s| stays && s.nodes.len() > 1) {
            // Probe the other nodes now, because a node that has just died still counts as up.
            let others = view.nodes.iter_mut().filter(|(id, _)| ![node, view.own].contains(id));
            let asked = others.filter(|(_, health)| health.up).map(|(id, health)| async move {
                health.up = self.ask_node(*id).await;
            });
            join_all(asked.collect::<Vec<_>>()).await;
            let needed = voters::needed_to_remove(&view, node);
            if !needed.is_empty() {
                return Err(CallError::NeedsMdsNode { node, missing: needed });
            }
        }
        self.core.propose(Command::MdsNode(NodeCommand::Remove { node })).await?;
        tracing::info!(target: "controlpath", node, "an MDS node is removed");
        Ok(mds::Empty {})
    }

    /// Removes the nodes that are down before a metadata recovery. Such a node could win an
    /// election when it returns and undo the recovery. This runs first, so that an interrupted and
    /// retried recovery cannot skip it.
    pub(crate) async fn retire_absent_nodes(&self) -> Result<()> {
        let own = self.core.nodes.own.number;
        let known = rows_of(&self.core)?.into_iter().filter(|(id, row)| *id != own && !row.removed);
        let others: Vec<u32> = known.map(|(id, _)| id).collect();
        // A new leader counts every node as up until it has had time to answer.
        let is_unsure = |node: &u32| {
            let seen = self.watch.seen(*node);
            seen.knows.is_none() && seen.is_up()
        };
        let deadline = clock::now() + ANSWER_TIMEOUT;
        while others.iter().any(is_unsure) && clock::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let absent: Vec<u32> =
            others.into_iter().filter(|node| !self.watch.seen(*node).is_up()).collect();
        for node in absent.iter().copied() {
            tracing::warn!(target: "controlpath", node, "an MDS node is down while the metadata is recovered: it is removed and may join anew");
            self.core.propose(Command::MdsNode(NodeCommand::Remove { node })).await?;
        }
        self.wait_for_group(!absent.is_empty()).await
    }

    /// Waits until removed nodes have left the group. With `all_follow`, also waits until all
    /// others have caught up: a node that misses the voter change could still elect a removed node.
    /// A retried recovery skips that, so a node that never catches up cannot block it.
    async fn wait_for_group(&self, all_follow: bool) -> Result<()> {
        let deadline = clock::now() + GROUP_TIMEOUT;
        loop {
            let rows = rows_of(&self.core)?;
            let view = self.view_of_nodes(&rows);
            if view.is_none_or(|view| rows.is_empty() || voters::is_settled(&view, all_follow)) {
                return Ok(());
            }
            if clock::now() >= deadline {
                let what = "the change of the MDS nodes";
                return Err(CallError::TimedOut { what, limit: GROUP_TIMEOUT });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Pushes changed MDS addresses to attached clients. Others get them when they ask.
    pub(crate) fn tell_addresses(&self) {
        if !self.clients.name_nodes(self.core.nodes.addrs()) {
            return;
        }
        for volume in self.clients.watched() {
            self.clients.refresh(volume, || self.core.current(volume));
        }
    }

    /// Probes a node and records its answer. Returns whether it gave one.
    pub(crate) async fn ask_node(&self, node: u32) -> bool {
        let roster_store = &self.core.nodes;
        let Some(addr) = roster_store.addr(node) else { return false };
        match roster_store.callers.meet_as_leader(addr.into(), &roster_store.own).await {
            ProbeResult::Met(reply) => {
                let known = roster_store.known();
                let row = known.nodes.get(&node);
                let is_it = |own: &MdsNode| own.id == node && row.is_some_and(|row| row.is(own));
                if reply.member && reply.own.as_ref().is_some_and(is_it) {
                    let build = DaemonVersion {
                        version: reply.version.clone(),
                        level: reply.level,
                        protocol_min: reply.protocol_min,
                        protocol_max: reply.protocol_max,
                        ..Default::default()
                    };
                    self.watch.answered(node, roster_store::roster_of(&reply.nodes), build);
                    self.watch.note_health(node, &reply);
                    return true;
                }
            }
            ProbeResult::Refused(_) | ProbeResult::Silent => {}
        }
        false
    }

    /// The nodes as the planner sees them.
    pub(crate) fn node_view(&self, group: &RaftGroup, rows: &Roster) -> NodeView {
        let own = self.core.nodes.own.number;
        let reverted_logs = group.reverted_logs();
        let health = |node: u32| {
            if node == own {
                let informed = roster_store::covers(&self.core.nodes.known().nodes, rows);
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
        NodeView {
            own,
            nodes: staying.map(|(n, _)| (*n, health(*n))).collect(),
            voters: numbers(group.members()),
            quorums: group.quorum_sets(),
            learners: numbers(group.learners()),
            settled: group.settled_members().is_some(),
        }
    }
}
