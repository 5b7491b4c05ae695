//! A fake MDS: one or two gRPC nodes over one shared state, with scripted unavailability and lost
//! replies.

use crate::chunkserver::Chunkservers;
use bytes::Bytes;
use futures_util::StreamExt;
use ogee_client::ClusterConfig;
use ogee_common::owner::DiskId;
use ogee_network::net;
use ogee_proto::grpc::services::*;
use ogee_proto::grpc::{Call, MdsServer, ReplyStream};
use ogee_proto::mds::attach_event::Event;
use ogee_proto::mds::*;
use ogee_proto::{ERROR_METADATA, LEADER_METADATA, MdsErrorKind, REQUEST_METADATA};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

pub(crate) const CLUSTER: [u8; 16] = [7; 16];
pub(crate) const LAYER: u64 = 40;
pub(crate) const GIB: u64 = 1 << 30;
pub(crate) const SIZE: u64 = GIB + (32 << 20);

#[derive(Clone, Default)]
pub(crate) struct FakeVolume {
    pub(crate) volume: Volume,
    pub(crate) ancestry: Vec<Ancestor>,
    pub(crate) salvaged_at: Vec<Ancestor>,
    pub(crate) client: u64,
    /// The client that it migrates to, or 0.
    pub(crate) destination: u64,
    pub(crate) backup: Option<BackupParent>,
}

#[derive(Default)]
pub(crate) struct Inner {
    pub(crate) status: ClusterStatusReply,
    pub(crate) volumes: BTreeMap<String, FakeVolume>,
    /// (layer, segment) -> copysets.
    pub(crate) layout: BTreeMap<(u64, u32), Vec<u32>>,
    watchers: Vec<mpsc::Sender<Result<AttachEvent, Status>>>,
    pub(crate) subscriptions: usize,
    pub(crate) unavailable: bool,
    pub(crate) leader: usize,
    pub(crate) nodes: Vec<String>,
    pub(crate) calls: HashMap<&'static str, usize>,
    /// Answers by the number of the request: a repetition gets the same.
    answered: HashMap<String, Volume>,
    /// The next so many replies of an rpc are lost after it was carried out.
    pub(crate) lose: HashMap<&'static str, usize>,
    pub(crate) fail: HashMap<&'static str, MdsErrorKind>,
    pub(crate) acks: Vec<u64>,
    pub(crate) hold_answer: Option<HoldAnswer>,
    /// Those in the last report of a client.
    pub(crate) failed_reads: Vec<FailedReads>,
    pub(crate) waiting: Vec<WaitingIo>,
    pub(crate) snapshots: Vec<Snapshot>,
    /// Of each detach, whether it gave writes up.
    pub(crate) detaches: Vec<bool>,
    /// As if a volume had got a backing backup between a stat and what follows.
    pub(crate) stat_hides_backups: bool,
}

/// The shared state.
pub(crate) struct FakeMds {
    inner: Mutex<Inner>,
    pub(crate) data: Arc<Chunkservers>,
}

#[derive(Clone)]
struct Node {
    shared: Arc<FakeMds>,
    number: usize,
}

pub(crate) fn refuse(kind: MdsErrorKind) -> Status {
    let mut status = Status::failed_precondition(format!("refused: {}", kind.as_str()));
    status.metadata_mut().insert(ERROR_METADATA, kind.as_str().parse().expect("ascii"));
    status
}

impl FakeMds {
    /// Starts `nodes` nodes, the last of which leads, with a volume `vol` of [`SIZE`] bytes and
    /// layer [`LAYER`].
    pub(crate) async fn start(data: Arc<Chunkservers>, nodes: usize) -> Arc<Self> {
        let shared = Arc::new(Self { inner: Mutex::default(), data });
        for number in 0..nodes {
            let listener = crate::listen().await;
            let addr = listener.local_addr().expect("an address").to_string();
            shared.inner().nodes.push(addr);
            let service = MdsServer::new(Node { shared: shared.clone(), number });
            let server = tonic::transport::Server::builder();
            let incoming = futures_util::stream::try_unfold(listener, |listener| async {
                let stream = net::Network::default().admit(net::accept(&listener).await?).await?;
                std::io::Result::Ok(Some((stream, listener)))
            });
            tokio::spawn(server.serve_with_incoming(service, incoming));
        }
        shared.inner().leader = nodes - 1;
        let volume = Volume {
            id: 11,
            path: "vol".into(),
            size_bytes: SIZE,
            layer: LAYER,
            seq: 1,
            ..Default::default()
        };
        shared.inner().volumes.insert("vol".into(), FakeVolume { volume, ..Default::default() });
        shared
    }

    pub(crate) fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no test panics under the lock")
    }

    pub(crate) fn config(&self) -> ClusterConfig {
        let first = self.inner().nodes[0].clone();
        ClusterConfig { mds: vec![first], description: "test".into(), ..Default::default() }
    }

    pub(crate) fn calls(&self, rpc: &str) -> usize {
        self.inner().calls.get(rpc).copied().unwrap_or(0)
    }

    /// Sends an event to every open stream.
    pub(crate) fn send(&self, event: Event) {
        let event = AttachEvent { event: Some(event) };
        self.inner().watchers.retain(|w| w.try_send(Ok(event.clone())).is_ok());
    }

    /// Raises the volume's seq, as the commit of a snapshot does. Says nothing to the clients.
    pub(crate) fn commit_snapshot(&self) -> u64 {
        let mut inner = self.inner();
        let volume = &mut inner.volumes.get_mut("vol").expect("the volume").volume;
        volume.seq += 1;
        volume.seq
    }

    pub(crate) fn send_state(&self) {
        let state = self.inner().state();
        self.send(Event::State(state));
    }

    /// No node answers, and all streams end.
    pub(crate) fn go_away(&self) {
        let mut inner = self.inner();
        inner.unavailable = true;
        inner.watchers.clear();
    }

    pub(crate) fn come_back(&self) {
        self.inner().unavailable = false;
    }

    /// Open event streams.
    pub(crate) fn watchers(&self) -> usize {
        self.inner().watchers.len()
    }

    pub(crate) fn place(&self, layer: u64, segment: u32) {
        self.inner().place(layer, segment);
    }
}

impl Inner {
    fn state(&self) -> AttachState {
        let volume = &self.volumes["vol"].volume;
        let complete = self.volumes["vol"].backup.is_none();
        AttachState {
            seq: volume.seq,
            size_bytes: volume.size_bytes,
            limits: volume.limits,
            ceiling: volume.ceiling,
            complete,
            ..Default::default()
        }
    }

    fn place(&mut self, layer: u64, segment: u32) -> Layout {
        let copysets = (0..64).map(|slot| (slot + segment) % 4 + 1).collect();
        let copysets = self.layout.entry((layer, segment)).or_insert(copysets).clone();
        Layout { layer, segments: vec![Segment { index: segment, copysets }], ..Default::default() }
    }
}

impl Node {
    /// Counts the call and refuses it if the script or the leadership says so.
    fn enter(&self, rpc: &'static str) -> Result<MutexGuard<'_, Inner>, Status> {
        let mut inner = self.shared.inner();
        *inner.calls.entry(rpc).or_default() += 1;
        if inner.unavailable {
            return Err(Status::unavailable("scripted"));
        }
        if inner.leader != self.number {
            let mut status = refuse(MdsErrorKind::NotLeader);
            let leader = inner.nodes[inner.leader].parse().expect("ascii");
            status.metadata_mut().insert(LEADER_METADATA, leader);
            return Err(status);
        }
        match inner.fail.get(rpc) {
            Some(kind) => Err(refuse(*kind)),
            None => Ok(inner),
        }
    }
}

fn reply<T>(
    mut inner: MutexGuard<'_, Inner>,
    rpc: &'static str,
    value: T,
) -> Result<Response<T>, Status> {
    match inner.lose.get_mut(rpc) {
        Some(left) if *left > 0 => {
            *left -= 1;
            Err(Status::unavailable("the reply was lost"))
        }
        _ => Ok(Response::new(value)),
    }
}

/// The id that the client gave its request.
fn number<T>(request: &Request<T>) -> String {
    request
        .metadata()
        .get(REQUEST_METADATA)
        .and_then(|value| value.to_str().ok())
        .expect("a mutation has a number")
        .to_owned()
}

impl VolumeService for Node {
    fn get_native_disk(&self, r: Request<GetNativeDiskRequest>) -> Call<'_, NativeDisk> {
        Box::pin(async move {
            let inner = self.enter("get_native_disk")?;
            let disk: DiskId = r.into_inner().disk.parse().expect("a disk id");
            let snapshot = disk.snapshot.map_or(0, |id| id.0);
            let native = NativeDisk { cluster: disk.cluster, volume: disk.volume.0, snapshot };
            reply(inner, "get_native_disk", native)
        })
    }

    fn create_volume(&self, r: Request<CreateVolumeRequest>) -> Call<'_, Volume> {
        Box::pin(async move {
            let mut inner = self.enter("create_volume")?;
            let number = number(&r);
            if let Some(volume) = inner.answered.get(&number) {
                return Ok(Response::new(volume.clone()));
            }
            let r = r.into_inner();
            if inner.volumes.contains_key(&r.path) {
                return Err(refuse(MdsErrorKind::AlreadyExists));
            }
            let id = 100 + inner.volumes.len() as u64;
            let volume =
                Volume { id, path: r.path.clone(), size_bytes: r.size_bytes, ..Default::default() };
            inner
                .volumes
                .insert(r.path, FakeVolume { volume: volume.clone(), ..Default::default() });
            inner.answered.insert(number, volume.clone());
            reply(inner, "create_volume", volume)
        })
    }

    fn delete_volume(&self, r: Request<DeleteVolumeRequest>) -> Call<'_, Empty> {
        Box::pin(async move {
            let mut inner = self.enter("delete_volume")?;
            let number = number(&r);
            if inner.answered.contains_key(&number) {
                return Ok(Response::new(Empty {}));
            }
            match inner.volumes.remove(&r.into_inner().path) {
                Some(gone) => {
                    inner.answered.insert(number, gone.volume);
                    reply(inner, "delete_volume", Empty {})
                }
                None => Err(refuse(MdsErrorKind::NotFound)),
            }
        })
    }

    fn take_and_delete_volume(&self, r: Request<DeleteVolumeRequest>) -> Call<'_, Trashed> {
        Box::pin(async move { Ok(self.delete_volume(r).await?.map(|_| Trashed::default())) })
    }

    fn stat_volume(&self, r: Request<StatVolumeRequest>) -> Call<'_, Volume> {
        Box::pin(async move {
            let inner = self.enter("stat_volume")?;
            let backup = |v: &FakeVolume| v.backup.clone().filter(|_| !inner.stat_hides_backups);
            let found = inner
                .volumes
                .get(&r.into_inner().path)
                .map(|v| Volume { backup: backup(v), ..v.volume.clone() });
            found.map(Response::new).ok_or_else(|| refuse(MdsErrorKind::NotFound))
        })
    }

    fn find_volume(&self, r: Request<FindVolumeRequest>) -> Call<'_, Volume> {
        Box::pin(async move {
            let inner = self.enter("find_volume")?;
            let number = r.into_inner().volume;
            let found = inner.volumes.values().find(|v| v.volume.id == number);
            found
                .map(|v| Response::new(v.volume.clone()))
                .ok_or_else(|| refuse(MdsErrorKind::NotFound))
        })
    }

    fn create_snapshot_group(
        &self,
        r: Request<CreateSnapshotGroupRequest>,
    ) -> Call<'_, SnapshotGroup> {
        Box::pin(async move {
            let mut inner = self.enter("create_snapshot_group")?;
            let members = r.into_inner().members;
            if members.iter().any(|m| {
                inner.snapshots.iter().any(|s| s.volume_path == m.path && s.name == m.name)
            }) {
                return Err(refuse(MdsErrorKind::AlreadyExists));
            }
            let group = inner.snapshots.len() as u64 + 1;
            let made = members.into_iter().map(|m| Snapshot {
                name: m.name,
                volume_path: m.path,
                group,
                ..Default::default()
            });
            let snapshots: Vec<Snapshot> = made.collect();
            inner.snapshots.extend(snapshots.clone());
            reply(inner, "create_snapshot_group", SnapshotGroup { group, snapshots })
        })
    }

    fn list_snapshots(&self, r: Request<ListSnapshotsRequest>) -> Call<'_, ListSnapshotsReply> {
        Box::pin(async move {
            let inner = self.enter("list_snapshots")?;
            let path = r.into_inner().path;
            let snapshots =
                inner.snapshots.iter().filter(|s| s.volume_path == path).cloned().collect();
            reply(inner, "list_snapshots", ListSnapshotsReply { snapshots })
        })
    }

    fn list_backup_parents(
        &self,
        r: Request<ListBackupParentsRequest>,
    ) -> Call<'_, BackupParentList> {
        Box::pin(async move {
            let inner = self.enter("list_backup_parents")?;
            let after = r.into_inner().after;
            let parents = inner
                .volumes
                .values()
                .filter_map(|v| v.backup.clone())
                .filter(|parent| parent.layer > after)
                .collect();
            reply(
                inner,
                "list_backup_parents",
                BackupParentList {
                    parents,
                    salvages: 0,
                    more: false,
                    cluster: Bytes::copy_from_slice(&CLUSTER),
                },
            )
        })
    }
}

impl AccessService for Node {
    fn get_ticket(&self, _: Request<GetTicketRequest>) -> Call<'_, SealedTicket> {
        Box::pin(async { Ok(Response::new(SealedTicket::default())) })
    }
}

impl TopologyService for Node {}

impl AttachService for Node {
    fn attach_volume(&self, r: Request<AttachVolumeRequest>) -> Call<'_, AttachGrant> {
        Box::pin(async move {
            let mut inner = self.enter("attach_volume")?;
            let r = r.into_inner();
            let by_number = |v: &&mut FakeVolume| v.volume.id == r.volume;
            let found = if r.volume == 0 {
                inner.volumes.get_mut(&r.path)
            } else {
                inner.volumes.values_mut().find(by_number)
            };
            let Some(v) = found else { return Err(refuse(MdsErrorKind::NotFound)) };
            if v.volume.data_key() != r.data_key {
                return Err(refuse(MdsErrorKind::NeedsKey));
            }
            if v.backup.is_some() && !r.reads_backups {
                return Err(refuse(MdsErrorKind::InvalidArgument));
            }
            if !r.read_only {
                if r.take_over && v.destination == r.client {
                    v.client = std::mem::take(&mut v.destination);
                }
                if v.client != 0 && v.client != r.client && !r.steal {
                    return Err(refuse(MdsErrorKind::Attached));
                }
                if (r.resume || r.take_over) && v.client != r.client {
                    return Err(refuse(MdsErrorKind::Fenced));
                }
                v.client = r.client;
                v.volume.attach_epoch += 1;
            }
            let seq =
                r.snapshot.strip_prefix('s').and_then(|s| s.parse().ok()).unwrap_or(v.volume.seq);
            let grant = AttachGrant {
                adopted_disk: String::new(),
                lost_chunkservers: vec![],
                volume: Some(v.volume.clone()),
                layer: v.volume.layer,
                seq,
                epoch: if r.read_only { 0 } else { v.volume.attach_epoch },
                size_bytes: v.volume.size_bytes,
                ancestry: v.ancestry.clone(),
                salvaged_at: v.salvaged_at.clone(),
                snapshot: 0,
                chunkservers: vec![],
                cluster: Bytes::copy_from_slice(&CLUSTER),
                backup: v.backup.clone(),
                ticket: Default::default(),
            };
            reply(inner, "attach_volume", grant)
        })
    }

    fn begin_migration(&self, r: Request<BeginMigrationRequest>) -> Call<'_, Volume> {
        Box::pin(async move {
            let mut inner = self.enter("begin_migration")?;
            let v = inner.volumes.get_mut("vol").expect("only this one migrates");
            v.destination = r.into_inner().client;
            Ok(Response::new(v.volume.clone()))
        })
    }

    fn check_migration(&self, r: Request<HolderRequest>) -> Call<'_, CheckMigrationReply> {
        Box::pin(async move {
            let inner = self.enter("check_migration")?;
            let v = &inner.volumes["vol"];
            let state = match r.into_inner().holder {
                holder if holder == v.client => MigrationState::TakenOver,
                holder if holder != v.destination => MigrationState::Over,
                _ if v.client == 0 => MigrationState::SourceDetached,
                _ => MigrationState::SourceAttached,
            };
            Ok(Response::new(CheckMigrationReply { state: state.into() }))
        })
    }

    fn detach_volume(&self, r: Request<DetachVolumeRequest>) -> Call<'_, Empty> {
        Box::pin(async move {
            let mut inner = self.enter("detach_volume")?;
            self.shared.data.mark("detach");
            let r = r.into_inner();
            inner.detaches.push(r.unclean);
            inner
                .volumes
                .values_mut()
                .filter(|v| v.volume.id == r.volume)
                .for_each(|v| v.client = 0);
            reply(inner, "detach_volume", Empty {})
        })
    }

    fn watch_attach(&self, _r: Request<WatchAttachRequest>) -> Call<'_, ReplyStream<AttachEvent>> {
        Box::pin(async move {
            let mut inner = self.enter("watch_attach")?;
            let (tx, rx) = mpsc::channel(16);
            let state = AttachEvent { event: Some(Event::State(inner.state())) };
            tx.try_send(Ok(state)).expect("an empty channel has room");
            inner.watchers.push(tx);
            inner.subscriptions += 1;
            Ok(Response::new(ReceiverStream::new(rx).boxed()))
        })
    }

    fn ack_quiesce(&self, r: Request<AckQuiesceRequest>) -> Call<'_, Empty> {
        Box::pin(async move {
            let mut inner = self.enter("ack_quiesce")?;
            self.shared.data.mark("ack");
            inner.acks.push(r.into_inner().token);
            reply(inner, "ack_quiesce", Empty {})
        })
    }

    fn answer_hold(&self, r: Request<AnswerHoldRequest>) -> Call<'_, Empty> {
        Box::pin(async move {
            self.enter("answer_hold")?.hold_answer = Some(r.get_ref().answer());
            Ok(Response::new(Empty {}))
        })
    }

    fn finish_hold(&self, r: Request<FinishHoldRequest>) -> Call<'_, HoldOutcome> {
        Box::pin(async move {
            let volume = self.enter("finish_hold")?.volumes["vol"].volume.clone();
            let grant = (volume.attach_epoch != r.get_ref().epoch).then(|| AttachGrant {
                layer: volume.layer,
                seq: volume.seq,
                epoch: volume.attach_epoch,
                size_bytes: volume.size_bytes,
                cluster: Bytes::copy_from_slice(&CLUSTER),
                volume: Some(volume),
                ..Default::default()
            });
            Ok(Response::new(HoldOutcome { grant, ..Default::default() }))
        })
    }

    fn get_layout(&self, r: Request<GetLayoutRequest>) -> Call<'_, Layout> {
        Box::pin(async move {
            let inner = self.enter("get_layout")?;
            let r = r.into_inner();
            if r.epoch != 0
                && inner
                    .volumes
                    .values()
                    .any(|v| v.volume.id == r.volume && v.volume.attach_epoch != r.epoch)
            {
                return Err(refuse(MdsErrorKind::Fenced));
            }
            if r.live
                && !inner
                    .volumes
                    .values()
                    .any(|v| (v.volume.id, v.volume.layer) == (r.volume, r.layer))
            {
                return Err(refuse(MdsErrorKind::NotFound));
            }
            let range = (r.layer, r.first)..(r.layer, r.first + r.count);
            let segment = |((_, index), copysets): (&(u64, u32), &Vec<u32>)| Segment {
                index: *index,
                copysets: copysets.clone(),
            };
            let segments = inner.layout.range(range).map(segment).collect();
            reply(inner, "get_layout", Layout { layer: r.layer, segments, ..Default::default() })
        })
    }

    fn allocate_segment(&self, r: Request<AllocateSegmentRequest>) -> Call<'_, Layout> {
        Box::pin(async move {
            let mut inner = self.enter("allocate_segment")?;
            let r = r.into_inner();
            let layout = inner.place(r.layer, r.index);
            reply(inner, "allocate_segment", layout)
        })
    }

    fn get_copysets(&self, r: Request<GetCopysetsRequest>) -> Call<'_, CopysetList> {
        Box::pin(async move {
            let inner = self.enter("get_copysets")?;
            let addrs = self.shared.data.addrs();
            let replica = |(id, addr): (&u32, &std::net::SocketAddr)| Replica {
                replica: u64::from(*id),
                chunkserver: *id,
                addr: addr.to_string(),
            };
            let replicas: Vec<Replica> = addrs.iter().map(replica).collect();
            let copyset =
                |id: u32| Copyset { id, replicas: replicas.clone(), ..Default::default() };
            let copysets = r.into_inner().ids.into_iter().map(copyset).collect();
            let zones = addrs.keys().map(|id| (*id, format!("zone-{}", id % 2))).collect();
            reply(inner, "get_copysets", CopysetList { copysets, zones })
        })
    }
}

impl NodeService for Node {}

impl HealthService for Node {
    fn cluster_status(&self, _: Request<Empty>) -> Call<'_, ClusterStatusReply> {
        Box::pin(async move {
            let inner = self.enter("cluster_status")?;
            let status = inner.status.clone();
            reply(inner, "cluster_status", status)
        })
    }

    fn report_client(&self, r: Request<ClientReport>) -> Call<'_, ClientReportReply> {
        let report = r.into_inner();
        self.shared.inner().failed_reads = report.failed_reads;
        self.shared.inner().waiting = report.waiting;
        Box::pin(async move { Ok(tonic::Response::new(ClientReportReply::default())) })
    }
}

impl ChunkserverService for Node {}

impl RecoveryService for Node {}

impl TaskService for Node {}
impl PeerService for Node {}
impl RepositoryService for Node {}
impl PolicyService for Node {}
impl PoolMoveService for Node {}
impl NotifyService for Node {}
impl VmService for Node {}
impl NvmeService for Node {}
impl MirrorService for Node {}
