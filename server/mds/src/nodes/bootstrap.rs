//! Bootstraps an empty data directory: it either forms a cluster or joins an existing one.
//! [`settle`] does the IO; the pure function [`next`] makes the decisions.
//!
//! ```text
//!  identity without number ──── the cluster is formed: JoinMds ──────────────┐
//!    │        └──── a node lists this directory: it takes part ──────────┐   │
//!    └─ nobody is a member, and this is the lowest configured number ─┐  │   │
//!                                                        list of nodes durable ──> number durable
//! ```
//! Invariants: only the lowest-numbered node chooses the initial directories; the others wait for
//! that roster. A directory that is not on it never gets a configured number, so a wiped node
//! cannot vote under its old one. After a crash before the number is durable, the node starts over;
//! it has not shared the roster yet. After a later crash it builds the Raft group from the stored
//! roster.

use super::callers::{Callers, ProbeResult, is_final};
use super::own::OwnNode;
use super::roster_store::{RosterStore, StoredRoster, roster_of};
use crate::config::{ConfigError, ConfigProblem, MdsConfig, PeerConfig};
use crate::error::{MdsError, MdsErrorStage};
use crate::identity::{self, Identity};
use futures_util::future::join_all;
use ogee_common::sim::{self, InjectedBug};
use ogee_disk::DataDir;
use ogee_mds_machine::cluster::nodes::Roster;
use ogee_mds_machine::cluster::rows::MdsNodeRow;
use ogee_network::net::{Address, Network};
use ogee_proto::mds::{JoinMdsRequest, MdsNode};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// Pause between two rounds of probes.
const ROUND: Duration = Duration::from_millis(100);

/// The next step for a node without a number.
#[derive(Debug, Clone, PartialEq, Eq)]
enum BootstrapStep {
    /// Become a member with this number.
    Take(u32, StoredRoster),
    /// Ask these nodes for a number.
    Join(BTreeSet<Address>),
    /// Log this reason and retry.
    Wait(String),
    Removed(u32),
    /// The configuration cannot form a cluster.
    Hopeless(Vec<ConfigProblem>),
}

/// Decides the next step from the peers' answers. Pure.
fn next(own: &OwnNode, config: &MdsConfig, answers: &[(PeerConfig, ProbeResult)]) -> BootstrapStep {
    let met = || {
        answers.iter().filter_map(|(peer, answer)| match answer {
            ProbeResult::Met(reply) => Some((peer, reply)),
            _ => None,
        })
    };
    let mut members = BTreeSet::new();
    for (peer, reply) in met().filter(|(_, reply)| reply.member) {
        let initial = reply.initial;
        let nodes = roster_of(&reply.nodes);
        let number = match nodes.iter().find(|(_, row)| row.instance == own.instance) {
            Some((number, row)) if row.removed => return BootstrapStep::Removed(*number),
            Some((number, _)) => *number,
            None if sim::injected(InjectedBug::EmptyVoter)
                && nodes.contains_key(&own.configured) =>
            {
                own.configured
            }
            None => {
                members.insert(peer.addr.clone());
                members.extend(nodes.values().filter_map(|r| r.addr.parse::<Address>().ok()));
                continue;
            }
        };
        return BootstrapStep::Take(number, StoredRoster { initial, nodes });
    }
    if !members.is_empty() {
        members.remove(&Address::Ip(own.addr));
        return BootstrapStep::Join(members);
    }
    for (PeerConfig { addr, .. }, answer) in answers {
        return BootstrapStep::Wait(match answer {
            ProbeResult::Silent if addr.is_name() => format!("{addr} does not resolve or answer"),
            ProbeResult::Silent => format!("{addr} does not answer"),
            ProbeResult::Refused(why) => format!("{addr} refuses: {why}"),
            ProbeResult::Met(_) => continue,
        });
    }
    // No peer is a member yet.
    let peers = config.nodes();
    if peers.iter().all(|p| p.id != own.configured) {
        return BootstrapStep::Wait("the nodes that it names form no cluster yet".to_owned());
    }
    let problems = config.bootstrap_problems();
    if !problems.is_empty() {
        return BootstrapStep::Hopeless(problems);
    }
    if let Some(first) = peers.iter().min_by_key(|p| p.id).filter(|p| p.id != own.configured) {
        return BootstrapStep::Wait(format!("{} has not formed the cluster yet", first.addr));
    }
    initial_roster(own, met().map(|(peer, m)| (peer, m.own.clone().unwrap_or_default())))
}

fn node_row(addr: String, instance: [u8; 16]) -> MdsNodeRow {
    MdsNodeRow { addr, instance, removed: false }
}

/// Builds the roster of a new cluster.
fn initial_roster<'a>(
    own: &OwnNode,
    others: impl Iterator<Item = (&'a PeerConfig, MdsNode)>,
) -> BootstrapStep {
    let mut nodes = Roster::from([(own.configured, node_row(own.addr.to_string(), own.instance))]);
    for (&PeerConfig { id, ref addr }, node) in others {
        let Some(instance) = node.instance[..].try_into().ok().filter(|_| node.id == id) else {
            let why = format!("{addr} says that it is node {}, not {id}", node.id);
            return BootstrapStep::Wait(why);
        };
        // The roster holds IP addresses only. Each node has resolved its own name.
        let addr = if addr.is_name() { node.addr } else { addr.to_string() };
        nodes.insert(id, node_row(addr, instance));
    }
    BootstrapStep::Take(own.configured, StoredRoster { initial: true, nodes })
}

/// Loads a directory's identity and roster. If the node number is 0, call [`settle`] next. Others
/// reach this node at `addr`.
///
/// # Errors
/// As for `identity::claim`, or if the roster is damaged.
pub(crate) fn open(
    dir: &DataDir,
    config: &MdsConfig,
    addr: SocketAddr,
    network: &Network,
) -> Result<(Identity, RosterStore), MdsError> {
    let identity = identity::claim(dir, config)?;
    let known = match StoredRoster::load(dir).map_err(MdsError::at(MdsErrorStage::Identity))? {
        // The number is written after the roster, so a roster without a number is ignored.
        _ if identity.node == 0 => StoredRoster::default(),
        Some(known) => known,
        None => {
            let why = "the file `roster` is missing".to_owned();
            return Err(MdsError::Damaged { dir: config.data_dir.clone(), why });
        }
    };
    let roster_store = roster_store_of(&identity, dir, config, addr, network, known);
    Ok((identity, roster_store))
}

fn roster_store_of(
    identity: &Identity,
    dir: &DataDir,
    config: &MdsConfig,
    addr: SocketAddr,
    network: &Network,
    known: StoredRoster,
) -> RosterStore {
    let own = OwnNode {
        number: identity.node,
        configured: identity.configured,
        instance: identity.instance,
        addr,
        cluster: identity.cluster.clone(),
    };
    let configured = config.nodes().into_iter().map(|p| p.addr);
    let configured = configured.filter(|addr| *addr != config.own_addr()).collect();
    RosterStore::new(own, configured, Callers::new(network.clone()), Some(dir.clone()), known)
}

/// Forms or joins a cluster. The caller must answer identity probes meanwhile. Waits until all
/// required peers are up, and logs which one it is waiting for. Fails with `Removed` or `Config`,
/// or with `Failed` when the cluster refuses this node or the disk fails.
pub(crate) async fn settle(
    identity: Identity,
    roster_store: &RosterStore,
    config: &MdsConfig,
    dir: &DataDir,
    network: &Network,
) -> Result<RosterStore, MdsError> {
    let mut logged = String::new();
    let (number, known) = loop {
        let why = match next(&roster_store.own, config, &ask(roster_store, config).await) {
            BootstrapStep::Take(number, known) => break (number, known),
            BootstrapStep::Join(addrs) => match join(roster_store, addrs).await? {
                Ok(joined) => break joined,
                Err(why) => why,
            },
            BootstrapStep::Wait(why) => why,
            BootstrapStep::Removed(node) => {
                return Err(MdsError::Removed { node, dir: dir.path("") });
            }
            BootstrapStep::Hopeless(problems) => {
                return Err(MdsError::Config(ConfigError::Invalid(problems)));
            }
        };
        if why != logged {
            tracing::warn!(target: "controlpath", %why, "a new MDS node waits");
            logged = why;
        }
        tokio::time::sleep(ROUND).await;
    };
    tracing::info!(target: "controlpath", number, initial = known.initial, nodes = ?known.nodes.keys(), "a new MDS node has its number");
    let kept = known.clone();
    let data_dir = dir.clone();
    let written = ogee_common::sim::spawn_blocking(move || {
        kept.store(&data_dir).map_err(MdsError::at(MdsErrorStage::Identity))?;
        identity.become_member(&data_dir, number)
    });
    let identity = written.await.map_err(MdsError::at(MdsErrorStage::Identity))??;
    Ok(roster_store_of(&identity, dir, config, roster_store.own.addr, network, known))
}

async fn ask(roster_store: &RosterStore, config: &MdsConfig) -> Vec<(PeerConfig, ProbeResult)> {
    let own = &roster_store.own;
    let is_other =
        |p: &PeerConfig| p.addr != config.own_addr() && (p.id == 0 || p.id != own.configured);
    let probe = |peer: PeerConfig| async move {
        (peer.clone(), roster_store.callers.meet(peer.addr, own).await)
    };
    join_all(config.nodes().into_iter().filter(is_other).map(probe)).await
}

/// Requests a number from the cluster. The inner error is a reason to retry.
async fn join(
    roster_store: &RosterStore,
    addrs: BTreeSet<Address>,
) -> Result<Result<(u32, StoredRoster), String>, MdsError> {
    let node = MdsNode { id: 0, ..roster_store.own.message() };
    let request = JoinMdsRequest { cluster: roster_store.own.cluster.clone(), node: Some(node) };
    match roster_store.callers.join(addrs, &request).await {
        Ok(reply) => {
            Ok(Ok((reply.id, StoredRoster { initial: false, nodes: roster_of(&reply.nodes) })))
        }
        Err(status) if is_final(&status) => {
            Err(MdsError::at(MdsErrorStage::Join)(status.message().to_owned()))
        }
        Err(status) => Ok(Err(format!("the cluster gives it no number yet: {}", status.message()))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::roster_store::messages;
    use super::super::roster_store::tests::{roster_store, row};
    use super::*;
    use ogee_proto::mds::MeetMdsReply;

    fn config(node: u32, ids: &[u32]) -> MdsConfig {
        let peer = |id: &u32| PeerConfig {
            id: *id,
            addr: row(u8::try_from(*id).expect("small")).addr.parse().expect("address"),
        };
        let peers: Vec<_> = ids.iter().map(peer).collect();
        let text = format!(
            "node = {node}\ncluster = \"dev\"\ndata_dir = \"/x\"\nlisten = \"127.0.0.1:{}\"",
            node.max(9)
        );
        MdsConfig { peers, ..toml::from_str(&text).expect("a configuration") }
    }

    fn own(node: u8) -> OwnNode {
        OwnNode { number: 0, ..roster_store(node, &[]).own }
    }

    /// The answer of node `n`, which is a member if it knows others.
    fn met(n: u8, initial: bool, nodes: &Roster) -> ProbeResult {
        let own = MdsNode {
            id: n.into(),
            addr: row(n).addr,
            instance: vec![n; 16].into(),
            removed: false,
        };
        let nodes = messages(nodes);
        ProbeResult::Met(Box::new(MeetMdsReply {
            own: Some(own),
            member: !nodes.is_empty(),
            initial,
            nodes,
            ..Default::default()
        }))
    }

    fn roster(nodes: &[u8]) -> Roster {
        nodes.iter().map(|n| (u32::from(*n), row(*n))).collect()
    }

    fn decide(node: u8, config: &MdsConfig, answers: &[(u32, ProbeResult)]) -> BootstrapStep {
        let peer = |id: u32| config.peers.iter().find(|p| p.id == id).expect("a peer").clone();
        let answers: Vec<_> = answers.iter().map(|(id, m)| (peer(*id), m.clone())).collect();
        next(&own(node), config, &answers)
    }

    #[test]
    fn the_first_node_forms_the_cluster_when_all_are_there_and_new() {
        let none = Roster::new();
        let all = roster(&[1, 2, 3]);
        let first = config(1, &[1, 2, 3]);
        let second = config(2, &[1, 2, 3]);
        let formed = StoredRoster { initial: true, nodes: all.clone() };
        let new = |n| (u32::from(n), met(n, false, &none));
        assert_eq!(decide(1, &first, &[new(2), new(3)]), BootstrapStep::Take(1, formed.clone()));
        assert!(
            matches!(decide(1, &first, &[new(2), (3, ProbeResult::Silent)]), BootstrapStep::Wait(why) if why.contains("127.0.0.1:3"))
        );
        assert!(
            matches!(decide(1, &first, &[new(2), (3, met(2, false, &none))]), BootstrapStep::Wait(why) if why.contains("node 2, not 3"))
        );
        assert!(
            matches!(decide(2, &second, &[new(1), new(3)]), BootstrapStep::Wait(why) if why.contains("127.0.0.1:1"))
        );
        assert_eq!(
            decide(2, &second, &[(1, met(1, true, &all)), (3, ProbeResult::Silent)]),
            BootstrapStep::Take(2, formed)
        );
        let alone = config(1, &[]);
        assert!(
            matches!(decide(1, &alone, &[]), BootstrapStep::Take(1, StoredRoster { initial: true, nodes }) if nodes.len() == 1)
        );
    }

    #[test]
    fn an_emptied_node_never_gets_its_old_number() {
        let mut formed = roster(&[1, 2, 3]);
        formed.entry(3).and_modify(|r| r.instance = [33; 16]); // as node 3 was before
        for initial in [true, false] {
            let step = decide(
                3,
                &config(3, &[1, 2, 3]),
                &[(1, ProbeResult::Silent), (2, met(2, initial, &formed))],
            );
            let there = ["127.0.0.1:1", "127.0.0.1:2"].map(|a| a.parse().expect("address"));
            assert_eq!(step, BootstrapStep::Join(there.into()));
        }
        // This also holds for the first node, which would otherwise form a cluster.
        formed.entry(1).and_modify(|r| r.instance = [11; 16]);
        assert!(matches!(
            decide(
                1,
                &config(1, &[1, 2, 3]),
                &[(2, met(2, false, &formed)), (3, met(3, false, &Roster::new()))]
            ),
            BootstrapStep::Join(_)
        ));
    }

    #[test]
    fn a_node_that_joined_and_crashed_finds_its_number_again() {
        let mut nodes = roster(&[1]);
        nodes.insert(4, row(9));
        let joins = config(0, &[1]);
        let joined = StoredRoster { initial: false, nodes: nodes.clone() };
        assert_eq!(
            decide(9, &joins, &[(1, met(1, false, &nodes))]),
            BootstrapStep::Take(4, joined)
        );
        nodes.entry(4).and_modify(|r| r.removed = true);
        assert_eq!(decide(9, &joins, &[(1, met(1, false, &nodes))]), BootstrapStep::Removed(4));
        assert!(matches!(
            decide(9, &joins, &[(1, met(1, false, &Roster::new()))]),
            BootstrapStep::Wait(_)
        ));
        let even = config(1, &[1, 2]);
        assert_eq!(
            decide(1, &even, &[(2, met(2, false, &Roster::new()))]),
            BootstrapStep::Hopeless(vec![ConfigProblem::PeerCount(2)])
        );
    }
}
