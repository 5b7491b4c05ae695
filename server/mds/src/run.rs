//! [`run()`]: starts, runs and stops one MDS node.
//!
//! | in the data directory | what |
//! | --- | --- |
//! | `identity` | node and cluster (`identity`) |
//! | `roster` | all nodes of the MDS and where they listen (`nodes::roster_store`) |
//! | `wal/` | the Raft log |
//! | `meta/` | the rows (RocksDB) |
//! | `ballast-run/`, `ballast-start/` | space for the day when the file system is full (`reserve`) |
//!
//! Invariants: the node serves nothing until it has verified that it owns the directory. It purges
//! the log only up to a checkpoint of the rows. A disk failure stops it. On shutdown it closes its
//! streams, takes a checkpoint and closes its log; killing it instead loses nothing. Everything
//! runs on the runtime that polls [`run()`], usually a current-thread one.

use crate::acceptor::Acceptor;
use crate::call::in_flight::LimitedCalls;
use crate::cluster::voting;
use crate::config::MdsConfig;
use crate::core::log::GroupLog;
use crate::error::{MdsError, MdsErrorStage as Stage};
use crate::identity::Identity as NodeIdentity;
use crate::metrics::{self, Metrics};
use crate::nodes::own::OwnLog;
use crate::nodes::roster_store::{RosterStore, link_identity};
use crate::nodes::{bootstrap, published, replica};
use crate::reserve::Reserve;
use crate::service::leader_tasks;
use crate::service::rpc::{MdsService, class_of_path};
use crate::service::subjects::{Settings, Subjects};
use futures_util::future::{BoxFuture, FutureExt as _};
use ogee_common::{clock, sim};
use ogee_disk::{Ballast, DataDir, OverflowStore};
use ogee_jobs::Jobs;
use ogee_mds_machine::tables::TABLES;
use ogee_mds_machine::{MdsMachine, SharedRows};
use ogee_network::net::{self, Address, GrpcStream, Listener, Network};
use ogee_network::service_manager::notify_ready;
use ogee_proto::data::Role;
use ogee_proto::grpc::MdsServer;
use ogee_raft::{
    FastPath, GroupStatus, Identity, Members, RaftGroup, RaftProcess, RaftTuning, Wal, WalOptions,
};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;

/// The Raft group of the MDS; copysets are numbered below 2^32.
const GROUP: u64 = 1 << 32;
/// Maximum time between checkpoints while rows change. Bounds the replay at startup.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// This many entries since the last checkpoint also trigger one.
const CHECKPOINT_ENTRIES: u64 = 4096;
/// How often to check whether a checkpoint is due.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check that the data directory is still whole.
const DIRECTORY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Grace period for calls in flight at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// A stopping leader waits this long for another node to take the lead.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(500);
/// Bytes of a log segment: metadata commands are small.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Log bytes retained so that absent nodes can catch up.
const LOG_BYTES_MAX: u64 = 64 << 20;

/// Runs a node until `shutdown` resolves. The future is boxed so that it is compiled once, not in
/// every caller. Fails if the node cannot start or its disk fails.
pub fn run<'a>(
    config: MdsConfig,
    shutdown: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, Result<(), MdsError>> {
    run_node(config, Box::pin(shutdown))
}

fn run_node(config: MdsConfig, shutdown: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<(), MdsError>> {
    let dir = config.data_dir.clone();
    Box::pin(
        bootstrap_and_serve(config, shutdown).map(move |end| end.map_err(|e| e.with_advice(&dir))),
    )
}

async fn bootstrap_and_serve(
    mut config: MdsConfig,
    mut shutdown: BoxFuture<'_, ()>,
) -> Result<(), MdsError> {
    config.validate().map_err(MdsError::Config)?;
    published::add_peers(&mut config);
    let addrs = tokio::select! {
        biased;
        addrs = OwnAddresses::resolve(&config) => addrs,
        () = &mut shutdown => return Ok(()),
    };
    let listener = Arc::new(net::listen(addrs.listen).await.map_err(MdsError::at(Stage::Listen))?);
    let network = Network::new(config.tls.as_ref()).map_err(MdsError::at(Stage::Certificate))?;
    network.serve_as(&config.own_addr(), addrs.public).map_err(MdsError::at(Stage::Certificate))?;
    let network = network.with_probes(tokio::runtime::Handle::current());
    let mut renewal = JoinSet::new();
    let jobs = Jobs::default();
    renewal.spawn(ogee_jobs::renew_certificate(jobs.clone(), network.clone()));
    let claimed = (config.clone(), network.clone());
    let opened = sim::spawn_blocking(move || -> Result<_, MdsError> {
        let (config, network) = claimed;
        let dir = DataDir::open(&config.data_dir).map_err(MdsError::at(Stage::DataDir))?;
        let (identity, roster_store) = bootstrap::open(&dir, &config, addrs.public, &network)?;
        // A simulation has no ballast, because the real file system does not follow from its seed.
        let ballast = (!sim::running()).then(|| Ballast::open(dir.clone())).transpose();
        Ok((dir, identity, roster_store, ballast.map_err(MdsError::at(Stage::DataDir))?))
    });
    let (dir, identity, mut roster_store, ballast) =
        opened.await.map_err(MdsError::at(Stage::Store))??;
    if identity.node != 0 {
        require_stores(&dir)?;
    }
    let (store, wal) = open_stores(&dir).await?;
    if identity.node == 0 {
        let settled =
            settle(&listener, &config, &network, (&dir, identity, Arc::new(roster_store)));
        roster_store = tokio::select! {
            () = &mut shutdown => return Ok(()),
            settled = settled => settled?,
        };
    }
    roster_store.jobs = jobs;
    roster_store.log = Some(OwnLog::new(&wal));
    let node = Node::start(&config, dir, store, wal, Arc::new(roster_store), network).await?;
    if let Some(ballast) = ballast {
        let (dir, store, wal) = (node.dir.clone(), node.store.clone(), node.wal.clone());
        renewal.spawn(Reserve { dir, ballast, store, wal }.run(node.nodes.clone()));
    }
    let result = node.serve(listener, addrs, &config, shutdown).await;
    renewal.shutdown().await;
    node.stop().await;
    result
}

/// What the addresses of this node in its configuration resolve to.
#[derive(Clone, Copy)]
struct OwnAddresses {
    listen: SocketAddr,
    /// Where others reach it.
    public: SocketAddr,
    metrics: Option<SocketAddr>,
}

impl OwnAddresses {
    async fn resolve(config: &MdsConfig) -> Self {
        let listen = config.listen.wait_until_local().await;
        let public = match config.own_addr() {
            Address::Name(_, port) if config.listen.is_specific() => (listen.ip(), port).into(),
            own => own.wait_until_local().await,
        };
        Self { listen, public, metrics: Address::local_if_any(config.metrics.as_ref()).await }
    }
}

/// Fails if the metadata store or the log is missing. With new ones, a member would forget its
/// votes and the entries that it acknowledged.
fn require_stores(dir: &DataDir) -> Result<(), MdsError> {
    ogee_disk::require_meta(&dir.path("meta")).map_err(MdsError::at(Stage::Store))?;
    Wal::require(dir, "wal").map_err(MdsError::at(Stage::Log))
}

/// Fails as soon as the metadata store or the log has been deleted. Otherwise writes to their open
/// files would keep succeeding, and be lost.
async fn watch_stores(dir: &DataDir) -> Result<(), MdsError> {
    loop {
        tokio::time::sleep(DIRECTORY_POLL_INTERVAL).await;
        require_stores(dir)?;
    }
}

async fn open_stores(dir: &DataDir) -> Result<(Arc<OverflowStore>, Wal), MdsError> {
    let path = dir.path("meta");
    let opened = sim::spawn_blocking(move || ogee_disk::open_meta(&path)).await;
    let store = opened.map_err(MdsError::at(Stage::Store))?.map_err(MdsError::at(Stage::Store))?;
    let store = Arc::new(OverflowStore::new(store, TABLES));
    let options = WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() };
    Ok((store, Wal::open(dir, "wal", options).await.map_err(MdsError::at(Stage::Log))?))
}

/// Forms or joins a cluster with an empty data directory, and answers identity probes meanwhile.
async fn settle(
    listener: &Arc<Listener>,
    config: &MdsConfig,
    network: &Network,
    (dir, identity, roster_store): (&DataDir, NodeIdentity, Arc<RosterStore>),
) -> Result<RosterStore, MdsError> {
    let acceptor =
        Acceptor { nodes: roster_store.clone(), raft: None, rows: None, network: network.clone() };
    let (incoming, acceptor) = acceptor.open(listener.clone());
    let (stop, stopped) = oneshot::channel::<()>();
    let service = MdsService { subjects: None, nodes: roster_store.clone() };
    let mut server = tokio::spawn(serve_calls(service, incoming, stopped));
    // Report ready now: peers may take a long time, and hosts must not block each other's startup.
    notify_ready();
    let settled = tokio::select! {
        settled = bootstrap::settle(identity, &roster_store, config, dir, network) => settled,
        () = acceptor => unreachable!("the acceptor never ends"),
    };
    // Stop this provisional server, which only answers identity probes. Its peers then reconnect
    // and reach the full service.
    drop(stop);
    if tokio::time::timeout(STOP_TIMEOUT, &mut server).await.is_err() {
        server.abort();
    }
    settled
}

/// Answers calls until told to stop.
async fn serve_calls(
    service: MdsService,
    incoming: mpsc::Receiver<io::Result<GrpcStream>>,
    stopped: oneshot::Receiver<()>,
) -> Result<(), tonic::transport::Error> {
    let network = service.nodes.callers.network.clone();
    let service = LimitedCalls::new(MdsServer::new(service), class_of_path, network);
    let incoming = ReceiverStream::new(incoming);
    Server::builder()
        .initial_stream_window_size(net::GRPC_WINDOW_BYTES / 2)
        .initial_connection_window_size(net::GRPC_WINDOW_BYTES)
        .http2_keepalive_interval(Some(GrpcStream::PING_INTERVAL))
        .http2_keepalive_timeout(Some(GrpcStream::PING_TIMEOUT))
        // A dropped sender also means stop.
        .serve_with_incoming_shutdown(service, incoming, stopped.map(drop))
        .await
}

struct Node {
    raft: Arc<RaftProcess>,
    group: RaftGroup,
    wal: Wal,
    store: Arc<OverflowStore>,
    shared: Arc<SharedRows>,
    network: Network,
    nodes: Arc<RosterStore>,
    dir: DataDir,
}

impl Node {
    async fn start(
        config: &MdsConfig,
        dir: DataDir,
        store: Arc<OverflowStore>,
        wal: Wal,
        nodes: Arc<RosterStore>,
        network: Network,
    ) -> Result<Self, MdsError> {
        // Commands are rare, so the fast path would gain nothing.
        let tuning = RaftTuning { fast_path: FastPath::OFF, ..RaftTuning::default() };
        let number = nodes.own.number;
        let cluster = link_identity(&config.cluster, &nodes.own.instance);
        let own = Identity { process: number, role: Role::Mds, cluster, network: network.clone() };
        let raft = RaftProcess::new(own, wal.clone(), nodes.clone(), tuning);
        let shared = SharedRows::new(store.clone());
        let machine = MdsMachine::new(shared.clone());
        let group = raft.open_group(GROUP, replica(number), machine, shared.clone()).await;
        let group = group.map_err(MdsError::at(Stage::Join))?;
        let known = nodes.known();
        // A node that joins gets its log, and with it the members, from the leader.
        if known.initial {
            let members: Members = known.nodes.keys().map(|n| (replica(*n), *n)).collect();
            group.initialize(members).await.map_err(MdsError::at(Stage::Join))?;
        }
        Ok(Self { raft, group, wal, store, shared, network, nodes, dir })
    }

    /// Serves until told to stop or until something fails.
    async fn serve(
        &self,
        listener: Arc<Listener>,
        addrs: OwnAddresses,
        config: &MdsConfig,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), MdsError> {
        let log = Arc::new(GroupLog::new(self.group.clone()));
        let settings = Settings {
            rebuild_after: Duration::from_secs(config.rebuild_after_seconds.into()),
            copysets_max: config.copysets_per_chunkserver_max,
            takeover_after: Duration::from_secs(config.takeover_seconds.into()),
            trash_keep: Duration::from_hours(config.trash_hours.into()),
        };
        let nodes = self.nodes.clone();
        let subjects = Subjects::new(self.shared.clone(), log, nodes.clone(), settings);
        let acceptor = Acceptor {
            nodes,
            raft: Some(self.raft.clone()),
            rows: Some(self.shared.clone()),
            network: self.network.clone(),
        };
        let (incoming, acceptor) = acceptor.open(listener);
        let mut tasks = JoinSet::new();
        tasks.spawn(acceptor);
        tasks.spawn(subjects.members.clone().follow_revocations());
        tasks.spawn(metrics::serve(self.metrics(addrs.metrics, &subjects)));
        tasks.spawn(leader_tasks::run(subjects.clone()));
        tasks.spawn(subjects.notifier.clone().watch_cluster());
        tasks.spawn(subjects.notifier.clone().watch_majority());
        tasks.spawn(published::run(self.nodes.clone(), config.clone()));
        tasks.spawn(checkpoints(
            self.group.clone(),
            self.raft.clone(),
            self.store.clone(),
            self.nodes.jobs.clone(),
        ));
        let (stop, stopped) = oneshot::channel::<()>();
        let service = MdsService { subjects: Some(subjects.clone()), nodes: self.nodes.clone() };
        let mut server = tokio::spawn(serve_calls(service, incoming, stopped));
        let node = self.nodes.own.number;
        tracing::info!(target: "controlpath", node, listen = %addrs.listen, "the MDS node serves");
        notify_ready();
        let own_addr = config.own_addr();
        let result = tokio::select! {
            () = shutdown => Ok(()),
            failed = self.failed(config) => failed,
            lost = watch_stores(&self.dir) => lost,
            moved = own_addr.moved_from(addrs.public) => Err(MdsError::at(Stage::Listen)(moved)),
            removed = voting::run(&subjects.mds_nodes, self.group.clone(), &config.data_dir) => removed,
            ended = &mut server => match ended {
                Ok(result) => return result.map_err(MdsError::at(Stage::Serve)),
                Err(panic) => return Err(MdsError::at(Stage::Serve)(panic)),
            },
        };
        self.hand_over(&subjects).await;
        drop(stop);
        subjects.clients.leave();
        if tokio::time::timeout(STOP_TIMEOUT, &mut server).await.is_err() {
            server.abort();
        }
        result
    }

    fn metrics(&self, fixed_addr: Option<SocketAddr>, subjects: &Arc<Subjects>) -> Metrics {
        Metrics {
            fixed_addr,
            subjects: subjects.clone(),
            group: self.group.clone(),
            wal: self.wal.clone(),
            meta: self.store.clone(),
        }
    }

    /// Transfers leadership, so that clients need not wait for an election. A no-op on a follower.
    async fn hand_over(&self, subjects: &Subjects) {
        let own = self.group.replica();
        let others = self.group.members().into_iter().filter(|(id, _)| *id != own);
        let fittest = others.min_by_key(|(id, node)| {
            let seen = subjects.watch.seen(*node);
            (!seen.is_up(), self.group.behind(*id).unwrap_or(u64::MAX), seen.silent)
        });
        let Some((next, _)) = fittest else { return };
        self.group.transfer_leader(next).await;
        let mut state = self.group.state();
        let handed = state.wait_for(|s| !s.is_leader);
        if tokio::time::timeout(HAND_OVER_TIMEOUT, handed).await.is_err() {
            tracing::debug!(target: "controlpath", "the lead was not taken over in time");
        }
    }

    /// Resolves when the node's Raft replica stops.
    async fn failed(&self, config: &MdsConfig) -> Result<(), MdsError> {
        let mut state = self.group.state();
        let status = match state.wait_for(|s| s.status != GroupStatus::Running).await {
            Ok(state) => state.status.clone(),
            Err(_) => GroupStatus::Shutdown,
        };
        match status {
            _ if self.group.log_divergence().is_some() => Err(MdsError::LogDivergence {
                node: self.nodes.own.number,
                dir: config.data_dir.clone(),
            }),
            GroupStatus::Failed(failure) => Err(MdsError::at(Stage::Replicate)(failure)),
            _ => Ok(()),
        }
    }

    async fn stop(self) {
        if self.group.state().borrow().status == GroupStatus::Running
            && let Err(error) = self.group.checkpoint().await
        {
            tracing::warn!(target: "controlpath", %error, "the last checkpoint failed; the log has everything");
        }
        self.raft.shutdown().await;
        if let Err(error) = self.wal.close().await {
            tracing::error!(target: "controlpath", error = &error as &dyn std::error::Error, "close the log");
        }
    }
}

/// Makes checkpoints as the log grows, and keeps it short.
async fn checkpoints(
    group: RaftGroup,
    raft: Arc<RaftProcess>,
    store: Arc<OverflowStore>,
    jobs: Jobs,
) {
    let mut done = group.applied_index();
    let mut at = clock::now();
    loop {
        tokio::time::sleep(CHECKPOINT_POLL_INTERVAL).await;
        let step = jobs.begin("checkpoints");
        let applied = group.applied_index();
        // A log that cannot grow must reuse its old segments.
        let log_bytes_max = if raft.wal().pressure().no_space { 0 } else { LOG_BYTES_MAX };
        // Also make a checkpoint when the log is too long. Each start begins a new segment, so a
        // node that restarts often could fill its disk before the time or the number of entries
        // triggers one.
        let is_log_too_long = !raft.trim_log(log_bytes_max).await.is_empty();
        let due = is_log_too_long
            || applied - done.min(applied) >= CHECKPOINT_ENTRIES
            || ((applied > done || store.is_overflowing()) && at.elapsed() >= CHECKPOINT_INTERVAL);
        if !due {
            step.succeed();
            continue;
        }
        if let Err(error) = step.end(group.checkpoint().await) {
            tracing::error!(target: "controlpath", %error, "checkpoint metadata");
            continue;
        }
        done = applied;
        at = clock::now();
        // Entries that cannot be purged yet go after the next checkpoint.
        let _ = raft.trim_log(log_bytes_max).await;
    }
}
