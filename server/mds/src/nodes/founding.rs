//! How an empty data directory becomes that of a node: of a new cluster, or a new node of one that
//! there is. [`settle`] does it; what comes next follows from [`next`], which is pure.
//!
//! ```text
//!  identity without number ──── the cluster is formed: JoinMds ──────────────┐
//!    │        └──── a node lists this directory: it takes part ──────────┐   │
//!    └─ nobody is a member, and this is the lowest configured number ─┐  │   │
//!                                                        list of nodes durable ──> number durable
//! ```
//! Invariants: one node alone, that with the lowest number, decides of which data directories a
//! cluster is formed; the others wait until a node tells them that list. A directory that is not on
//! it never gets a configured number, so one that was emptied cannot vote for the node it was. A
//! crash before the number is durable starts all over; nobody was told anything by then. A crash
//! after it finds the list, and the Raft group is made of it then.

use super::book::{Known, NodeBook, OwnNode, roster_of};
use super::callers::{Callers, Meeting, is_final};
use crate::config::{ConfigError, ConfigProblem, MdsConfig, PeerConfig};
use crate::error::{MdsError, MdsErrorStage};
use crate::identity::{self, Identity};
use crate::machine::nodes::Roster;
use crate::machine::row::MdsNodeRow;
use futures_util::future::join_all;
use ogee_common::sim::{self, Canary};
use ogee_disk::DataDir;
use ogee_proto::mds::{JoinMdsRequest, MdsNode};
use ogee_proto::net::Network;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// Pause between two rounds of questions.
const ROUND: Duration = Duration::from_millis(100);

/// What an empty directory is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Next {
    /// Take part under this number.
    Take(u32, Known),
    /// Ask these for a number.
    Join(BTreeSet<SocketAddr>),
    /// Ask again; people may want to know why.
    Wait(String),
    /// It was a member once.
    Removed(u32),
    /// The configuration forms no cluster.
    Hopeless(Vec<ConfigProblem>),
}

/// What follows from the answers of the others. Pure.
fn next(own: &OwnNode, config: &MdsConfig, answers: &[(PeerConfig, Meeting)]) -> Next {
    let met = || {
        answers
            .iter()
            .filter_map(|(peer, m)| if let Meeting::Met(m) = m { Some((peer, m)) } else { None })
    };
    let members: Vec<_> = met()
        .filter(|(_, m)| m.member)
        .map(|(peer, m)| (peer.addr, m, roster_of(&m.nodes)))
        .collect();
    for (_, reply, nodes) in &members {
        match nodes.iter().find(|(_, row)| row.instance == own.instance) {
            Some((number, row)) if row.removed => return Next::Removed(*number),
            Some((number, _)) => {
                return Next::Take(
                    *number,
                    Known { founding: reply.founding, nodes: nodes.clone() },
                );
            }
            None if sim::planted(Canary::EmptyVoter) && nodes.contains_key(&own.configured) => {
                return Next::Take(
                    own.configured,
                    Known { founding: reply.founding, nodes: nodes.clone() },
                );
            }
            None => {}
        }
    }
    if !members.is_empty() {
        let listed = members
            .iter()
            .flat_map(|(_, _, nodes)| nodes.values().filter_map(|row| row.addr.parse().ok()));
        return Next::Join(
            members
                .iter()
                .map(|(addr, ..)| *addr)
                .chain(listed)
                .filter(|a| *a != own.addr)
                .collect(),
        );
    }
    for (peer, meeting) in answers {
        let addr = peer.addr;
        match meeting {
            Meeting::Silent => return Next::Wait(format!("{addr} does not answer")),
            Meeting::Older => {
                return Next::Wait(format!("{addr} runs an older version; upgrade it first"));
            }
            Meeting::Refused(why) => return Next::Wait(format!("{addr} refuses: {why}")),
            Meeting::Met(_) => {}
        }
    }
    // Nobody is a member.
    let peers = config.nodes();
    if peers.iter().all(|p| p.id != own.configured) {
        return Next::Wait("the nodes that it names form no cluster yet".to_owned());
    }
    let problems = config.founding_problems();
    if !problems.is_empty() {
        return Next::Hopeless(problems);
    }
    if let Some(first) = peers.iter().min_by_key(|p| p.id).filter(|p| p.id != own.configured) {
        return Next::Wait(format!("{} has not formed the cluster yet", first.addr));
    }
    found(own, met().map(|(peer, m)| (peer, m.own.clone().unwrap_or_default())))
}

/// The list of a new cluster's nodes.
fn found<'a>(own: &OwnNode, others: impl Iterator<Item = (&'a PeerConfig, MdsNode)>) -> Next {
    let row = MdsNodeRow { addr: own.addr.to_string(), instance: own.instance, removed: false };
    let mut nodes = Roster::from([(own.configured, row)]);
    for (peer, node) in others {
        let instance = node.instance[..].try_into().ok().filter(|_| node.id == peer.id);
        let Some(instance) = instance else {
            return Next::Wait(format!(
                "{} says that it is node {}, not {}",
                peer.addr, node.id, peer.id
            ));
        };
        nodes.insert(peer.id, MdsNodeRow { addr: peer.addr.to_string(), instance, removed: false });
    }
    Next::Take(own.configured, Known { founding: true, nodes })
}

/// The book of the directory of a configured node. `None`: it is no member yet; see [`settle`].
///
/// # Errors
/// As `identity::claim`; the roster is damaged.
pub(crate) fn open(
    dir: &DataDir,
    config: &MdsConfig,
    network: &Network,
) -> Result<(Identity, NodeBook), MdsError> {
    let identity = identity::claim(dir, config)?;
    let known = match Known::load(dir).map_err(MdsError::at(MdsErrorStage::Identity))? {
        // Its number is durable after its roster: without it the roster counts for nothing.
        _ if identity.node == 0 => Known::default(),
        Some(known) => known,
        // Of an older build: it is as its configuration says, until the rows say more.
        None => {
            let row = |p: &PeerConfig| MdsNodeRow {
                addr: p.addr.to_string(),
                instance: [0; 16],
                removed: false,
            };
            Known { founding: true, nodes: config.nodes().iter().map(|p| (p.id, row(p))).collect() }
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
    known: Known,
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

/// Makes an empty directory that of a node. Meanwhile others must be able to ask this one who it
/// is. Takes until everybody is there whom it takes, and says in the log for whom it waits.
///
/// # Errors
/// `Removed`, `Config`; `Failed` when the cluster refuses this node or the disk fails.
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
            Next::Take(number, known) => break (number, known),
            Next::Join(addrs) => match join(book, addrs).await? {
                Ok(joined) => break joined,
                Err(why) => why,
            },
            Next::Wait(why) => why,
            Next::Removed(node) => return Err(MdsError::Removed { node, dir: dir.path("") }),
            Next::Hopeless(problems) => {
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
    let (kept, place) = (known.clone(), dir.clone());
    let written = ogee_common::sim::spawn_blocking(move || {
        kept.store(&place).map_err(MdsError::at(MdsErrorStage::Identity))?;
        identity.become_member(&place, number)
    });
    let identity = written.await.map_err(MdsError::at(MdsErrorStage::Identity))??;
    Ok(book_of(&identity, dir, config, network, known))
}

async fn ask(book: &NodeBook, config: &MdsConfig) -> Vec<(PeerConfig, Meeting)> {
    let own = &book.own;
    let others = config
        .nodes()
        .into_iter()
        .filter(|p| p.addr != own.addr && (p.id == 0 || p.id != own.configured));
    join_all(
        others.map(|peer| async move { (peer.clone(), book.callers.meet(peer.addr, own).await) }),
    )
    .await
}

/// Gets a number from the cluster; or why not yet.
async fn join(
    book: &NodeBook,
    addrs: BTreeSet<SocketAddr>,
) -> Result<Result<(u32, Known), String>, MdsError> {
    let node = MdsNode { id: 0, ..book.own.message() };
    let request = JoinMdsRequest { cluster: book.own.cluster.clone(), node: Some(node) };
    match book.callers.join(addrs, &request).await {
        Ok(reply) => Ok(Ok((reply.id, Known { founding: false, nodes: roster_of(&reply.nodes) }))),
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
    fn met(n: u8, founding: bool, nodes: &Roster) -> Meeting {
        let own = MdsNode {
            id: n.into(),
            addr: row(n).addr,
            instance: vec![n; 16].into(),
            removed: false,
        };
        let nodes = messages(nodes);
        Meeting::Met(Box::new(MeetMdsReply {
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

    fn decide(node: u8, config: &MdsConfig, answers: &[(u32, Meeting)]) -> Next {
        let peer = |id: u32| config.peers.iter().find(|p| p.id == id).expect("a peer").clone();
        let answers: Vec<_> = answers.iter().map(|(id, m)| (peer(*id), m.clone())).collect();
        next(&own(node), config, &answers)
    }

    #[test]
    fn the_first_node_forms_the_cluster_when_all_are_there_and_new() {
        let (none, all) = (Roster::new(), roster(&[1, 2, 3]));
        let (first, second) = (config(1, &[1, 2, 3]), config(2, &[1, 2, 3]));
        let formed = Known { founding: true, nodes: all.clone() };
        let new = |n| (u32::from(n), met(n, false, &none));
        assert_eq!(decide(1, &first, &[new(2), new(3)]), Next::Take(1, formed.clone()));
        assert!(
            matches!(decide(1, &first, &[new(2), (3, Meeting::Silent)]), Next::Wait(why) if why.contains("127.0.0.1:3"))
        );
        assert!(
            matches!(decide(1, &first, &[new(2), (3, met(2, false, &none))]), Next::Wait(why) if why.contains("node 2, not 3"))
        );
        assert!(
            matches!(decide(2, &second, &[new(1), new(3)]), Next::Wait(why) if why.contains("127.0.0.1:1"))
        );
        assert_eq!(
            decide(2, &second, &[(1, met(1, true, &all)), (3, Meeting::Silent)]),
            Next::Take(2, formed)
        );
        let alone = config(1, &[]);
        assert!(
            matches!(decide(1, &alone, &[]), Next::Take(1, Known { founding: true, nodes }) if nodes.len() == 1)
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
                &[(1, Meeting::Silent), (2, met(2, founding, &formed))],
            );
            let there = ["127.0.0.1:1", "127.0.0.1:2"].map(|a| a.parse().expect("address"));
            assert_eq!(told, Next::Join(there.into()));
        }
        // The first node too, which would form a cluster otherwise.
        formed.entry(1).and_modify(|r| r.instance = [11; 16]);
        assert!(matches!(
            decide(
                1,
                &config(1, &[1, 2, 3]),
                &[(2, met(2, false, &formed)), (3, met(3, false, &Roster::new()))]
            ),
            Next::Join(_)
        ));
    }

    #[test]
    fn a_node_that_joined_and_crashed_finds_its_number_again() {
        let mut nodes = roster(&[1]);
        nodes.insert(4, row(9));
        let joins = config(0, &[1]);
        let joined = Known { founding: false, nodes: nodes.clone() };
        assert_eq!(decide(9, &joins, &[(1, met(1, false, &nodes))]), Next::Take(4, joined));
        nodes.entry(4).and_modify(|r| r.removed = true);
        assert_eq!(decide(9, &joins, &[(1, met(1, false, &nodes))]), Next::Removed(4));
        assert!(matches!(decide(9, &joins, &[(1, met(1, false, &Roster::new()))]), Next::Wait(_)));
        let even = config(1, &[1, 2]);
        assert_eq!(
            decide(1, &even, &[(2, met(2, false, &Roster::new()))]),
            Next::Hopeless(vec![ConfigProblem::PeerCount(2)])
        );
    }
}
