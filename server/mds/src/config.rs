//! [`MdsConfig`]: the TOML configuration of one MDS node. Unknown keys are errors.
//!
//! Invariant: a configuration that passes [`MdsConfig::validate`] can be run. Validation reports
//! all problems at once, so that the operator edits the file only once. Raft timings are not
//! configurable, because only one set of values is tested.

use ogee_common::limits::{
    COPYSETS_PER_CHUNKSERVER_LIMIT, COPYSETS_PER_CHUNKSERVER_MAX, MDS_NODES_MAX,
};
use ogee_common::name::{NameError, check_name};
use ogee_network::net::{Address, TlsConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Maximum number of initial nodes. Five survive two failures.
const INITIAL_NODES_MAX: usize = 5;

/// The lowest allowed `rebuild_after_seconds`. A shorter silence may just be a stall on a busy
/// machine.
const REBUILD_AFTER_SECONDS_MIN: u32 = 3;
/// The lowest allowed `takeover_seconds`. A client needs this long to notice that it is cut off
/// from the MDS, and to show through the chunkservers that it is alive.
const TAKEOVER_SECONDS_MIN: u32 = 5;

/// The configuration of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MdsConfig {
    /// This node's number among the initial nodes of a new cluster, from 1. Not needed to join an
    /// existing cluster, which assigns a number.
    #[serde(default)]
    pub node: u32,
    /// Name of the cluster, the same on all nodes: nodes of other clusters are refused.
    pub cluster: String,
    /// Absolute path of this node's data directory. Created if missing.
    pub data_dir: PathBuf,
    /// Where this node listens, for gRPC and for the other nodes' Raft: `host:port`.
    pub listen: Address,
    /// Lets a node start with an empty data directory: as an initial node, or with a new number if
    /// the cluster already exists. Safe to leave set. Default: false.
    #[serde(default)]
    pub bootstrap: bool,
    /// A file outside `data_dir`, in which this node keeps the addresses of all nodes for the
    /// programs of its host. If `data_dir` is lost, they count as `peers`. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes_file: Option<PathBuf>,
    /// Where to serve `GET /metrics` for Prometheus: `host:port`. By default, the cluster decides.
    /// The endpoint is unauthenticated and names the volumes that policies back up.
    #[serde(default)]
    pub metrics: Option<Address>,
    /// Seconds of silence after which the MDS marks a chunkserver out and rebuilds its replicas
    /// elsewhere, unless its host is in maintenance or at least half of its pool is down. Default:
    /// 600, at least 3. Planned restarts should be shorter than this.
    #[serde(default = "default_rebuild_after_seconds")]
    pub rebuild_after_seconds: u32,
    /// Maximum copysets per chunkserver. Default: 50, at most 1,024. Even idle copysets cost CPU.
    #[serde(default = "default_copysets_per_chunkserver_max")]
    pub copysets_per_chunkserver_max: u32,
    /// Hours for which the trash keeps deleted volumes and snapshots, and a volume's contents from
    /// before a rollback. Default: 24. With 0, deletion is immediate, except for volumes that have
    /// their own retention.
    #[serde(default = "default_trash_hours")]
    pub trash_hours: u32,
    /// Seconds for which the host of a VM or a claim must be silent before that may start
    /// elsewhere. Default: 60, at least 5. A restart of the host's daemon must take less.
    #[serde(default = "default_takeover_seconds")]
    pub takeover_seconds: u32,
    /// TLS with other hosts, for gRPC and for Raft; by default none. See [`TlsConfig`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsConfig>,
    /// For a new cluster: all initial nodes, including this node; the list must be the same on
    /// each. To join a cluster: some of its nodes. Empty for a single-node MDS.
    #[serde(default)]
    pub peers: Vec<PeerConfig>,
}

fn default_rebuild_after_seconds() -> u32 {
    600
}

fn default_copysets_per_chunkserver_max() -> u32 {
    COPYSETS_PER_CHUNKSERVER_MAX
}

fn default_takeover_seconds() -> u32 {
    60
}

fn default_trash_hours() -> u32 {
    24
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// A node of the MDS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerConfig {
    /// The node's number. Only used to form a cluster.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub id: u32,
    /// Where clients, chunkservers and the other nodes reach it.
    pub addr: Address,
}

/// Why a configuration was rejected.
pub type ConfigError = ogee_config::ConfigError<ConfigProblem>;

/// One wrong value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigProblem {
    /// Neither a node number nor peers are given.
    #[error("node: give a number from 1, or the nodes of a cluster to join as peers")]
    NodeZero,
    /// The cluster's name is malformed.
    #[error("cluster: {0}")]
    Cluster(NameError),
    /// A relative path.
    #[error("data_dir = {0:?}: give an absolute path")]
    RelativeDataDir(PathBuf),
    /// A relative path.
    #[error("tls.dir = {0:?}: give an absolute path")]
    RelativeTlsDir(PathBuf),
    /// Port 0, or a wildcard without peers that say how to reach this node.
    #[error("listen = {0}: give the address and port that others connect to")]
    Listen(Address),
    /// So short that a brief silence would trigger a rebuild.
    #[error("rebuild_after_seconds = {0}: at least {REBUILD_AFTER_SECONDS_MIN}")]
    RebuildAfter(u32),
    /// So short that a living guest could lose its disk.
    #[error("takeover_seconds = {0}: at least {TAKEOVER_SECONDS_MIN}")]
    TakeoverAfter(u32),
    /// Zero, or more than a heartbeat can report.
    #[error(
        "copysets_per_chunkserver_max = {0}: 1 to {COPYSETS_PER_CHUNKSERVER_LIMIT} are possible"
    )]
    CopysetsMax(u32),
    /// The number of nodes is too large, or is even and so adds no fault tolerance.
    #[error("peers: {0} nodes cannot form a cluster; 1, 3 or 5 can, and others join it then")]
    PeerCount(usize),
    /// A number is used twice, or is 0.
    #[error("peers: number {0} is 0 or used twice")]
    PeerId(u32),
    /// This node is not among the peers.
    #[error("peers: node {0} is missing")]
    OwnMissing(u32),
    /// An address is used twice, is a wildcard, or has port 0.
    #[error("peers: address {0} is used twice or is none that others can connect to")]
    PeerAddr(Address),
}

impl MdsConfig {
    /// Reads and validates a file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        ogee_config::load(path, Self::validate)
    }

    /// Validates the configuration. Returns all problems in one [`ConfigError::Invalid`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut problems = vec![];
        if self.node == 0 && self.peers.is_empty() {
            problems.push(ConfigProblem::NodeZero);
        }
        if let Err(e) = check_name(&self.cluster) {
            problems.push(ConfigProblem::Cluster(e));
        }
        if !self.data_dir.is_absolute() {
            problems.push(ConfigProblem::RelativeDataDir(self.data_dir.clone()));
        }
        if let Some(tls) = self.tls.as_ref().filter(|tls| !tls.dir.is_absolute()) {
            problems.push(ConfigProblem::RelativeTlsDir(tls.dir.clone()));
        }
        if self.rebuild_after_seconds < REBUILD_AFTER_SECONDS_MIN {
            problems.push(ConfigProblem::RebuildAfter(self.rebuild_after_seconds));
        }
        if self.takeover_seconds < TAKEOVER_SECONDS_MIN {
            problems.push(ConfigProblem::TakeoverAfter(self.takeover_seconds));
        }
        if !(1..=COPYSETS_PER_CHUNKSERVER_LIMIT).contains(&self.copysets_per_chunkserver_max) {
            problems.push(ConfigProblem::CopysetsMax(self.copysets_per_chunkserver_max));
        }
        let own = self.peers.iter().any(|p| p.id != 0 && p.id == self.node);
        if self.listen.port() == 0 || (!own && !self.listen.is_specific()) {
            problems.push(ConfigProblem::Listen(self.listen.clone()));
        }
        self.check_peers(&mut problems);
        if problems.is_empty() { Ok(()) } else { Err(ConfigError::Invalid(problems)) }
    }

    fn check_peers(&self, problems: &mut Vec<ConfigProblem>) {
        if self.peers.len() > MDS_NODES_MAX {
            problems.push(ConfigProblem::PeerCount(self.peers.len()));
        }
        let mut ids = BTreeSet::new();
        let mut addrs = BTreeSet::new();
        for peer in &self.peers {
            if peer.id != 0 && !ids.insert(peer.id) {
                problems.push(ConfigProblem::PeerId(peer.id));
            }
            if !peer.addr.is_specific() || !addrs.insert(&peer.addr) {
                problems.push(ConfigProblem::PeerAddr(peer.addr.clone()));
            }
        }
    }

    /// Why this configuration cannot form a cluster. It may still be able to join one.
    pub(crate) fn bootstrap_problems(&self) -> Vec<ConfigProblem> {
        let nodes = self.nodes();
        let mut problems = vec![];
        if nodes.len() > INITIAL_NODES_MAX || nodes.len().is_multiple_of(2) {
            problems.push(ConfigProblem::PeerCount(nodes.len()));
        }
        if nodes.iter().any(|p| p.id == 0) {
            problems.push(ConfigProblem::PeerId(0));
        }
        if nodes.iter().all(|p| p.id != self.node) {
            problems.push(ConfigProblem::OwnMissing(self.node));
        }
        problems
    }

    /// Where others reach this node.
    pub(crate) fn own_addr(&self) -> Address {
        let own = self.peers.iter().find(|p| p.id != 0 && p.id == self.node);
        own.map_or(&self.listen, |p| &p.addr).clone()
    }

    /// All nodes, this one included.
    pub(crate) fn nodes(&self) -> Vec<PeerConfig> {
        if self.peers.is_empty() {
            return vec![PeerConfig { id: self.node, addr: self.listen.clone() }];
        }
        self.peers.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        node = 1
        cluster = "dev"
        data_dir = "/var/lib/ogee/mds"
        listen = "0.0.0.0:7000"

        [[peers]]
        id = 1
        addr = "127.0.0.1:7000"
    "#;

    fn parse(text: &str) -> MdsConfig {
        toml::from_str(text).expect("a configuration")
    }

    fn problems(config: &MdsConfig) -> Vec<ConfigProblem> {
        match config.validate() {
            Err(ConfigError::Invalid(problems)) => problems,
            other => panic!("no problems but {other:?}"),
        }
    }

    #[test]
    fn a_good_file_is_accepted() {
        let config = parse(GOOD);
        config.validate().expect("valid");
        assert!(!config.bootstrap);
        let listen: Address = "127.0.0.1:7000".parse().expect("address");
        let alone = MdsConfig { peers: vec![], listen: listen.clone(), ..config };
        alone.validate().expect("valid");
        assert_eq!(alone.nodes(), vec![PeerConfig { id: 1, addr: listen }]);
    }

    #[test]
    fn files_are_read_and_checked() {
        let dir = tempfile::tempdir().expect("temp dir");
        let path = dir.path().join("mds.toml");
        assert!(matches!(
            MdsConfig::load(&path),
            Err(ConfigError::Read(std::io::ErrorKind::NotFound))
        ));
        std::fs::write(&path, GOOD).expect("write");
        assert_eq!(MdsConfig::load(&path).expect("load"), parse(GOOD));
        std::fs::write(&path, GOOD.replace("node = 1", "node = 0")).expect("write");
        assert!(matches!(MdsConfig::load(&path), Err(ConfigError::Invalid(_))));
        for unknown in [format!("raft = 1\n{GOOD}"), format!("{GOOD}\nzone = 1")] {
            std::fs::write(&path, unknown).expect("write");
            assert!(matches!(MdsConfig::load(&path), Err(ConfigError::Syntax(_))));
        }
    }

    #[test]
    fn a_node_that_joins_names_the_others_and_needs_no_number() {
        let text =
            GOOD.replace("node = 1", "").replace("id = 1", "").replace("0.0.0.0", "10.0.0.9");
        let joins = parse(&text);
        joins.validate().expect("valid");
        assert_eq!(joins.own_addr(), joins.listen);
        assert_eq!(joins.bootstrap_problems(), [ConfigProblem::PeerId(0)]);
        assert_eq!(parse(GOOD).bootstrap_problems(), []);
        assert_eq!(parse(GOOD).own_addr(), parse(GOOD).peers[0].addr);
        let fourth = MdsConfig { node: 4, listen: joins.listen, ..parse(GOOD) };
        fourth.validate().expect("the others may be enough");
        assert_eq!(fourth.bootstrap_problems(), [ConfigProblem::OwnMissing(4)]);
    }

    #[test]
    fn every_problem_is_reported_at_once() {
        let any: Address = "0.0.0.0:0".parse().expect("address");
        let peer = PeerConfig { id: 2, addr: any.clone() };
        let node = 0;
        let data_dir = PathBuf::from("x");
        let bad = MdsConfig {
            node,
            cluster: "a b".into(),
            data_dir: data_dir.clone(),
            listen: any.clone(),
            peers: vec![peer.clone(), peer],
            copysets_per_chunkserver_max: 1025,
            ..parse(GOOD)
        };
        let expected = [
            ConfigProblem::Cluster(NameError::BadCharacter(' ')),
            ConfigProblem::RelativeDataDir(data_dir),
            ConfigProblem::CopysetsMax(1025),
            ConfigProblem::Listen(any.clone()),
            ConfigProblem::PeerAddr(any.clone()),
            ConfigProblem::PeerId(2),
            ConfigProblem::PeerAddr(any.clone()),
        ];
        assert_eq!(problems(&bad), expected.to_vec());
        assert_eq!(
            problems(&MdsConfig { node: 0, peers: vec![], ..parse(GOOD) })[0],
            ConfigProblem::NodeZero
        );
        let wildcard = MdsConfig { peers: vec![], ..parse(GOOD) };
        assert_eq!(problems(&wildcard), vec![ConfigProblem::Listen(wildcard.listen.clone())]);
    }
}
