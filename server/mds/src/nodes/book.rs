//! [`NodeBook`]: who the nodes of the MDS are and where they listen, as this node knows it durably.
//!
//! File `roster` in the data directory: magic `OGEEMDSN`, version byte 1, postcard of [`Known`],
//! CRC32C of everything before. Invariants: what [`NodeBook::known`] tells others is durable here,
//! so that after a loss of power in the whole cluster the voters find each other without the rows,
//! which they may not have applied yet; a connection names the instance of its target, so it
//! reaches the data directory that is meant or nobody.

use super::callers::Callers;
use crate::error::{MdsError, MdsErrorStage};
use crate::identity;
use crate::machine::nodes::Roster;
use crate::machine::row::MdsNodeRow;
use ogee_common::checksum::crc32c;
use ogee_common::clock::{self, Instant};
use ogee_common::sim::{self, Canary};
use ogee_disk::{DataDir, DiskError};
use ogee_proto::{BUILD_VERSION, FEATURE_LEVEL, mds};
use ogee_raft::AddressBook;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

const NAME: &str = "roster";
const MAGIC: &[u8; 9] = b"OGEEMDSN\x01";
/// Longest file: many thousand nodes, removed ones included.
const BYTES_MAX: u64 = 1 << 20;

/// This node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct OwnNode {
    /// Its number; 0: not a member yet.
    pub(crate) number: u32,
    /// The number in its configuration, under which it may form a cluster.
    pub(crate) configured: u32,
    /// Of its data directory.
    pub(crate) instance: [u8; 16],
    /// Where others reach it.
    pub(crate) addr: SocketAddr,
    /// Name of the cluster.
    pub(crate) cluster: String,
}

impl OwnNode {
    /// As it presents itself.
    pub(crate) fn message(&self) -> mds::MdsNode {
        let id = if self.number == 0 { self.configured } else { self.number };
        let instance = bytes::Bytes::copy_from_slice(&self.instance);
        mds::MdsNode { id, addr: self.addr.to_string(), instance, removed: false }
    }
}

/// The nodes, as far as one knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Known {
    /// The cluster is being formed of exactly these; later the rows say who there is.
    pub(crate) founding: bool,
    /// By number, removed ones included.
    pub(crate) nodes: Roster,
}

/// Why a roster file is of no use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the list of MDS nodes is damaged")]
pub(crate) struct DamagedRoster;

impl Known {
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

    /// Reads the file; `None` when there is none, as in the directory of an older build.
    pub(crate) fn load(
        dir: &DataDir,
    ) -> Result<Option<Self>, Box<dyn std::error::Error + Send + Sync>> {
        dir.read_small(NAME, BYTES_MAX)?.map(|bytes| Ok(Self::decode(&bytes)?)).transpose()
    }
}

/// Whether who knows these nodes knows all of `rows`.
pub(crate) fn covers(known: &Roster, rows: &Roster) -> bool {
    rows.iter().all(|(node, row)| known.get(node) == Some(row))
}

/// The nodes in a message; one with a malformed instance is nobody.
pub(crate) fn roster_of(nodes: &[mds::MdsNode]) -> Roster {
    let row = |n: &mds::MdsNode| {
        let instance = n.instance[..].try_into().ok()?;
        Some((n.id, MdsNodeRow { addr: n.addr.clone(), instance, removed: n.removed }))
    };
    nodes.iter().filter_map(row).collect()
}

/// The nodes as a message.
pub(crate) fn messages(roster: &Roster) -> Vec<mds::MdsNode> {
    let node = |(id, row): (&u32, &MdsNodeRow)| mds::MdsNode {
        id: *id,
        addr: row.addr.clone(),
        instance: bytes::Bytes::copy_from_slice(&row.instance),
        removed: row.removed,
    };
    roster.iter().map(node).collect()
}

/// What nodes name as the cluster when they connect to each other: the FNV-1a hash of its name and
/// of the instance of the one that is connected to. Directories of older builds have none.
pub(crate) fn link_identity(cluster: &str, instance: &[u8; 16]) -> [u8; 16] {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let instance: &[u8] =
        if *instance == [0; 16] || sim::planted(Canary::EmptyVoter) { &[] } else { instance };
    let bytes = cluster.bytes().chain(instance.iter().copied());
    bytes.fold(OFFSET, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME)).to_be_bytes()
}

#[derive(Debug)]
struct BookState {
    known: Known,
    /// Where a node said itself that it listens, if that is newer than `known`.
    found: BTreeMap<u32, SocketAddr>,
    /// Nodes that others know and the rows here do not yet. A voter may lose its power after it got
    /// a change of the group and before it applied who joined: then it finds the new one by this.
    heard: Roster,
    /// Removed nodes that are out of the Raft group: nobody talks to them any more.
    gone: BTreeSet<u32>,
    /// When another node last asked who this one is, or a majority followed it.
    met: Option<Instant>,
    /// A member of a cluster of this name that asked and is not known here.
    stranger: Option<mds::MdsNode>,
    /// The identity has the newest form.
    is_renewed: bool,
}

impl BookState {
    fn row(&self, node: u32) -> Option<&MdsNodeRow> {
        self.known.nodes.get(&node).or_else(|| self.heard.get(&node))
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct NodeBook {
    /// This node.
    pub(crate) own: OwnNode,
    /// Addresses of the configuration: where to ask when nobody else answers.
    configured: Vec<SocketAddr>,
    /// Calls to other nodes.
    pub(crate) callers: Callers,
    dir: Option<DataDir>,
    state: RwLock<BookState>,
}

impl NodeBook {
    /// The book of a node that knows this much, which is durable. Without a directory nothing is
    /// kept.
    pub(crate) fn new(
        own: OwnNode,
        configured: Vec<SocketAddr>,
        callers: Callers,
        dir: Option<DataDir>,
        known: Known,
    ) -> Self {
        let state = BookState {
            known,
            found: BTreeMap::new(),
            heard: Roster::new(),
            gone: BTreeSet::new(),
            met: None,
            stranger: None,
            is_renewed: false,
        };
        Self { own, configured, callers, dir, state: RwLock::new(state) }
    }

    fn read(&self) -> RwLockReadGuard<'_, BookState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, BookState> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// What is known durably.
    pub(crate) fn known(&self) -> Known {
        self.read().known.clone()
    }

    /// Takes over what the rows say, once it is durable here. `true`: it was news.
    ///
    /// After a start the rows are those of the last checkpoint, until a leader says what was
    /// committed since. Rows of nodes never go: so rows that lack one are older than what is known,
    /// and a node that believed them would not find the others that have to elect that leader.
    pub(crate) async fn keep(&self, nodes: &Roster) -> Result<bool, DiskError> {
        let new = Known { founding: false, nodes: nodes.clone() };
        let is_news = |known: &Known| {
            *known != new
                && (known.founding || known.nodes.keys().all(|node| nodes.contains_key(node)))
        };
        if !is_news(&self.read().known) {
            return Ok(false);
        }
        if let Some(dir) = self.dir.clone() {
            let known = new.clone();
            // A panic of the writer counts as nothing written; it is tried again.
            let written = ogee_common::sim::spawn_blocking(move || known.store(&dir)).await;
            let Ok(result) = written else { return Ok(false) };
            result?;
        }
        let mut state = self.write();
        state.heard.retain(|node, _| !nodes.contains_key(node));
        let old = std::mem::replace(&mut state.known, new);
        // Where a node was found counts until the rows say something new of it.
        state.found.retain(|node, _| {
            old.nodes.get(node).map(|r| &r.addr) == nodes.get(node).map(|r| &r.addr)
        });
        Ok(true)
    }

    /// Notes which removed nodes are out of the group.
    pub(crate) fn expel(&self, gone: BTreeSet<u32>) {
        self.write().gone = gone;
    }

    /// Removed nodes that are out of the group.
    pub(crate) fn gone(&self) -> BTreeSet<u32> {
        self.read().gone.clone()
    }

    /// A node says where it listens. It counts if it is the one that is known under its number.
    pub(crate) fn learn(&self, node: &mds::MdsNode) {
        let state = &mut *self.write();
        if let Some(heard) =
            state.heard.get_mut(&node.id).filter(|row| row.instance[..] == node.instance[..])
        {
            heard.addr.clone_from(&node.addr);
        }
        let known =
            state.known.nodes.get(&node.id).filter(|row| row.instance[..] == node.instance[..]);
        let (Some(row), Ok(addr)) = (known, node.addr.parse()) else { return };
        if row.addr == node.addr {
            state.found.remove(&node.id)
        } else {
            state.found.insert(node.id, addr)
        };
    }

    /// Takes note of nodes that only another one knows, if that is a member of the same cluster:
    /// then it knows this directory.
    pub(crate) fn hear(&self, reply: &mds::MeetMdsReply) {
        let theirs = roster_of(&reply.nodes);
        let is_own = |row: &MdsNodeRow| {
            row.instance == self.own.instance && row.addr == self.own.addr.to_string()
        };
        if reply.member && !reply.founding && theirs.get(&self.own.number).is_some_and(is_own) {
            let state = &mut *self.write();
            state.heard.extend(
                theirs.into_iter().filter(|(node, _)| !state.known.nodes.contains_key(node)),
            );
        }
    }

    /// Where a member listens that asked, and of whom nothing is known here.
    pub(crate) fn stranger(&self) -> Option<SocketAddr> {
        let state = self.read();
        let stranger = state.stranger.as_ref()?;
        let is_known =
            state.known.nodes.contains_key(&stranger.id) || state.heard.contains_key(&stranger.id);
        if is_known { None } else { stranger.addr.parse().ok() }
    }

    /// Answers another node that asks who this one is.
    pub(crate) fn meet(&self, r: &mds::MeetMdsRequest) -> mds::MeetMdsReply {
        if let Some(from) = &r.from {
            self.learn(from);
            if r.member && !self.knows(from) {
                self.write().stranger = Some(from.clone());
            }
        }
        self.belongs();
        let state = self.read();
        mds::MeetMdsReply {
            own: Some(self.own.message()),
            member: self.own.number != 0,
            founding: state.known.founding,
            nodes: messages(&state.known.nodes),
            gone: state.gone.iter().copied().collect(),
            version: BUILD_VERSION.to_owned(),
            level: FEATURE_LEVEL,
        }
    }

    /// Keeps older builds from starting on this directory, once their time is over: they could not
    /// read its log.
    ///
    /// # Errors
    /// `Failed` when the identity cannot be written.
    pub(crate) async fn leave_older_builds(&self) -> Result<(), MdsError> {
        if self.own.instance != [0; 16] || self.write().is_renewed {
            return Ok(());
        }
        if let Some(dir) = self.dir.clone() {
            let renewed = ogee_common::sim::spawn_blocking(move || identity::renew(&dir)).await;
            renewed.map_err(MdsError::at(MdsErrorStage::Identity))??;
        }
        self.write().is_renewed = true;
        Ok(())
    }

    fn knows(&self, node: &mds::MdsNode) -> bool {
        self.read()
            .known
            .nodes
            .get(&node.id)
            .is_some_and(|row| row.instance[..] == node.instance[..])
    }

    /// Where a node listens that belongs to another cluster of this name, if this one is all alone
    /// in its own. Then this directory was emptied, and its configuration names nobody to ask.
    pub(crate) fn rival(&self) -> Option<String> {
        let stranger = {
            let state = self.read();
            state.stranger.clone().filter(|_| state.known.nodes.len() == 1)?
        };
        (!self.knows(&stranger)).then_some(stranger.addr)
    }

    /// The others take this node for one of theirs.
    pub(crate) fn belongs(&self) {
        self.write().met = Some(clock::now());
    }

    /// Whether another node has asked for this one within `limit`, or it led.
    pub(crate) fn was_met(&self, limit: Duration) -> bool {
        let met = self.read().met;
        met.is_some_and(|at| clock::now().saturating_duration_since(at) < limit)
    }

    /// Where nodes that were not removed listen, each address once.
    pub(crate) fn addrs(&self) -> Vec<String> {
        let state = self.read();
        let mut addrs = vec![];
        for (_, row) in state.known.nodes.iter().filter(|(_, row)| !row.removed) {
            if !addrs.contains(&row.addr) {
                addrs.push(row.addr.clone());
            }
        }
        addrs
    }

    /// Everywhere that another node may listen.
    pub(crate) fn everywhere(&self) -> BTreeSet<SocketAddr> {
        let state = self.read();
        let known = state.known.nodes.values().filter_map(|row| row.addr.parse().ok());
        let all = known.chain(state.found.values().copied()).chain(self.configured.iter().copied());
        all.filter(|addr| *addr != self.own.addr).collect()
    }
}

impl AddressBook for NodeBook {
    fn addr(&self, process: u32) -> Option<SocketAddr> {
        let state = self.read();
        let row = state.row(process).filter(|_| !state.gone.contains(&process))?;
        state.found.get(&process).copied().or_else(|| row.addr.parse().ok())
    }

    fn identity(&self, process: u32) -> Option<[u8; 16]> {
        let state = self.read();
        Some(link_identity(&self.own.cluster, &state.row(process)?.instance))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use ogee_proto::net::Network;

    pub(crate) fn row(n: u8) -> MdsNodeRow {
        MdsNodeRow { addr: format!("127.0.0.1:{n}"), instance: [n; 16], removed: false }
    }

    pub(crate) fn book(own: u8, nodes: &[u8]) -> NodeBook {
        let addr = SocketAddr::from(([127, 0, 0, 1], own.into()));
        let own = OwnNode {
            number: own.into(),
            configured: own.into(),
            instance: [own; 16],
            addr,
            cluster: "dev".into(),
        };
        let nodes = nodes.iter().map(|n| (u32::from(*n), row(*n))).collect();
        NodeBook::new(
            own,
            vec![],
            Callers::new(Network::default()),
            None,
            Known { founding: true, nodes },
        )
    }

    #[test]
    fn clusters_of_other_names_are_strangers() {
        // Reference values of FNV-1a with 128 bits; nodes of older builds use the same.
        let old = [0; 16];
        assert_eq!(
            link_identity("", &old),
            0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128.to_be_bytes()
        );
        assert_eq!(
            link_identity("a", &old),
            0xd228_cb69_6f1a_8caf_7891_2b70_4e4a_8964_u128.to_be_bytes()
        );
        assert_ne!(link_identity("a", &[1; 16]), link_identity("a", &[2; 16]));
    }

    #[test]
    fn a_roster_survives_and_damage_is_found() {
        let known = Known { founding: true, nodes: Roster::from([(1, row(1))]) };
        let bytes = known.encode();
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex[..68],
            *"4f4745454d44534e01010101 0b3132372e302e302e313a31 01010101010101010101"
                .replace(' ', "")
        );
        assert_eq!(Known::decode(&bytes), Ok(known));
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            assert_eq!(Known::decode(&bad), Err(DamagedRoster));
            assert_eq!(Known::decode(&bytes[..at]), Err(DamagedRoster));
        }
    }

    #[test]
    fn a_lone_node_notices_the_cluster_that_it_belonged_to() {
        let asks = |from: u8, member| mds::MeetMdsRequest {
            cluster: "dev".into(),
            from: Some(book(from, &[]).own.message()),
            member,
        };
        let alone = book(1, &[1]);
        alone.meet(&asks(2, false));
        assert_eq!(alone.rival(), None, "it wants to join");
        alone.meet(&asks(2, true));
        assert_eq!(alone.rival().as_deref(), Some("127.0.0.1:2"));
        let three = book(1, &[1, 2, 3]);
        three.meet(&asks(2, true));
        three.meet(&asks(4, true));
        assert_eq!(three.rival(), None, "the rows may come later than the node");
    }

    #[tokio::test]
    async fn a_new_voter_is_found_before_the_rows_know_it() {
        let book = book(1, &[1, 2]);
        let of = |nodes: &[u8]| mds::MeetMdsReply {
            member: true,
            nodes: messages(&nodes.iter().map(|n| (u32::from(*n), row(*n))).collect()),
            ..Default::default()
        };
        book.meet(&mds::MeetMdsRequest {
            cluster: "dev".into(),
            from: Some(self::book(4, &[]).own.message()),
            member: true,
        });
        assert_eq!(book.stranger().map(|addr| addr.port()), Some(4));
        book.hear(&of(&[2, 4]));
        assert_eq!(book.addr(4), None, "whoever does not know this node is of another cluster");
        book.hear(&of(&[1, 2, 4]));
        assert_eq!((book.addr(4).map(|addr| addr.port()), book.stranger()), (Some(4), None));
        assert_eq!(book.identity(4), Some(link_identity("dev", &[4; 16])));
        assert_eq!(book.known().nodes.len(), 2, "what is told to others is what the rows say");
        book.keep(&book.known().nodes).await.expect("kept");
        assert!(book.addr(4).is_some());
    }

    #[tokio::test]
    async fn rows_from_before_a_loss_of_power_take_no_node_away() {
        let book = book(1, &[1, 2]);
        let three: Roster = [1, 2, 3].into_iter().map(|n| (u32::from(n), row(n))).collect();
        assert!(book.keep(&three).await.expect("kept"));
        let older: Roster = [1, 2].into_iter().map(|n| (u32::from(n), row(n))).collect();
        assert!(!book.keep(&older).await.expect("no news"));
        assert!(
            book.addr(3).is_some()
                && covers(&book.known().nodes, &older)
                && !covers(&older, &three)
        );
    }

    #[tokio::test]
    async fn a_node_is_reached_where_it_says_it_listens_until_the_rows_know_better() {
        let book = book(1, &[1, 2, 3]);
        let at = |n: u32| book.addr(n).map(|addr| addr.port());
        let moved = |instance: u8| mds::MdsNode {
            id: 2,
            addr: "127.0.0.1:20".into(),
            instance: vec![instance; 16].into(),
            removed: false,
        };
        book.learn(&moved(9));
        assert_eq!(at(2), Some(2), "another data directory under its number");
        book.learn(&moved(2));
        assert_eq!((at(2), at(3), at(4)), (Some(20), Some(3), None));
        let mut rows = book.known().nodes;
        rows.entry(3).and_modify(|r| r.removed = true);
        assert!(book.keep(&rows).await.expect("kept"));
        assert!(!book.keep(&rows).await.expect("nothing new"));
        assert_eq!(
            (at(2), at(3)),
            (Some(20), Some(3)),
            "it may be needed until it is out of the group"
        );
        book.expel(BTreeSet::from([3]));
        rows.entry(2).and_modify(|r| r.addr = "127.0.0.1:21".into());
        book.keep(&rows).await.expect("kept");
        assert_eq!((at(2), at(3)), (Some(21), None));
        assert_eq!(book.addrs(), ["127.0.0.1:1", "127.0.0.1:21"]);
    }
}
