//! Bootstraps an empty data directory: it either founds a cluster or joins an existing one.
//! [`settle`] does the IO; the pure function [`next`] makes the decisions.
//!
//! ```text
//!  identity without number ──── the cluster is formed: JoinMds ──────────────┐
//!    │        └──── a node lists this directory: it takes part ──────────┐   │
//!    └─ nobody is a member, and this is the lowest configured number ─┐  │   │
//!                                                        list of nodes durable ──> number durable
//! ```
//! Invariants: only the lowest-numbered node chooses the founding directories; the others wait for
//! that roster. A directory that is not on it never gets a configured number, so a wiped node
//! cannot vote under its old one. After a crash before the number is durable, the node starts over;
//! it has not shared the roster yet. After a later crash it builds the Raft group from the stored
//! roster.

use super::book::{NodeBook, OwnNode, StoredRoster, roster_of};
use super::callers::{Callers, ProbeResult, is_final};
use crate::config::{ConfigError, ConfigProblem, MdsConfig, PeerConfig};
use crate::error::{MdsError, MdsErrorStage};
use crate::identity::{self, Identity};
use crate::machine::nodes::Roster;
use crate::machine::row::MdsNodeRow;
use futures_util::future::join_all;
use ogee_common::sim::{self, InjectedBug};
use ogee_disk::DataDir;
use ogee_proto::mds::{JoinMdsRequest, MdsNode};
use ogee_proto::net::Network;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// Pause between two rounds of probes.
const ROUND: Duration = Duration::from_millis(100);

/// The next step for a node without a number.
#[derive(Debug, Clone, PartialEq, Eq)]
enum FoundingStep {
    /// Become a member with this number.
    Take(u32, StoredRoster),
    /// Ask these nodes for a number.
    Join(BTreeSet<SocketAddr>),
    /// Log this reason and retry.
    Wait(String),
    Removed(u32),
    /// The configuration cannot form a cluster.
    Hopeless(Vec<ConfigProblem>),
}

/// Decides the next step from the peers' answers. Pure.
fn next(own: &OwnNode, config: &MdsConfig, answers: &[(PeerConfig, ProbeResult)]) -> FoundingStep {
    let met = || {
        answers.iter().filter_map(|(peer, answer)| match answer {
            ProbeResult::Met(reply) => Some((peer, reply)),
            _ => None,
        })
    };
    let mut members = BTreeSet::new();
    for (peer, reply) in met().filter(|(_, reply)| reply.member) {
        let founding = reply.founding;
        let nodes = roster_of(&reply.nodes);
        let number = match nodes.iter().find(|(_, row)| row.instance == own.instance) {
            Some((number, row)) if row.removed => return FoundingStep::Removed(*number),
            Some((number, _)) => *number,
            None if sim::injected(InjectedBug::EmptyVoter)
                && nodes.contains_key(&own.configured) =>
            {
                own.configured
            }
            None => {
                members.insert(peer.addr);
                members.extend(nodes.values().filter_map(|r| r.addr.parse::<SocketAddr>().ok()));
                continue;
            }
        };
        return FoundingStep::Take(number, StoredRoster { founding, nodes });
    }
    if !members.is_empty() {
        members.remove(&own.addr);
        return FoundingStep::Join(members);
    }
    for (PeerConfig { addr, .. }, answer) in answers {
        return FoundingStep::Wait(match answer {
            ProbeResult::Silent => format!("{addr} does not answer"),
            ProbeResult::Older => format!("{addr} runs an older version; upgrade it first"),
            ProbeResult::Refused(why) => format!("{addr} refuses: {why}"),
            ProbeResult::Met(_) => continue,
        });
    }
    // No peer is a member yet.
    let peers = config.nodes();
    if peers.iter().all(|p| p.id != own.configured) {
        return FoundingStep::Wait("the nodes that it names form no cluster yet".to_owned());
    }
    let problems = config.founding_problems();
    if !problems.is_empty() {
        return FoundingStep::Hopeless(problems);
    }
    if let Some(first) = peers.iter().min_by_key(|p| p.id).filter(|p| p.id != own.configured) {
        return FoundingStep::Wait(format!("{} has not formed the cluster yet", first.addr));
    }
    found(own, met().map(|(peer, m)| (peer, m.own.clone().unwrap_or_default())))
}

fn node_row(addr: SocketAddr, instance: [u8; 16]) -> MdsNodeRow {
    MdsNodeRow { addr: addr.to_string(), instance, removed: false }
}

/// Builds the roster of a new cluster.
fn found<'a>(
    own: &OwnNode,
    others: impl Iterator<Item = (&'a PeerConfig, MdsNode)>,
) -> FoundingStep {
    let mut nodes = Roster::from([(own.configured, node_row(own.addr, own.instance))]);
    for (&PeerConfig { id, addr }, node) in others {
        let Some(instance) = node.instance[..].try_into().ok().filter(|_| node.id == id) else {
            let why = format!("{addr} says that it is node {}, not {id}", node.id);
            return FoundingStep::Wait(why);
        };
        nodes.insert(id, node_row(addr, instance));
    }
    FoundingStep::Take(own.configured, StoredRoster { founding: true, nodes })
}

/// Loads a directory's identity and roster. If the node number is 0, call [`settle`] next.
///
/// # Errors
/// As for `identity::claim`, or if the roster is damaged.
pub(crate) fn open(
    dir: &DataDir,
    config: &MdsConfig,
    network: &Network,
) -> Result<(Identity, NodeBook), MdsError> {
    let identity = identity::claim(dir, config)?;
    let known = match StoredRoster::load(dir).map_err(MdsError::at(MdsErrorStage::Identity))? {
        // The number is written after the roster, so a roster without a number is ignored.
        _ if identity.node == 0 => StoredRoster::default(),
        Some(known) => known,
        // Older builds wrote no roster. Use the configuration until the rows have one.
        None => {
            let nodes = config.nodes().iter().map(|p| (p.id, node_row(p.addr, [0; 16]))).collect();
            StoredRoster { founding: true, nodes }
        }
    };
    let book = book_of(&identity, dir, config, network, known);
    Ok((identity, book))
}

fn book_of(
    identity: &Identity,
    dir: &DataDir,
    config: &MdsConfig,
    network: &Network,
    known: StoredRoster,
) -> NodeBook {
    let own = OwnNode {
        number: identity.node,
        configured: identity.configured,
        instance: identity.instance,
        addr: config.own_addr(),
        cluster: identity.cluster.clone(),
    };
    let configured = config.nodes().iter().map(|p| p.addr).collect();
    NodeBook::new(own, configured, Callers::new(network.clone()), Some(dir.clone()), known)
}

/// Founds or joins a cluster. The caller must answer identity probes meanwhile. Waits until all
/// required peers are up, and logs which one it is waiting for. Fails with `Removed` or `Config`,
/// or with `Failed` when the cluster refuses this node or the disk fails.
pub(crate) async fn settle(
    identity: Identity,
    book: &NodeBook,
    config: &MdsConfig,
    dir: &DataDir,
    network: &Network,
) -> Result<NodeBook, MdsError> {
    let mut told = String::new();
    let (number, known) = loop {
        let why = match next(&book.own, config, &ask(book, config).await) {
            FoundingStep::Take(number, known) => break (number, known),
            FoundingStep::Join(addrs) => match join(book, addrs).await? {
                Ok(joined) => break joined,
                Err(why) => why,
            },
            FoundingStep::Wait(why) => why,
            FoundingStep::Removed(node) => {
                return Err(MdsError::Removed { node, dir: dir.path("") });
            }
            FoundingStep::Hopeless(problems) => {
                return Err(MdsError::Config(ConfigError::Invalid(problems)));
            }
        };
        if why != told {
            tracing::warn!(target: "controlpath", %why, "a new MDS node waits");
            told = why;
        }
        tokio::time::sleep(ROUND).await;
    };
    tracing::info!(target: "controlpath", number, founding = known.founding, nodes = ?known.nodes.keys(), "a new MDS node has its number");
    let kept = known.clone();
    let place = dir.clone();
    let written = ogee_common::sim::spawn_blocking(move || {
        kept.store(&place).map_err(MdsError::at(MdsErrorStage::Identity))?;
        identity.become_member(&place, number)
    });
    let identity = written.await.map_err(MdsError::at(MdsErrorStage::Identity))??;
    Ok(book_of(&identity, dir, config, network, known))
}

async fn ask(book: &NodeBook, config: &MdsConfig) -> Vec<(PeerConfig, ProbeResult)> {
    let own = &book.own;
    let is_other = |p: &PeerConfig| p.addr != own.addr && (p.id == 0 || p.id != own.configured);
    let probe =
        |peer: PeerConfig| async move { (peer.clone(), book.callers.meet(peer.addr, own).await) };
    join_all(config.nodes().into_iter().filter(is_other).map(probe)).await
}

/// Requests a number from the cluster. The inner error is a reason to retry.
async fn join(
    book: &NodeBook,
    addrs: BTreeSet<SocketAddr>,
) -> Result<Result<(u32, StoredRoster), String>, MdsError> {
    let node = MdsNode { id: 0, ..book.own.message() };
    let request = JoinMdsRequest { cluster: book.own.cluster.clone(), node: Some(node) };
    match book.callers.join(addrs, &request).await {
        Ok(reply) => {
            Ok(Ok((reply.id, StoredRoster { founding: false, nodes: roster_of(&reply.nodes) })))
        }
        Err(status) if is_final(&status) => {
            Err(MdsError::at(MdsErrorStage::Join)(status.message().to_owned()))
        }
        Err(status) => Ok(Err(format!("the cluster gives it no number yet: {}", status.message()))),
    }
}

#[cfg(test)]
mod tests {
    use super::super::book::messages;
    use super::super::book::tests::{book, row};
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
        OwnNode { number: 0, ..book(node, &[]).own }
    }

    /// The answer of node `n`, which is a member if it knows others.
    fn met(n: u8, founding: bool, nodes: &Roster) -> ProbeResult {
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
            founding,
            nodes,
            ..Default::default()
        }))
    }

    fn roster(nodes: &[u8]) -> Roster {
        nodes.iter().map(|n| (u32::from(*n), row(*n))).collect()
    }

    fn decide(node: u8, config: &MdsConfig, answers: &[(u32, ProbeResult)]) -> FoundingStep {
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
        let formed = StoredRoster { founding: true, nodes: all.clone() };
        let new = |n| (u32::from(n), met(n, false, &none));
        assert_eq!(decide(1, &first, &[new(2), new(3)]), FoundingStep::Take(1, formed.clone()));
        assert!(
            matches!(decide(1, &first, &[new(2), (3, ProbeResult::Silent)]), FoundingStep::Wait(why) if why.contains("127.0.0.1:3"))
        );
        assert!(
            matches!(decide(1, &first, &[new(2), (3, met(2, false, &none))]), FoundingStep::Wait(why) if why.contains("node 2, not 3"))
        );
        assert!(
            matches!(decide(2, &second, &[new(1), new(3)]), FoundingStep::Wait(why) if why.contains("127.0.0.1:1"))
        );
        assert_eq!(
            decide(2, &second, &[(1, met(1, true, &all)), (3, ProbeResult::Silent)]),
            FoundingStep::Take(2, formed)
        );
        let alone = config(1, &[]);
        assert!(
            matches!(decide(1, &alone, &[]), FoundingStep::Take(1, StoredRoster { founding: true, nodes }) if nodes.len() == 1)
        );
    }

    #[test]
    fn an_emptied_node_never_gets_its_old_number() {
        let mut formed = roster(&[1, 2, 3]);
        formed.entry(3).and_modify(|r| r.instance = [33; 16]); // as node 3 was before
        for founding in [true, false] {
            let told = decide(
                3,
                &config(3, &[1, 2, 3]),
                &[(1, ProbeResult::Silent), (2, met(2, founding, &formed))],
            );
            let there = ["127.0.0.1:1", "127.0.0.1:2"].map(|a| a.parse().expect("address"));
            assert_eq!(told, FoundingStep::Join(there.into()));
        }
        // This also holds for the first node, which would otherwise form a cluster.
        formed.entry(1).and_modify(|r| r.instance = [11; 16]);
        assert!(matches!(
            decide(
                1,
                &config(1, &[1, 2, 3]),
                &[(2, met(2, false, &formed)), (3, met(3, false, &Roster::new()))]
            ),
            FoundingStep::Join(_)
        ));
    }

    #[test]
    fn a_node_that_joined_and_crashed_finds_its_number_again() {
        let mut nodes = roster(&[1]);
        nodes.insert(4, row(9));
        let joins = config(0, &[1]);
        let joined = StoredRoster { founding: false, nodes: nodes.clone() };
        assert_eq!(decide(9, &joins, &[(1, met(1, false, &nodes))]), FoundingStep::Take(4, joined));
        nodes.entry(4).and_modify(|r| r.removed = true);
        assert_eq!(decide(9, &joins, &[(1, met(1, false, &nodes))]), FoundingStep::Removed(4));
        assert!(matches!(
            decide(9, &joins, &[(1, met(1, false, &Roster::new()))]),
            FoundingStep::Wait(_)
        ));
        let even = config(1, &[1, 2]);
        assert_eq!(
            decide(1, &even, &[(2, met(2, false, &Roster::new()))]),
            FoundingStep::Hopeless(vec![ConfigProblem::PeerCount(2)])
        );
    }
}
