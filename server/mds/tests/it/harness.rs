//! Real MDS nodes on real folders and virtual time, and fake chunkservers that only send
//! heartbeats.

use crate::virtual_time::{kill_process, spawn_process};
use futures_util::FutureExt as _;
use ogee_common::limits::HEARTBEAT_INTERVAL;
use ogee_mds::{MdsConfig, MdsError, PeerConfig};
use ogee_network::net::{Network, channel};
use ogee_proto::data::PROTOCOL_MAX;
use ogee_proto::grpc::MdsStub;
use ogee_proto::mds::{self as m, layer_task::Kind};
use ogee_proto::{ERROR_METADATA, LEADER_METADATA, MdsErrorKind};
use ogee_test_network::new_address;
use ogee_test_support::wait;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::Status;

pub(crate) const GIB: u64 = 1 << 30;

pub(crate) type Client = MdsStub;

/// A node in its own simulated process.
pub(crate) struct Node {
    pub(crate) config: MdsConfig,
    client: Client,
    /// Dropping it tells the node to stop.
    stop: Option<oneshot::Sender<()>>,
    process: Option<JoinHandle<Result<(), MdsError>>>,
}

impl Node {
    pub(crate) fn start(config: MdsConfig) -> Self {
        let (stop, stopped) = oneshot::channel();
        let process = spawn_process(ogee_mds::run(config.clone(), stopped.map(drop)));
        Self {
            client: client(config.listen.local().expect("an IP address")),
            config,
            stop: Some(stop),
            process: Some(process),
        }
    }

    /// Ends the node in the middle of whatever it does.
    pub(crate) fn kill(&mut self) {
        let process = self.process.take().expect("it was started");
        assert!(!process.is_finished(), "it ended by itself: {:?}", process.now_or_never());
        kill_process(&process);
    }

    /// Tells the node to stop, and waits until it has.
    pub(crate) async fn stop(&mut self) -> Result<(), MdsError> {
        self.stop = None;
        self.exit().await
    }

    /// Waits for the node to end.
    pub(crate) async fn exit(&mut self) -> Result<(), MdsError> {
        let process = self.process.take().expect("it was started");
        wait::watched("the node to end", process).await.expect("the node does not panic")
    }

    /// Whether the node was started and not ended by the test.
    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process.iter().for_each(kill_process);
    }
}

/// The nodes of one MDS.
pub(crate) struct MdsGroup {
    pub(crate) nodes: Vec<Node>,
    pub(crate) dirs: Vec<TempDir>,
}

impl MdsGroup {
    pub(crate) fn start(count: u32) -> Self {
        let dirs: Vec<_> = (0..count).map(|_| tempfile::tempdir().expect("temp dir")).collect();
        let addrs: Vec<_> = (0..count).map(|_| new_address()).collect();
        let peers: Vec<PeerConfig> =
            (1..).zip(&addrs).map(|(id, addr)| PeerConfig { id, addr: (*addr).into() }).collect();
        let config = |(node, (dir, listen)): (u32, (&TempDir, &SocketAddr))| MdsConfig {
            rebuild_after_seconds: REBUILD_AFTER_SECONDS,
            takeover_seconds: 60,
            trash_hours: 0,
            copysets_per_chunkserver_max: 50,
            tls: None,
            node,
            cluster: "test".into(),
            data_dir: dir.path().join("mds"),
            listen: (*listen).into(),
            bootstrap: true,
            nodes_file: None,
            metrics: None,
            peers: if count == 1 { vec![] } else { peers.clone() },
        };
        let nodes = (1..).zip(dirs.iter().zip(&addrs)).map(config).map(Node::start).collect();
        Self { nodes, dirs }
    }

    /// Starts a node that was ended, on its old address and directory.
    pub(crate) fn restart(&mut self, at: usize) {
        let config = MdsConfig { bootstrap: false, ..self.nodes[at].config.clone() };
        self.nodes[at] = Node::start(config);
    }

    /// Starts a node that was ended as if its disk were new, with its old configuration.
    pub(crate) fn restart_empty(&mut self, at: usize) {
        let config = MdsConfig { bootstrap: true, ..self.nodes[at].config.clone() };
        std::fs::remove_dir_all(&config.data_dir).expect("remove the node's data");
        self.nodes[at] = Node::start(config);
    }

    /// Starts a new node that knows the running ones, and gives its index among the nodes.
    pub(crate) fn join(&mut self) -> usize {
        let running = self.nodes.iter().filter(|n| n.is_running());
        let peers = running.map(|n| PeerConfig { id: 0, addr: n.config.listen.clone() }).collect();
        let dir = tempfile::tempdir().expect("temp dir");
        let config = MdsConfig {
            node: 0,
            data_dir: dir.path().join("mds"),
            listen: new_address().into(),
            bootstrap: true,
            peers,
            ..self.nodes[0].config.clone()
        };
        self.dirs.push(dir);
        self.nodes.push(Node::start(config));
        self.nodes.len() - 1
    }

    pub(crate) fn addr(&self, at: usize) -> SocketAddr {
        self.nodes[at].config.listen.local().expect("an IP address")
    }

    /// The node that leads, and a client of it.
    pub(crate) async fn leader(&self) -> (usize, Client) {
        wait::for_value_async("a leader", || async {
            for (at, node) in self.nodes.iter().enumerate().filter(|(_, n)| n.is_running()) {
                let mut client = node.client.clone();
                if client.cluster_status(m::Empty {}).await.is_ok() {
                    return Some((at, client));
                }
            }
            None
        })
        .await
    }
}

/// The nodes give up a chunkserver that is silent for this long.
pub(crate) const REBUILD_AFTER_SECONDS: u32 = 8;

pub(crate) fn client(addr: SocketAddr) -> Client {
    let channel = channel(&Network::default(), &addr.to_string(), Duration::from_secs(2));
    MdsStub::new(channel.expect("a valid address"))
}

pub(crate) fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a folder");
    for entry in std::fs::read_dir(from).expect("a folder") {
        let entry = entry.expect("an entry");
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_folder(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).expect("copied");
        }
    }
}

/// What an error says to a program.
pub(crate) fn kind(status: &Status) -> Option<MdsErrorKind> {
    MdsErrorKind::parse(status.metadata().get(ERROR_METADATA)?.to_str().ok()?)
}

pub(crate) fn refused<T: std::fmt::Debug>(
    result: Result<tonic::Response<T>, Status>,
) -> (MdsErrorKind, String) {
    let status = result.expect_err("a refusal");
    (kind(&status).unwrap_or_else(|| panic!("no kind: {status:?}")), status.message().to_owned())
}

pub(crate) fn leader_of(status: &Status) -> String {
    status
        .metadata()
        .get(LEADER_METADATA)
        .expect("a leader's address")
        .to_str()
        .expect("text")
        .to_owned()
}

/// Chunkservers that do what the MDS says, at once.
pub(crate) struct FakeChunkservers {
    pub(crate) servers: Vec<Arc<FakeChunkserver>>,
    tasks: Vec<JoinHandle<()>>,
}

/// One of them.
pub(crate) struct FakeChunkserver {
    pub(crate) id: u32,
    pub(crate) uuid: [u8; 16],
    pub(crate) addr: String,
    /// As it was told when it registered.
    pub(crate) cluster: bytes::Bytes,
    /// Layer tasks are left undone.
    pub(crate) stuck: AtomicBool,
    /// It says that its disk is full.
    pub(crate) full: AtomicBool,
    /// Copysets with a replica on a full disk, as it was told last.
    pub(crate) known_full: Mutex<Vec<u32>>,
    /// The same two for a disk that is low on space.
    pub(crate) low_space: AtomicBool,
    pub(crate) known_low: Mutex<Vec<u32>>,
    /// Replicas that exist here: copyset and replica.
    pub(crate) replicas: Mutex<BTreeSet<(u32, u64)>>,
    /// Replicas that the MDS allowed to be made, each time it said so.
    pub(crate) created: Mutex<Vec<u64>>,
    /// Tasks carried out.
    pub(crate) done: Mutex<Vec<m::LayerTask>>,
    pub(crate) heartbeats: AtomicU32,
    /// The index at which all its logs end.
    pub(crate) log_end: AtomicU32,
    /// The newest metadata that it was told of.
    pub(crate) seen: Mutex<Option<m::MetadataVersion>>,
    /// It was told that the metadata is outdated.
    pub(crate) warned: AtomicBool,
    /// Where the MDS said last that its nodes listen.
    pub(crate) known_mds: Mutex<Vec<SocketAddr>>,
}

pub(crate) fn registration(n: u32) -> m::RegisterChunkserverRequest {
    m::RegisterChunkserverRequest {
        uuid: vec![u8::try_from(n).expect("few"); 16].into(),
        id: 0,
        addr: format!("127.0.0.1:{}", 20_000 + n),
        pool: "default".into(),
        zone: format!("zone-{n}"),
        host: "host".into(),
        capacity_bytes: 1 << 40,
        level: ogee_proto::feature_level(),
        incarnation: 1,
        ..m::RegisterChunkserverRequest::default()
    }
}

/// What every heartbeat says after a [`registration`].
pub(crate) fn heartbeat() -> m::HeartbeatRequest {
    m::HeartbeatRequest {
        incarnation: 1,
        level: ogee_proto::feature_level(),
        protocol: PROTOCOL_MAX.into(),
        ..Default::default()
    }
}

impl FakeChunkserver {
    async fn heartbeat(
        &self,
        client: &mut Client,
        done: &mut Vec<m::TaskDone>,
    ) -> Result<(), Status> {
        let copysets: Vec<m::CopysetReport> = {
            let replicas = self.replicas.lock().expect("lock");
            let report = |(copyset, replica): &(u32, u64)| m::CopysetReport {
                copyset: *copyset,
                replica: *replica,
                leader: copyset % 3 + 1,
                term: 1,
                applied: 1,
                conf_epoch: 1,
                has_quorum: true,
                ..m::CopysetReport::default()
            };
            replicas.iter().map(report).collect()
        };
        let index = self.log_end.load(Ordering::SeqCst).into();
        let log = |replica| m::ReplicaLog { replica, term: 1, index, ..Default::default() };
        let request = m::HeartbeatRequest {
            logs: copysets.iter().map(|report| log(report.replica)).collect(),
            chunkserver: self.id,
            uuid: self.uuid.to_vec().into(),
            addr: self.addr.clone(),
            capacity_bytes: 1 << 40,
            free_bytes: 1 << 39,
            copysets,
            done: done.clone(),
            disk_error: String::new(),
            held: vec![],
            full: self.full.load(Ordering::SeqCst),
            low_space: self.low_space.load(Ordering::SeqCst),
            seen: self.seen.lock().expect("lock").clone(),
            cluster: self.cluster.clone(),
            ..heartbeat()
        };
        let reply = client.heartbeat(request).await?.into_inner();
        self.warned.store(reply.outdated, Ordering::SeqCst);
        if reply.outdated {
            return Ok(());
        }
        *self.seen.lock().expect("lock") = reply.version.clone();
        done.clear();
        *self.known_mds.lock().expect("lock") =
            reply.mds.iter().map(|a| a.parse().expect("an address")).collect();
        self.known_full.lock().expect("lock").clone_from(&reply.full);
        self.known_low.lock().expect("lock").clone_from(&reply.low_space);
        for copyset in &reply.host {
            for replica in copyset.replicas.iter().filter(|r| r.chunkserver == self.id) {
                if reply.create.contains(&replica.replica) {
                    self.created.lock().expect("lock").push(replica.replica);
                    self.replicas.lock().expect("lock").insert((copyset.id, replica.replica));
                }
            }
        }
        if !self.stuck.load(Ordering::SeqCst) {
            for task in reply.tasks {
                done.extend(
                    task.copysets.iter().map(|c| m::TaskDone { task: task.id, copyset: *c }),
                );
                self.done.lock().expect("lock").push(task);
            }
        }
        self.heartbeats.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

impl FakeChunkservers {
    /// Registers three chunkservers in three zones and makes the pool `default` with `copysets`
    /// copysets.
    pub(crate) async fn start(cluster: &MdsGroup, copysets: u32) -> Self {
        let (_, mut client) = cluster.leader().await;
        let addrs: Vec<_> = (0..cluster.nodes.len()).map(|at| cluster.addr(at)).collect();
        let mut fleet = Self { servers: vec![], tasks: vec![] };
        for n in 1..=3 {
            let request = registration(n);
            let uuid = [u8::try_from(n).expect("few"); 16];
            let addr = request.addr.clone();
            let known = client.register_chunkserver(request).await.expect("register").into_inner();
            let server = Arc::new(FakeChunkserver {
                id: known.id,
                cluster: known.cluster,
                seen: Mutex::default(),
                warned: AtomicBool::new(false),
                uuid,
                addr,
                stuck: AtomicBool::new(false),
                full: AtomicBool::new(false),
                known_full: Mutex::default(),
                low_space: AtomicBool::new(false),
                known_low: Mutex::default(),
                replicas: Mutex::default(),
                created: Mutex::default(),
                done: Mutex::default(),
                heartbeats: AtomicU32::new(0),
                log_end: AtomicU32::new(1),
                known_mds: Mutex::new(addrs.clone()),
            });
            fleet.tasks.push(tokio::spawn(send_heartbeats(server.clone())));
            fleet.servers.push(server);
        }
        let request = m::CreatePoolRequest { name: "default".into(), replicas: 3, copysets };
        client.create_pool(request).await.expect("pool");
        fleet
    }

    pub(crate) fn stick(&self, stuck: bool) {
        for server in &self.servers {
            server.stuck.store(stuck, Ordering::SeqCst);
        }
    }

    /// Kinds of the tasks carried out so far, by layer.
    pub(crate) fn done(&self, layer: u64) -> Vec<Kind> {
        let of = |s: &Arc<FakeChunkserver>| s.done.lock().expect("lock").clone();
        let mut tasks: Vec<m::LayerTask> =
            self.servers.iter().flat_map(of).filter(|t| t.layer == layer).collect();
        tasks.sort_by_key(|t| t.id);
        tasks.dedup_by_key(|t| t.id);
        tasks.into_iter().filter_map(|t| t.kind).collect()
    }
}

impl Drop for FakeChunkservers {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

/// Heartbeats to whichever node leads.
async fn send_heartbeats(server: Arc<FakeChunkserver>) {
    let mut at = 0;
    let mut done = vec![];
    loop {
        let addr = {
            let addrs = server.known_mds.lock().expect("lock");
            addrs[at % addrs.len()]
        };
        let mut client = client(addr);
        while server.heartbeat(&mut client, &mut done).await.is_ok() {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
        at += 1;
        tokio::time::sleep(HEARTBEAT_INTERVAL / 10).await;
    }
}

pub(crate) fn create(path: &str, size_bytes: u64) -> m::CreateVolumeRequest {
    m::CreateVolumeRequest {
        path: path.into(),
        size_bytes,
        create_parents: true,
        ..m::CreateVolumeRequest::default()
    }
}

pub(crate) fn attach(path: &str, client: u64, steal: bool) -> m::AttachVolumeRequest {
    m::AttachVolumeRequest {
        path: path.into(),
        snapshot: String::new(),
        read_only: false,
        steal,
        client,
        description: format!("client {client}"),
        ..Default::default()
    }
}

pub(crate) fn snapshot_of(path: &str, name: &str) -> m::CreateSnapshotRequest {
    m::CreateSnapshotRequest { path: path.into(), name: name.into() }
}

pub(crate) fn allocate(grant: &m::AttachGrant, index: u32) -> m::AllocateSegmentRequest {
    let volume = grant.volume.as_ref().expect("a volume").id;
    m::AllocateSegmentRequest { volume, epoch: grant.epoch, layer: grant.layer, index }
}

pub(crate) fn watch(grant: &m::AttachGrant, client: u64) -> m::WatchAttachRequest {
    m::WatchAttachRequest {
        build: None,
        volume: grant.volume.as_ref().expect("a volume").id,
        epoch: grant.epoch,
        client,
    }
}
