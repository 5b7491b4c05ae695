//! [`RosterStore`]: this node's durable record of the MDS nodes and their addresses.
//!
//! The `roster` file in the data directory holds the magic `OGEEMDSN`, version byte 1,
//! [`StoredRoster`] as postcard, and a CRC32C of all that. Invariants: [`RosterStore::known`]
//! returns only durable state, so after a cluster-wide power loss the voters find each other even
//! if they have not applied the rows. A connection names its target's instance, so it reaches the
//! intended data directory or fails.

use super::callers::Callers;
use super::own::{OwnLog, OwnNode};
use crate::error::DamagedRoster;
use ogee_common::checksum::crc32c;
use ogee_common::clock::{self, Instant};
use ogee_common::sim::{self, InjectedBug};
use ogee_disk::{DataDir, DiskError};
use ogee_jobs::Jobs;
use ogee_mds_machine::cluster::nodes::Roster;
use ogee_mds_machine::cluster::rows::MdsNodeRow;
use ogee_network::net::Address;
use ogee_proto::data::{PROTOCOL_MAX, PROTOCOL_MIN};
use ogee_proto::{BUILD_VERSION, feature_level, mds};
use ogee_raft::AddressBook;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

const NAME: &str = "roster";
const MAGIC: &[u8; 9] = b"OGEEMDSN\x01";
/// Maximum file size: enough for thousands of nodes, including removed ones.
const BYTES_MAX: u64 = 1 << 20;

/// The contents of the `roster` file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRoster {
    /// `nodes` lists the cluster's initial nodes. Cleared once the roster comes from the rows.
    pub(crate) initial: bool,
    /// By number, removed ones included.
    pub(crate) nodes: Roster,
}

impl StoredRoster {
    fn encode(&self) -> Vec<u8> {
        let mut bytes =
            postcard::to_extend(self, MAGIC.to_vec()).expect("plain data always encodes");
        let crc = crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Result<Self, DamagedRoster> {
        let (body, crc) = bytes.split_last_chunk().ok_or(DamagedRoster)?;
        if u32::from_le_bytes(*crc) != crc32c(body) {
            return Err(DamagedRoster);
        }
        postcard::from_bytes(body.strip_prefix(MAGIC).ok_or(DamagedRoster)?)
            .map_err(|_| DamagedRoster)
    }

    /// Writes the file. Blocks for two flushes.
    pub(crate) fn store(&self, dir: &DataDir) -> Result<(), DiskError> {
        dir.write_small(NAME, &self.encode())
    }

    /// Reads the file; `None` when there is none.
    pub(crate) fn load(
        dir: &DataDir,
    ) -> Result<Option<Self>, Box<dyn std::error::Error + Send + Sync>> {
        dir.read_small(NAME, BYTES_MAX)?.map(|bytes| Ok(Self::decode(&bytes)?)).transpose()
    }
}

/// Whether `known` contains every entry of `rows`.
pub(crate) fn covers(known: &Roster, rows: &Roster) -> bool {
    rows.iter().all(|(node, row)| known.get(node) == Some(row))
}

/// Parses the nodes in a message. Skips those with a malformed instance.
pub(crate) fn roster_of(nodes: &[mds::MdsNode]) -> Roster {
    let row = |n: &mds::MdsNode| {
        let instance = n.instance[..].try_into().ok()?;
        Some((n.id, MdsNodeRow { addr: n.addr.clone(), instance, removed: n.removed }))
    };
    nodes.iter().filter_map(row).collect()
}

pub(crate) fn messages(roster: &Roster) -> Vec<mds::MdsNode> {
    let node = |(id, row): (&u32, &MdsNodeRow)| mds::MdsNode {
        id: *id,
        addr: row.addr.clone(),
        instance: bytes::Bytes::copy_from_slice(&row.instance),
        removed: row.removed,
    };
    roster.iter().map(node).collect()
}

/// The cluster id for Raft connections: the FNV-1a hash of the cluster's name and the target's
/// instance.
pub(crate) fn link_identity(cluster: &str, instance: &[u8; 16]) -> [u8; 16] {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let instance: &[u8] = if sim::injected(InjectedBug::EmptyVoter) { &[] } else { instance };
    let bytes = cluster.bytes().chain(instance.iter().copied());
    bytes.fold(OFFSET, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME)).to_be_bytes()
}

#[derive(Debug, Default)]
struct RosterState {
    known: StoredRoster,
    /// Addresses that nodes reported themselves and that are newer than `known`.
    found: BTreeMap<u32, SocketAddr>,
    /// Nodes that peers know but the local rows do not yet. A voter needs these if it lost power
    /// after it received a membership change but before it applied the join.
    heard: Roster,
    /// Removed nodes that have left the Raft group. No node connects to them any more.
    gone: BTreeSet<u32>,
    /// When a leader last probed this node, or this node last confirmed its leadership.
    met: Option<Instant>,
    /// An unknown caller that is a member of a cluster with the same name.
    unknown_node: Option<mds::MdsNode>,
    /// The last such caller that leads, and when it called.
    other_leader: Option<(mds::MdsNode, Instant)>,
}

impl RosterState {
    fn row(&self, node: u32) -> Option<&MdsNodeRow> {
        self.known.nodes.get(&node).or_else(|| self.heard.get(&node))
    }
}

#[derive(Debug)]
pub(crate) struct RosterStore {
    pub(crate) own: OwnNode,
    /// Addresses from the configuration, in case no known node answers.
    configured: Vec<Address>,
    pub(crate) callers: Callers,
    /// This node's background jobs. Its answers to the leader's probes name those that fail.
    pub(crate) jobs: Jobs,
    /// `None` until this node is a member.
    pub(crate) log: Option<OwnLog>,
    /// The file system of its data folder, as [`crate::reserve`] last measured it.
    pub(crate) disk: Mutex<Option<mds::MdsDisk>>,
    dir: Option<DataDir>,
    state: RwLock<RosterState>,
}

impl RosterStore {
    /// `known` must already be durable. Without `dir`, nothing is persisted.
    pub(crate) fn new(
        own: OwnNode,
        configured: Vec<Address>,
        callers: Callers,
        dir: Option<DataDir>,
        known: StoredRoster,
    ) -> Self {
        let state = RosterState { known, ..RosterState::default() };
        Self {
            own,
            configured,
            callers,
            jobs: Jobs::default(),
            log: None,
            disk: Mutex::default(),
            dir,
            state: RwLock::new(state),
        }
    }

    /// Whether this node's data folder lies on dm-crypt.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.dir.as_ref().is_some_and(DataDir::is_encrypted)
    }

    /// The durable roster.
    pub(crate) fn known(&self) -> StoredRoster {
        self.state.read().known.clone()
    }

    /// Persists the roster from the rows, then adopts it. Returns whether it changed.
    ///
    /// After a restart the rows date from the last checkpoint until a leader is elected. Node rows
    /// are never deleted, so rows that lack a known node are stale and are ignored. With them this
    /// node might not find the peers that it needs for that election.
    pub(crate) async fn keep(&self, nodes: &Roster) -> Result<bool, DiskError> {
        let new = StoredRoster { initial: false, nodes: nodes.clone() };
        let is_news = |known: &StoredRoster| {
            *known != new
                && (known.initial || known.nodes.keys().all(|node| nodes.contains_key(node)))
        };
        if !is_news(&self.state.read().known) {
            return Ok(false);
        }
        if let Some(dir) = self.dir.clone() {
            let known = new.clone();
            // Treat a panic as a failed write. The caller retries.
            let written = ogee_common::sim::spawn_blocking(move || known.store(&dir)).await;
            let Ok(result) = written else { return Ok(false) };
            result?;
        }
        let mut state = self.state.write();
        state.heard.retain(|node, _| !nodes.contains_key(node));
        let old = std::mem::replace(&mut state.known, new);
        // Keep a self-reported address until the node's address in the rows changes.
        state.found.retain(|node, _| {
            old.nodes.get(node).map(|r| &r.addr) == nodes.get(node).map(|r| &r.addr)
        });
        Ok(true)
    }

    pub(crate) fn expel(&self, gone: BTreeSet<u32>) {
        self.state.write().gone = gone;
    }

    /// Removed nodes that are out of the group.
    pub(crate) fn gone(&self) -> BTreeSet<u32> {
        self.state.read().gone.clone()
    }

    /// Records a node's self-reported address, if its instance matches its number.
    pub(crate) fn learn(&self, node: &mds::MdsNode) {
        let state = &mut *self.state.write();
        if let Some(heard) = state.heard.get_mut(&node.id).filter(|row| row.is(node)) {
            heard.addr.clone_from(&node.addr);
        }
        let known = state.known.nodes.get(&node.id).filter(|row| row.is(node));
        let (Some(row), Ok(addr)) = (known, node.addr.parse()) else { return };
        if row.addr == node.addr {
            state.found.remove(&node.id)
        } else {
            state.found.insert(node.id, addr)
        };
    }

    /// Learns new nodes from a peer's roster. That roster must list this directory, which proves
    /// that the peer is in the same cluster.
    pub(crate) fn hear(&self, reply: &mds::MeetMdsReply) {
        let theirs = roster_of(&reply.nodes);
        let is_own = |row: &MdsNodeRow| {
            row.instance == self.own.instance && row.addr == self.own.addr.to_string()
        };
        if reply.member && !reply.initial && theirs.get(&self.own.number).is_some_and(is_own) {
            let state = &mut *self.state.write();
            let new = theirs.into_iter().filter(|(node, _)| !state.known.nodes.contains_key(node));
            state.heard.extend(new);
        }
    }

    /// The address of a member that called this node and is still unknown to it.
    pub(crate) fn unknown_node(&self) -> Option<Address> {
        let state = self.state.read();
        let unknown_node = state.unknown_node.as_ref()?;
        if state.row(unknown_node.id).is_some() { None } else { unknown_node.addr.parse().ok() }
    }

    /// Answers a peer's identity probe.
    pub(crate) fn meet(&self, r: &mds::MeetMdsRequest) -> mds::MeetMdsReply {
        if let Some(from) = &r.from {
            self.learn(from);
            if r.member && !self.knows(from) {
                let mut state = self.state.write();
                state.unknown_node = Some(from.clone());
                if r.leads {
                    state.other_leader = Some((from.clone(), clock::now()));
                }
            }
        }
        // Count only the leader's probes. Other callers also probe removed nodes, and such a node
        // would then never check whether it is still a member.
        if r.leads {
            self.belongs();
        }
        let state = self.state.read();
        mds::MeetMdsReply {
            own: Some(self.own.message()),
            member: self.own.number != 0,
            initial: state.known.initial,
            nodes: messages(&state.known.nodes),
            gone: state.gone.iter().copied().collect(),
            version: BUILD_VERSION.to_owned(),
            level: feature_level(),
            protocol_min: PROTOCOL_MIN.into(),
            protocol_max: PROTOCOL_MAX.into(),
            broken_links: self.callers.network.broken_links(),
            lossy_links: self.callers.network.lossy_links(),
            unix_ms: ogee_common::clock::unix_ms(),
            encrypted: self.is_encrypted(),
            failing_jobs: self.jobs.failing(),
            log: self.log.as_ref().map(OwnLog::mark),
            disk: self.disk.lock().clone(),
        }
    }

    fn knows(&self, node: &mds::MdsNode) -> bool {
        self.state.read().known.nodes.get(&node.id).is_some_and(|row| row.is(node))
    }

    /// If this node is alone in its cluster, the address of a caller from another cluster with the
    /// same name. This happens when a wiped node has no peers configured.
    pub(crate) fn rival(&self) -> Option<String> {
        let unknown_node = {
            let state = self.state.read();
            state.unknown_node.clone().filter(|_| state.known.nodes.len() == 1)?
        };
        (!self.knows(&unknown_node)).then_some(unknown_node.addr)
    }

    /// The address of another MDS's leader that has recently probed this address for one of its own
    /// nodes.
    pub(crate) fn other_leader(&self) -> Option<String> {
        /// Longer than an election in the other MDS takes.
        const LATELY: Duration = Duration::from_secs(30);
        let (leader, at) = self.state.read().other_leader.clone()?;
        (at.elapsed() < LATELY && !self.knows(&leader)).then_some(leader.addr)
    }

    /// Notes that the peers still treat this node as a member.
    pub(crate) fn belongs(&self) {
        self.state.write().met = Some(clock::now());
    }

    /// Whether a leader probed this node, or this node led, within `limit`.
    pub(crate) fn was_met(&self, limit: Duration) -> bool {
        self.state.read().met.is_some_and(|at| at.elapsed() < limit)
    }

    /// The distinct addresses of all nodes that were not removed.
    pub(crate) fn addrs(&self) -> Vec<String> {
        let state = self.state.read();
        let mut addrs = vec![];
        for (_, row) in state.known.nodes.iter().filter(|(_, row)| !row.removed) {
            if !addrs.contains(&row.addr) {
                addrs.push(row.addr.clone());
            }
        }
        addrs
    }

    /// Every address at which a peer may listen.
    pub(crate) fn everywhere(&self) -> BTreeSet<Address> {
        let state = self.state.read();
        let known = state.known.nodes.values().filter_map(|row| row.addr.parse().ok());
        let found = state.found.values().copied().map(Address::Ip);
        let all = known.chain(found).chain(self.configured.iter().cloned());
        all.filter(|addr| *addr != Address::Ip(self.own.addr)).collect()
    }
}

impl AddressBook for RosterStore {
    fn addr(&self, process: u32) -> Option<SocketAddr> {
        let state = self.state.read();
        let row = state.row(process).filter(|_| !state.gone.contains(&process))?;
        state.found.get(&process).copied().or_else(|| row.addr.parse().ok())
    }

    fn identity(&self, process: u32) -> Option<[u8; 16]> {
        let state = self.state.read();
        Some(link_identity(&self.own.cluster, &state.row(process)?.instance))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use ogee_network::net::Network;

    pub(crate) fn row(n: u8) -> MdsNodeRow {
        MdsNodeRow { addr: format!("127.0.0.1:{n}"), instance: [n; 16], removed: false }
    }

    pub(crate) fn roster_store(own: u8, nodes: &[u8]) -> RosterStore {
        let addr = SocketAddr::from(([127, 0, 0, 1], own.into()));
        let own = OwnNode {
            number: own.into(),
            configured: own.into(),
            instance: [own; 16],
            addr,
            cluster: "dev".into(),
        };
        let nodes = nodes.iter().map(|n| (u32::from(*n), row(*n))).collect();
        RosterStore::new(
            own,
            vec![],
            Callers::new(Network::default()),
            None,
            StoredRoster { initial: true, nodes },
        )
    }

    #[test]
    fn clusters_of_other_names_are_outsiders() {
        assert_eq!(hex::encode(link_identity("a", &[1; 16])), "4d03c3afe48b331c7d5b63e93878e214");
        assert_ne!(link_identity("a", &[1; 16]), link_identity("b", &[1; 16]));
        assert_ne!(link_identity("a", &[1; 16]), link_identity("a", &[2; 16]));
    }

    #[test]
    fn a_roster_survives_and_damage_is_found() {
        let known = StoredRoster { initial: true, nodes: Roster::from([(1, row(1))]) };
        let bytes = known.encode();
        let hex = hex::encode(&bytes);
        assert_eq!(
            hex[..68],
            *"4f4745454d44534e01010101 0b3132372e302e302e313a31 01010101010101010101"
                .replace(' ', "")
        );
        assert_eq!(StoredRoster::decode(&bytes), Ok(known));
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            assert_eq!(StoredRoster::decode(&bad), Err(DamagedRoster));
            assert_eq!(StoredRoster::decode(&bytes[..at]), Err(DamagedRoster));
        }
    }

    #[test]
    fn a_lone_node_notices_the_cluster_that_it_belonged_to() {
        let asks = |from: u8, member| mds::MeetMdsRequest {
            leads: false,
            cluster: "dev".into(),
            from: Some(roster_store(from, &[]).own.message()),
            member,
        };
        let alone = roster_store(1, &[1]);
        alone.meet(&asks(2, false));
        assert_eq!(alone.rival(), None, "it wants to join");
        alone.meet(&asks(2, true));
        assert_eq!(alone.rival().as_deref(), Some("127.0.0.1:2"));
        let three = roster_store(1, &[1, 2, 3]);
        three.meet(&asks(2, true));
        three.meet(&asks(4, true));
        assert_eq!(three.rival(), None, "the rows may come later than the node");
    }

    #[tokio::test]
    async fn a_new_voter_is_found_before_the_rows_know_it() {
        let roster_store = roster_store(1, &[1, 2]);
        let of = |nodes: &[u8]| mds::MeetMdsReply {
            member: true,
            nodes: messages(&nodes.iter().map(|n| (u32::from(*n), row(*n))).collect()),
            ..Default::default()
        };
        roster_store.meet(&mds::MeetMdsRequest {
            leads: false,
            cluster: "dev".into(),
            from: Some(self::roster_store(4, &[]).own.message()),
            member: true,
        });
        assert_eq!(roster_store.unknown_node().map(|addr| addr.port()), Some(4));
        roster_store.hear(&of(&[2, 4]));
        assert_eq!(
            roster_store.addr(4),
            None,
            "whoever does not know this node is of another cluster"
        );
        roster_store.hear(&of(&[1, 2, 4]));
        assert_eq!(
            (roster_store.addr(4).map(|addr| addr.port()), roster_store.unknown_node()),
            (Some(4), None)
        );
        assert_eq!(roster_store.identity(4), Some(link_identity("dev", &[4; 16])));
        assert_eq!(
            roster_store.known().nodes.len(),
            2,
            "what is told to others is what the rows say"
        );
        roster_store.keep(&roster_store.known().nodes).await.expect("kept");
        assert!(roster_store.addr(4).is_some());
    }

    #[tokio::test]
    async fn rows_from_before_a_loss_of_power_take_no_node_away() {
        let roster_store = roster_store(1, &[1, 2]);
        let three: Roster = [1, 2, 3].into_iter().map(|n| (u32::from(n), row(n))).collect();
        assert!(roster_store.keep(&three).await.expect("kept"));
        let older: Roster = [1, 2].into_iter().map(|n| (u32::from(n), row(n))).collect();
        assert!(!roster_store.keep(&older).await.expect("no news"));
        assert!(
            roster_store.addr(3).is_some()
                && covers(&roster_store.known().nodes, &older)
                && !covers(&older, &three)
        );
    }

    #[tokio::test]
    async fn a_node_is_reached_where_it_says_it_listens_until_the_rows_know_better() {
        let roster_store = roster_store(1, &[1, 2, 3]);
        let at = |n: u32| roster_store.addr(n).map(|addr| addr.port());
        let moved = |instance: u8| mds::MdsNode {
            id: 2,
            addr: "127.0.0.1:20".into(),
            instance: vec![instance; 16].into(),
            removed: false,
        };
        roster_store.learn(&moved(9));
        assert_eq!(at(2), Some(2), "another data directory under its number");
        roster_store.learn(&moved(2));
        assert_eq!((at(2), at(3), at(4)), (Some(20), Some(3), None));
        let mut rows = roster_store.known().nodes;
        rows.entry(3).and_modify(|r| r.removed = true);
        assert!(roster_store.keep(&rows).await.expect("kept"));
        assert!(!roster_store.keep(&rows).await.expect("nothing new"));
        assert_eq!(
            (at(2), at(3)),
            (Some(20), Some(3)),
            "it may be needed until it is out of the group"
        );
        roster_store.expel(BTreeSet::from([3]));
        rows.entry(2).and_modify(|r| r.addr = "127.0.0.1:21".into());
        roster_store.keep(&rows).await.expect("kept");
        assert_eq!((at(2), at(3)), (Some(21), None));
        assert_eq!(roster_store.addrs(), ["127.0.0.1:1", "127.0.0.1:21"]);
    }
}
