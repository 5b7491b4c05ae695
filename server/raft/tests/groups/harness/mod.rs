//! Several Raft processes in one test: real logs, an in-memory network and virtual time.

#![allow(unreachable_pub)]

pub mod bypass;
pub mod machine;
mod time;

use bypass::FileBypass;
use bytes::Bytes;
use machine::{Disk, Machine, Parts, Watched};
use ogee_common::id::{ReplicaId, Term};
use ogee_disk::{DataDir, FaultPlan, LogEngine};
use ogee_network::link::{self, Handler, Responder};
use ogee_network::net::{self, Network};
use ogee_proto::data::{Frame, Opcode, Role, Status};
use ogee_raft::{
    AddressBook, Identity, Members, PeerConnection, Proposed, RaftError, RaftGroup, RaftProcess,
    RaftTuning, Restart, Wal, WalOptions,
};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use time::{Hang, VirtualProcess};
use tokio::sync::Notify;

pub use time::{ELECTION_MESSAGES, STEP, VirtualInstant, advance, now, wait};

pub const CLUSTER: [u8; 16] = *b"raft test clustr";

/// Addresses and partitions.
#[derive(Default)]
pub struct Net {
    addrs: Mutex<HashMap<u32, SocketAddr>>,
    blocked: Mutex<HashSet<(u32, u32)>>,
    /// Blocked requests. Dropping one would answer it.
    swallowed: Mutex<Vec<Responder>>,
    /// This process loses each connection that carries entries, and can open no new one.
    pub firewalled: AtomicU32,
    pub frames: AtomicU64,
    pub connections: AtomicU64,
    /// Each attempt to connect looks the address up twice.
    pub lookups: AtomicU64,
}

impl Net {
    /// Nothing from `from` reaches `to` any more.
    pub fn cut(&self, from: u32, to: u32) {
        self.blocked.lock().expect("lock").insert((from, to));
    }

    pub fn isolate(&self, process: u32, others: impl IntoIterator<Item = u32>) {
        for other in others {
            self.cut(process, other);
            self.cut(other, process);
        }
    }

    pub fn heal(&self) {
        self.blocked.lock().expect("lock").clear();
        self.swallowed.lock().expect("lock").clear();
    }
}

impl AddressBook for Net {
    fn addr(&self, process: u32) -> Option<SocketAddr> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        self.addrs.lock().expect("lock").get(&process).copied()
    }
}

struct Filter {
    net: Arc<Net>,
    inner: PeerConnection,
    from: u32,
    to: u32,
    reset: Arc<Notify>,
}

impl Handler for Filter {
    fn handle(&self, frame: Frame, responder: Responder) {
        self.net.frames.fetch_add(1, Ordering::Relaxed);
        let has_entries = frame.header.opcode == Opcode::RaftAppend && !frame.payload().is_empty();
        if has_entries && self.net.firewalled.load(Ordering::Relaxed) == self.from {
            self.reset.notify_one();
        } else if self.net.blocked.lock().expect("lock").contains(&(self.from, self.to)) {
            self.net.swallowed.lock().expect("lock").push(responder);
        } else {
            self.inner.handle(frame, responder);
        }
    }

    fn closed(&self) {
        self.inner.closed();
    }
}

/// One process.
pub struct Node {
    pub process: u32,
    pub raft: Arc<RaftProcess>,
    pub wal: Wal,
    pub groups: BTreeMap<u64, RaftGroup>,
    pub watched: BTreeMap<u64, Arc<Watched>>,
    host: Rc<VirtualProcess>,
}

impl Node {
    /// Runs a future on the node's own runtime.
    pub fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        self.host.run(future)
    }

    /// Proposes a command without waiting for its outcome. No time passes.
    pub fn submit(
        &self,
        group: u64,
        command: Bytes,
    ) -> tokio::task::JoinHandle<Result<Proposed, RaftError>> {
        let _inside = self.host.runtime.enter();
        tokio::spawn(self.group(group).propose(command, None))
    }

    /// [`RaftGroup::needs_full_follower`] on the node's own clock. No time passes.
    pub fn needs_full_follower(&self, group: u64) -> bool {
        let _inside = self.host.runtime.enter();
        self.group(group).needs_full_follower()
    }

    pub fn group(&self, group: u64) -> RaftGroup {
        self.groups[&group].clone()
    }

    pub fn propose(
        &self,
        group: u64,
        command: &[u8],
        term: Option<Term>,
    ) -> Result<Proposed, RaftError> {
        let group = self.group(group);
        let command = Bytes::copy_from_slice(command);
        self.run(async move { group.propose(command, term).await })
    }

    pub fn read(&self, group: u64) -> Result<Term, RaftError> {
        let group = self.group(group);
        self.run(async move { group.read_barrier().await })
    }

    pub fn checkpoint(&self, group: u64) -> Result<(), RaftError> {
        let group = self.group(group);
        self.run(async move { group.checkpoint().await })
    }

    pub fn commands(&self, group: u64) -> Vec<Bytes> {
        self.watched[&group].commands()
    }

    pub fn hang(&self) -> Hang {
        self.host.hang()
    }
}

/// How a cluster is made.
#[derive(Clone)]
pub struct Setup {
    pub processes: u32,
    pub groups: Vec<u64>,
    pub tuning: RaftTuning,
    pub wal: WalOptions,
    /// Whether large commands bypass the log.
    pub has_bypass: bool,
    /// The id and manner in which the next process opens its replica, if not the usual ones.
    pub restart: Option<(ReplicaId, Restart)>,
}

impl Default for Setup {
    fn default() -> Self {
        let wal = WalOptions { segment_bytes: 8 << 20, ..WalOptions::default() };
        Self {
            processes: 3,
            groups: vec![1],
            tuning: RaftTuning::default(),
            wal,
            has_bypass: false,
            restart: None,
        }
    }
}

/// The cluster. Processes count from 1; the replica of group g in process p is g * 100 + p.
pub struct RaftHarness {
    pub setup: Setup,
    pub net: Arc<Net>,
    pub dirs: Vec<tempfile::TempDir>,
    pub disks: BTreeMap<u32, Arc<Disk>>,
    pub nodes: BTreeMap<u32, Node>,
    pub faults: Arc<FaultPlan>,
    /// The process whose disk asks the plan.
    pub faulty: u32,
}

pub fn replica(group: u64, process: u32) -> ReplicaId {
    ReplicaId(group * 100 + u64::from(process))
}

impl RaftHarness {
    /// Starts all processes and initializes all groups everywhere.
    pub fn start(setup: Setup) -> Self {
        let mut cluster = Self::prepare(setup);
        for process in cluster.all() {
            cluster.boot(process);
        }
        cluster.initialize();
        cluster
    }

    pub fn prepare(setup: Setup) -> Self {
        ogee_test_network::use_memory_network();
        let dirs = (0..setup.processes)
            .map(|_| tempfile::tempdir().expect("temporary directory"))
            .collect();
        let net = Arc::default();
        let nodes = BTreeMap::new();
        let faults = FaultPlan::new();
        let disks = (1..=setup.processes).map(|process| (process, Arc::default())).collect();
        Self { setup, net, dirs, disks, nodes, faults, faulty: 0 }
    }

    pub fn all(&self) -> Vec<u32> {
        (1..=self.setup.processes).collect()
    }

    pub fn members(&self, group: u64) -> Members {
        self.all().into_iter().map(|p| (replica(group, p), p)).collect()
    }

    pub fn initialize(&self) {
        for node in self.nodes.values() {
            for (id, group) in &node.groups {
                let group = group.clone();
                let members = self.members(*id);
                node.run(async move { group.initialize(members).await }).expect("initialize");
            }
        }
    }

    /// Starts a process on its directory.
    pub fn boot(&mut self, process: u32) {
        let dir = self.dirs[process as usize - 1].path().to_owned();
        let disk = self.disks[&process].clone();
        let faults = (process == self.faulty).then(|| self.faults.clone());
        let net = self.net.clone();
        let setup = self.setup.clone();
        self.setup.restart = None;
        let host = VirtualProcess::start(process);
        let (raft, wal, groups, watched) =
            host.run(start_node(process, dir, disk, faults, net, setup));
        self.nodes.insert(process, Node { process, raft, wal, groups, watched, host });
    }

    /// Crashes a process.
    pub fn kill(&mut self, process: u32) {
        drop(self.nodes.remove(&process));
    }

    /// The one that leads `group` and serves reads.
    pub fn leader(&self, group: u64) -> u32 {
        self.leader_among(group, &self.nodes.keys().copied().collect::<Vec<_>>())
    }

    pub fn leader_among(&self, group: u64, processes: &[u32]) -> u32 {
        let mut found = 0;
        wait("a leader", || {
            found = processes
                .iter()
                .copied()
                .find(|p| {
                    self.nodes
                        .get(p)
                        .is_some_and(|n| n.group(group).is_leader() && n.read(group).is_ok())
                })
                .unwrap_or(0);
            found != 0
        });
        found
    }

    pub fn node(&self, process: u32) -> &Node {
        &self.nodes[&process]
    }

    /// Waits until every running replica of `group` holds exactly `expected`.
    pub fn converged(&self, group: u64, expected: &[Bytes]) {
        wait("all replicas to hold the same", || {
            self.nodes.values().all(|n| n.commands(group) == expected)
        });
    }
}

impl Drop for RaftHarness {
    fn drop(&mut self) {
        // A responder that is kept keeps its connection's queue.
        self.net.heal();
        self.nodes.clear();
    }
}

type NodeParts = (Arc<RaftProcess>, Wal, BTreeMap<u64, RaftGroup>, BTreeMap<u64, Arc<Watched>>);

/// What process `process` says of itself.
fn identity(process: u32) -> Identity {
    Identity { process, role: Role::Chunkserver, cluster: CLUSTER, network: Network::default() }
}

async fn start_node(
    process: u32,
    dir: std::path::PathBuf,
    disk: Arc<Disk>,
    faults: Option<Arc<FaultPlan>>,
    net: Arc<Net>,
    setup: Setup,
) -> NodeParts {
    let data = DataDir::open_with_faults(&dir, faults).expect("data directory");
    // A paused clock would not wait for io_uring.
    let options = WalOptions { engine: LogEngine::Blocking, ..setup.wal };
    let wal = Wal::open(&data, "wal", options).await.expect("log");
    let book: Arc<dyn AddressBook> = net.clone();
    let raft = RaftProcess::new(identity(process), wal.clone(), book, setup.tuning);
    let mut groups = BTreeMap::new();
    let mut watched = BTreeMap::new();
    for group in setup.groups {
        let seen = Arc::new(Watched::default());
        let bypass = setup.has_bypass.then(|| {
            Arc::new(FileBypass { dir: dir.join(format!("bypass-{group}")), watched: seen.clone() })
        });
        let machine = Machine {
            watched: seen.clone(),
            file: dir.join(format!("checkpoint-{group}")),
            disk: disk.clone(),
            bypass,
        };
        let fetch = Arc::new(Parts(seen.clone()));
        let (id, how) = setup.restart.unwrap_or((replica(group, process), Restart::Normal));
        let opened = raft.restart_group(group, id, machine, fetch, how).await.expect("open group");
        groups.insert(group, opened);
        watched.insert(group, seen);
    }
    let addr = ogee_test_network::new_address();
    let listener = net::listen(addr).await.expect("listen");
    net.addrs.lock().expect("lock").insert(process, addr);
    tokio::spawn(serve(listener, process, net, raft.clone()));
    (raft, wal, groups, watched)
}

async fn serve(listener: net::Listener, process: u32, net: Arc<Net>, raft: Arc<RaftProcess>) {
    loop {
        let accepted = net::accept(&listener).await.expect("accept");
        let stream = Network::default().admit(accepted).await.expect("a plain connection");
        net.connections.fetch_add(1, Ordering::Relaxed);
        let net = net.clone();
        let raft = raft.clone();
        let reset = Arc::new(Notify::new());
        let on_reset = reset.clone();
        let serving = link::serve(stream, process, move |hello| {
            if net.firewalled.load(Ordering::Relaxed) == hello.process {
                return Err(Status::NotReady);
            }
            assert_eq!((hello.target, hello.cluster), (process, CLUSTER));
            let inner = PeerConnection::new(raft, hello.process);
            Ok(Filter { net, inner, from: hello.process, to: process, reset })
        });
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = on_reset.notified() => {}
                _ = serving => {}
            }
        });
    }
}

/// Proposes commands to group 1, one after the other.
pub fn propose_all(cluster: &RaftHarness, leader: u32, commands: &[Bytes]) {
    for command in commands {
        cluster.node(leader).propose(1, command, None).expect("acknowledged");
    }
}

pub fn numbered(range: std::ops::Range<u32>) -> Vec<Bytes> {
    range.map(|i| Bytes::from(format!("command {i}"))).collect()
}

/// Logs of a test, with `RUST_LOG`.
pub fn logs() {
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
}
